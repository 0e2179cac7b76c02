import tracemalloc

import msgspec
import pytest

from fdn.messages.offers import (
    Interest,
    Offer,
    Offers,
    decode_interest,
    decode_offer,
    decode_offers,
    encode_offers,
    sections,
    split_interests,
    split_offers,
)


def test_offers_round_trip():
    offers = Offers((Offer("math", ("add", "sub"), "1.2", ("cpu",)), Offer("who")))
    assert decode_offers(encode_offers(offers)) == offers
    assert encode_offers(offers) == encode_offers(Offers(offers.services))


NONSENSE = [
    b"",
    b"\xc0",
    b"\xc1",
    b"\x93",
    b"\x91" * 3000,
    msgspec.msgpack.encode({"services": 7}),
    b"\x81\xa8services\x91\x81\xa4name\xa1\xff",  # no UTF-8
]


@pytest.mark.parametrize("encoded", NONSENSE, ids=lambda encoded: encoded[:12].hex())
def test_an_unreadable_record_of_another_version_offers_nothing(encoded: bytes):
    assert decode_offers(encoded) == Offers()


def test_unknown_fields_are_ignored():
    encoded = msgspec.msgpack.encode({"services": [{"name": "math", "colour": "red"}], "more": [1]})
    assert decode_offers(encoded) == Offers((Offer("math"),))


def test_interests_travel_along_and_cost_nothing_where_there_are_none():
    offers = Offers((Offer("math"),), (Interest("orders.>"), Interest("orders.>", "billing")))
    assert decode_offers(encode_offers(offers)) == offers
    assert msgspec.msgpack.decode(encode_offers(Offers((Offer("math"),)))) == {"services": [{"name": "math"}]}


def test_each_service_by_itself():
    offers = Offers((Offer("math", ("add",)), Offer("who")), (Interest("a"),), (Offer("db", external=True),))
    encoded = encode_offers(offers)
    assert [decode_offer(part) for part in split_offers(encoded)] == [*offers.services, *offers.aside]
    assert tuple(map(decode_interest, split_interests(sections(encoded)[1]))) == offers.interests


@pytest.mark.parametrize("encoded", NONSENSE, ids=lambda encoded: encoded[:12].hex())
def test_nonsense_has_no_parts(encoded: bytes):
    assert [decode_offer(part) for part in split_offers(encoded)] in ([], [None])
    assert not any(map(decode_interest, split_interests(sections(encoded)[1])))
    assert decode_offer(encoded) is None


def test_versions_before_the_registry_do_not_see_services_they_must_not_call():
    class Former(msgspec.Struct):
        name: str
        methods: tuple[str, ...] = ()

    class FormerOffers(msgspec.Struct):
        services: tuple[Former, ...] = ()

    encoded = encode_offers(Offers((Offer("math", labels={"zone": "eu"}),), aside=(Offer("who", ready=False),)))
    assert msgspec.msgpack.decode(encoded, type=FormerOffers) == FormerOffers((Former("math"),))


def test_outdated_records_do_not_pile_up():
    services = tuple(Offer(f"service{number}") for number in range(20))
    records = [encode_offers(Offers(services, (Interest(f"subject{number}"),))) for number in range(300)]
    tracemalloc.start()
    try:
        for record in records:
            decode_offers(record)
        kept_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert kept_bytes < 300_000  # all records take 2.5 MB
