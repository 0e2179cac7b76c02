"""Each rule of the answers; `dig` asks a real node in tests/integration/services."""

import random
from typing import Any

import dns.flags
import dns.message
import dns.opcode
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fdn.registry.instance import Health, Instance
from fdn.services.http.dns.zone import UDP_BYTES_MAX, DnsZone, Unintelligible
from tests.unit.fdn.services.around import catalog, instance

WEB = instance(weight=5)
OTHER = instance(node="n2", endpoint="[fd00::2]:81")


def ask(name: str, kind: str, *instances: Instance, udp: bool = True, **options: Any) -> dns.message.Message:
    query = dns.message.make_query(name, kind, **options)
    wire = DnsZone(catalog(*instances), random.Random(1)).answer(query.to_wire(), udp=udp, resolved={})
    response = dns.message.from_wire(wire)
    assert query.is_response(response)
    return response


def texts(response: dns.message.Message) -> list[str]:
    return sorted(record.to_text() for rrset in response.answer for record in rrset)


def test_addresses_of_a_service() -> None:
    assert texts(ask("web.service.fdn", "A", WEB, OTHER)) == ["10.0.0.1"]
    assert texts(ask("WeB.service.fdn", "AAAA", WEB, OTHER)) == ["fd00::2"]
    assert texts(ask("api.orders.service.fdn", "A", instance("api.orders"))) == ["10.0.0.1"]
    response = ask("web.service.fdn", "A", WEB)
    assert response.flags & dns.flags.AA
    assert response.answer[0].ttl == 1


@pytest.mark.parametrize("name", ["web.service.fdn", "_web._tcp.service.fdn"])
def test_srv_records_lead_to_addresses(name: str) -> None:
    response = ask(name, "SRV", WEB, OTHER)
    assert texts(response) == [
        "1 1 81 fd000000000000000000000000000002.addr.fdn.",
        "1 5 80 0a000001.addr.fdn.",
    ]
    glue = {rrset.name.to_text(): rrset[0].to_text() for rrset in response.additional}
    assert glue["0a000001.addr.fdn."] == "10.0.0.1"
    assert texts(ask("0a000001.addr.fdn", "A")) == ["10.0.0.1"]


def test_a_host_with_a_name_is_named() -> None:
    by_name = instance(endpoint="db.example.org:5432")
    assert texts(ask("web.service.fdn", "SRV", by_name)) == ["1 1 5432 db.example.org."]
    response = ask("web.service.fdn", "A", by_name)
    assert response.answer[0].to_text() == "web.service.fdn. 1 IN CNAME db.example.org."


def test_health_decides() -> None:
    warned = instance(node="n2", endpoint="10.0.0.2:80", health=Health.WARNING)
    ill = instance(node="n3", endpoint="10.0.0.3:80", health=Health.CRITICAL)
    leaves = instance(node="n4", endpoint="10.0.0.4:80", ready=False)
    assert texts(ask("web.service.fdn", "A", WEB, warned, ill, leaves)) == ["10.0.0.1"]
    assert texts(ask("web.service.fdn", "A", warned, ill)) == ["10.0.0.2"]
    assert [text[0] for text in texts(ask("web.service.fdn", "SRV", WEB, warned, ill))] == ["1", "2"]
    assert texts(ask("web.service.fdn", "A", ill)) == []


@pytest.mark.parametrize(
    ("name", "kind", "rcode"),
    [
        ("none.service.fdn", "A", "NXDOMAIN"),
        ("none.fdn", "A", "NXDOMAIN"),
        ("zz.addr.fdn", "A", "NXDOMAIN"),
        ("web.service.fdn", "AAAA", "NOERROR"),  # it exists, without such a record
        ("web.service.fdn", "TXT", "NOERROR"),
        ("0a000001.addr.fdn", "AAAA", "NOERROR"),
        ("service.fdn", "A", "NOERROR"),  # to deny these would deny what is below them
        ("_tcp.service.fdn", "A", "NOERROR"),
        ("orders.service.fdn", "A", "NOERROR"),
        ("fdn", "A", "NOERROR"),
    ],
)
def test_a_missing_name_gets_a_short_lived_negative_answer(name: str, kind: str, rcode: str) -> None:
    response = ask(name, kind, WEB, instance("api.orders"))
    assert dns.rcode.to_text(response.rcode()) == rcode
    assert not response.answer
    (soa,) = response.authority
    assert (soa.name.to_text(), soa.ttl, soa[0].minimum) == ("fdn.", 1, 1)


def test_of_the_zone_itself() -> None:
    assert texts(ask("fdn", "NS")) == ["ns.fdn."]
    assert texts(ask("fdn", "SOA"))[0].startswith("ns.fdn. hostmaster.fdn. ")


def test_a_large_answer_is_cut_for_udp_and_whole_by_tcp() -> None:
    many = [instance(node=f"n{number}", endpoint=f"10.0.1.{number}:80") for number in range(200)]
    for kind in ("A", "SRV"):
        cut = ask("web.service.fdn", kind, *many)
        assert cut.flags & dns.flags.TC
        assert 400 < len(cut.to_wire()) <= 512  # as many as fit are there
    wider = ask("web.service.fdn", "A", *many[:60], use_edns=0, payload=65_000)
    assert len(texts(wider)) == 60
    assert len(wider.to_wire()) <= UDP_BYTES_MAX
    assert len(texts(ask("web.service.fdn", "A", *many, udp=False))) == 200
    too_many = [
        instance(node=f"n{number}", endpoint=f"10.0.{number // 100}.{number % 100}:80") for number in range(300)
    ]
    assert len(texts(ask("web.service.fdn", "SRV", *too_many, udp=False))) == 256


def test_a_name_outside_our_domain_is_refused() -> None:
    assert dns.rcode.to_text(ask("example.org", "A").rcode()) == "REFUSED"
    assert dns.rcode.to_text(ask("fdn", "A", rdclass="CH").rcode()) == "REFUSED"
    update = dns.message.make_query("web.service.fdn", "A")
    update.set_opcode(dns.opcode.NOTIFY)
    wire = DnsZone(catalog(), random.Random(1)).answer(update.to_wire(), udp=True)
    assert dns.message.from_wire(wire).rcode() == dns.rcode.NOTIMP


def test_a_response_packet_gets_no_answer() -> None:
    query = dns.message.make_query("web.service.fdn", "A")
    with pytest.raises(Unintelligible):
        DnsZone(catalog(), random.Random(1)).answer(dns.message.make_response(query).to_wire(), udp=True)


@given(st.binary(max_size=64), st.integers(0, 40), st.integers(0, 255))
def test_any_packet_is_answered_or_dropped(tail: bytes, place: int, octet: int) -> None:
    answers = DnsZone(catalog(WEB), random.Random(1))
    spoilt = bytearray(dns.message.make_query("web.service.fdn", "SRV", use_edns=0).to_wire())
    spoilt[min(place, len(spoilt) - 1)] = octet
    for packet in (tail, bytes(spoilt), bytes(spoilt[:place]) + tail):
        try:
            assert len(answers.answer(packet, udp=True)) <= UDP_BYTES_MAX
        except Unintelligible:
            pass
