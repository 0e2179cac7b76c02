"""Registered classes: what `sim values` does not draw. It sends them on each carrier."""

from decimal import Decimal

import msgspec
import numpy
import pytest

import fdn
from fdn.messages import payloads
from fdn.messages.value_notes import describer_of
from fdn.testing import Cluster, virtual
from fdn.values import codecs
from fdn.values.type_notes import always_note, never_note, without_notes


class Money:
    def __init__(self, amount):
        self.amount = amount


class Weight(Money): ...


class Price(msgspec.Struct):
    net: Money


@pytest.fixture(autouse=True)
def encodings(monkeypatch):
    """Register `Money` for one test, and collect the values that its encoder gets."""
    monkeypatch.setattr(codecs, "_by_class", {})
    monkeypatch.setattr(codecs, "_by_name", {})
    seen = []
    fdn.register_codec(Money, "shop.Money", encode=lambda it: seen.append(it) or it.amount, decode=Money)
    yield seen
    describer_of.cache_clear()


def sent(value):
    return payloads.encode_value(value, always_note)


def read(body, kind):
    return payloads.decode(body, payloads.decoder_for.__wrapped__(kind))


@virtual
async def test_the_first_request_of_a_node_or_a_client_carries_a_value():
    app = fdn.App()

    @app.service("double")
    def double(money: Money) -> Money:
        return Money(2 * money.amount)

    async with Cluster(2, app=app) as cluster:
        for caller in (cluster[0], client := cluster.client()):
            assert (await caller.call("double", Money(Decimal("1.5")))).amount == Decimal(3)
        await client.close()


def test_a_large_array_in_a_form_is_encoded_once_and_never_copied(encodings):
    array = numpy.arange(100_000)
    copy = payloads.decode(sent(Price(Money(array))))["net"]
    assert numpy.shares_memory(copy.amount, array)
    assert len(encodings) == 1


def test_a_receiver_without_the_registration_refuses_by_name():
    body = sent([Money(1)])
    codecs._by_name.clear()
    with pytest.raises(fdn.BadRequest, match=r"no codec 'shop\.Money'; call fdn\.register_codec"):
        payloads.decode(body)


def test_the_annotation_chooses_between_the_value_and_its_form():
    fdn.register_codec(Weight, "shop.Weight", encode=lambda it: it.amount, decode=Weight)
    assert read(sent(Money(1)), int) == 1
    assert msgspec.msgpack.decode(without_notes(sent(Price(Money(1))))) == {"net": 1}
    assert read(sent({"net": 1}), Price).net.amount == 1  # as another language sends it
    with pytest.raises(fdn.BadRequest, match=r"shop\.Weight, got one of 'shop\.Money'"):
        read(sent(Money(1)), Weight)


def test_a_renamed_codec_reads_both_names():
    former = sent(Money(1))
    fdn.register_codec(Money, "bank.Money", encode=lambda it: [it.amount], decode=lambda it: Money(it[0]))
    assert b"bank.Money" in bytes(sent(Money(1)))
    assert [read(it, Money).amount for it in (former, sent(Money(2)))] == [1, 2]


def test_a_value_that_cannot_arrive_is_refused():
    with pytest.raises(fdn.BadRequest, match="only its base Money has a codec"):
        sent(Weight(1))
    with pytest.raises(fdn.BadRequest, match="before the cluster has confirmed"):
        payloads.encode_value([Money(1)], never_note)
    fdn.register_codec(Weight, "shop.Weight", encode=lambda it: 1 / it.amount, decode=Money)
    with pytest.raises(fdn.BadRequest, match=r"shop\.Weight cannot encode it: ZeroDivisionError.* at `\$\[0\]`"):
        sent([Weight(0)])
    with pytest.raises(fdn.BadRequest, match=r"shop\.Weight returns a Money"):
        payloads.decode(sent(Weight(1)))


@pytest.mark.parametrize(
    ("cls", "name", "reason"),
    [
        (Weight, "shop.Money", "belongs to"),
        (Weight, "shop:Weight", "no name"),
        (Money(1), "shop.Weight", "needs a class"),
        *((it, "own", "travels without a codec") for it in (Price, Decimal, numpy.ndarray, dict, int, object)),
    ],
)
def test_a_wrong_registration_is_refused(cls, name, reason):
    with pytest.raises(fdn.ConfigError, match=reason):
        fdn.register_codec(cls, name, encode=repr, decode=repr)
