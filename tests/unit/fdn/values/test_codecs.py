"""Registered classes: what `sim values` does not draw. It sends them on each carrier."""

from decimal import Decimal
from fractions import Fraction
from ipaddress import IPv4Address
from typing import Any

import msgspec
import numpy
import pydantic
import pytest

import fdn
from fdn.errors import from_wire, to_wire
from fdn.messages import payloads
from fdn.messages.own_buffers import with_own_buffers
from fdn.messages.value_notes import describer_of, note_of
from fdn.services.code.shapes import shape_mismatches, shape_of_type
from fdn.testing import Cluster, virtual
from fdn.values import codecs
from fdn.values.type_notes import always_note, never_note, with_note, without_notes
from fdn.workers.snapshots import snapshot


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


def test_large_arrays_are_spliced_into_the_usual_encoding():
    rows = numpy.ones(10_000, numpy.dtype([("id", "u1"), ("at", "f8")], align=True))
    value = [Money({"a": rows, "b": numpy.arange(40_000)[::2]}), numpy.eye(100).T, numpy.arange(3), "end"]
    assert payloads.packed_value(value, always_note) == with_note(payloads.encode_inline(value), note_of(value))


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


@virtual
async def test_two_classes_with_one_form_are_two_values():
    fdn.register_codec(Weight, "shop.Weight", encode=lambda it: it.amount, decode=Weight)
    app = fdn.App()

    @app.task
    async def name_of(value):
        return type(value).__name__

    @app.actor("scale")
    class Scale:
        state: list[Money]

        async def take(self, value):
            pass

        async def share(self):
            self.state += [Money(1)] * 2

    async with Cluster(1, app=app) as cluster:
        node = cluster[0]
        runs = [await node.submit(name_of, it, unique=True, after=1) for it in (Money(1), Weight(1), Money(1))]
        assert [await it.result() for it in runs] == ["Money", "Weight", "Money"]
        assert runs[0].id == runs[2].id
        for send in (lambda it: node.submit(name_of, it, id="1"), node.actor(Scale, "a", id="1").take):
            await send(Money(1))
            await send(Money(1))
            with pytest.raises(fdn.Conflict):
                await send(Weight(1))
        with pytest.raises(fdn.BadRequest, match="are one object"):
            await node.actor(Scale, "a").share()
        await node.kv.put("price", Money(Decimal("1.50")))
        assert (await node.kv.get("price", returns=Money)).amount == Decimal("1.50")


@pytest.mark.parametrize("copy_of", [snapshot, with_own_buffers])
def test_a_value_that_is_encoded_later_has_its_own_memory(copy_of):
    fdn.register_codec(Weight, "shop.Weight", encode=lambda it: Price(it.amount), decode=lambda it: Weight(it["net"]))
    weight = Weight(numpy.zeros(100_000))
    [own] = copy_of([weight])
    weight.amount += 1
    assert not own.amount.any()


def test_a_model_whose_dump_would_bypass_the_codec_is_refused():
    fdn.register_codec(Fraction, "Fraction", encode=Fraction.as_integer_ratio, decode=lambda it: Fraction(*it))
    typed, untyped = (pydantic.create_model("Share", of=(it, ...)) for it in (Fraction, Any))
    assert read(sent(typed(of=Fraction(1, 2))), typed).of == Fraction(1, 2)
    with pytest.raises(fdn.BadRequest, match="annotate that place as Fraction"):
        sent(untyped(of=Fraction(1, 2)))


@pytest.mark.parametrize("value", [Fraction(1, 3), 1j, IPv4Address(1)])
def test_a_models_open_field_refuses_a_class_without_a_codec(value):
    share = pydantic.create_model("Share", of=(Any, None), parts=(dict[str, list], {}), __config__={"extra": "allow"})
    outer = pydantic.create_model("Outer", share=(share, ...))
    models = share(of=value), share(parts={"a": [1, value]}), share(of={value: 1}), share(extra=value)
    for model in *models, outer(share=models[0]), pydantic.RootModel[Any](value):
        with pytest.raises(fdn.BadRequest, match="cannot be sent"):
            sent(model)


def test_a_model_that_pydantic_cannot_complete_is_refused():
    inner = pydantic.create_model("Inner", part=("Undefined", None))
    with pytest.raises(fdn.BadRequest, match="call its model_rebuild"):
        sent([inner.model_construct()])
    with pytest.raises(fdn.BadRequest, match="not fully defined"):
        read(sent({"inner": {}}), pydantic.create_model("Outer", inner=(inner, ...)))


def test_a_model_that_only_its_outer_model_completes_arrives():
    class Inner(pydantic.BaseModel):
        part: "Part | None" = None

    class Part(pydantic.BaseModel):
        price: Decimal

    class Outer(pydantic.BaseModel):
        inner: Inner

    outer = Outer(inner={"part": {"price": 1}})
    assert read(sent(outer), Outer) == outer


def test_a_relay_without_the_registration_passes_an_errors_value_on():
    body = to_wire(fdn.Conflict("too dear", price=Money(1)))
    codec = codecs._by_name.pop("shop.Money")
    relayed = to_wire(from_wire(body))
    codecs.add(codec)
    assert from_wire(relayed).facts["price"].amount == 1


def test_another_codec_breaks_a_build():
    fdn.register_codec(Weight, "shop.Weight", encode=lambda it: it.amount, decode=Weight)
    accepted = (Money, Money | None, int, Weight, Weight | None)
    breaks = [any(shape_mismatches(shape_of_type(Money), shape_of_type(it), "$")) for it in accepted]
    assert breaks == [False, False, False, True, True]
