"""An error's facts and public attributes arrive equal, or the receiver learns why one is absent."""

import copy
import dataclasses
import datetime as dt
import enum
import math
import pickle
import threading
import traceback
import uuid
import zoneinfo
from decimal import Decimal

import msgpack
import msgspec
import pytest

import fdn
from fdn.errors import exit_status, from_wire, to_wire
from fdn.testing import Cluster, virtual
from fdn.values.type_notes import without_notes
from tests.unit.fdn.test_errors import crossed

VALUES = {
    "missing": ["cups", {"sizes": {1: b"\xff"}}],
    "refund": Decimal("4.50"),
    "order": uuid.UUID(int=7),
    "until": dt.datetime(2030, 2, 1, 0, 30, tzinfo=zoneinfo.ZoneInfo("Europe/Oslo")),
    "tags": {"red"},
    "report": "long " * 100,
    "share": math.inf,
    "code": "card_expired",
    "node_id": 42,
    "node_name": "root",
    "remote_type": "card",
    "type": "visa",
}
app = fdn.App("shop")
passes = []


class SoldOut(fdn.Conflict):
    def __init__(self, **values):
        super().__init__("sold out", **values)
        for name, value in values.items():
            setattr(self, name, value)


class OwnCode(SoldOut):
    wire_code = "sold_out"


class Reason(enum.StrEnum):
    LATE = "late"


@dataclasses.dataclass
class Item:
    price: Decimal


@dataclasses.dataclass(slots=True)
class Declined(fdn.Conflict):
    item: Item
    reason: Reason
    sizes: tuple[int, ...]


class Upstream(fdn.Error):
    response = None

    def __str__(self):
        return f"status {self.response.status}"


def assert_arrived(error, kind=SoldOut):
    assert type(error) is kind
    assert repr({name: error.facts[name] for name in VALUES}) == repr(VALUES)
    assert repr({name: getattr(error, name) for name in VALUES}) == repr(VALUES)


@pytest.mark.parametrize("kind", [SoldOut, OwnCode])
def test_facts_and_attributes_arrive_equal(kind):
    assert_arrived(crossed(kind(**VALUES)), kind)


def test_a_relay_without_the_class_passes_on_all_values_and_reasons():
    body = to_wire(SoldOut(**VALUES, lock=threading.Lock()))
    names, body["subclass"]["names"] = body["subclass"]["names"], ["unknown:Error"]
    assert_arrived(relayed := from_wire(body), fdn.Conflict)
    assert exit_status(relayed) == fdn.Conflict.code
    again = to_wire(relayed)
    again["subclass"]["names"] = names
    assert_arrived(from_wire(again))
    assert again["absent"] == body["absent"]


def test_a_relay_passes_on_its_changes():
    relayed = crossed(SoldOut(missing=["cups"], lock=threading.Lock()))
    relayed.missing.append("tea")
    relayed.lock = "open"
    assert (crossed(relayed).missing, crossed(relayed).lock) == (["cups", "tea"], "open")


def test_a_record_arrives_as_a_map_unless_the_class_annotates_it():
    error = Declined(Item(Decimal(2)), Reason.LATE, (1, 2))
    assert repr(crossed(error)) == repr(error)
    assert crossed(SoldOut(item=error.item)).item == {"price": Decimal(2)}


def test_a_subclass_where_the_class_annotates_its_base_is_absent_also_behind_a_relay():
    gift = dataclasses.make_dataclass("Gift", [("card", str)], bases=(Item,))
    relayed = crossed(crossed(Declined(gift(Decimal(2), "for Ada"), Reason.LATE, ())))
    with pytest.raises(AttributeError, match="'item' has not arrived: a Gift would arrive as its base Item"):
        _ = relayed.item


def test_assigned_args_and_a_retryable_flag_arrive():
    error = crossed(SoldOut(args=["-v"], retryable=True))
    assert (error.args, error.retryable, error.message) == (("-v",), True, "sold out")


def test_other_readers_get_the_scalars_and_no_extension():
    body = to_wire(SoldOut(**VALUES))
    scalars = {"report": VALUES["report"][:256], "share": math.inf, "remote_type": "card", "type": "visa"}
    assert body["subclass"]["attributes"] == scalars
    assert body["details"] == scalars | {"code": "card_expired", "node_id": 42, "node_name": "root"}
    assert without_notes(packed := msgspec.msgpack.encode(body)) == packed
    assert msgpack.unpackb(packed) == body
    assert to_wire(SoldOut(**VALUES), may_note=lambda: False).keys() == body.keys() - {"values"}
    assert to_wire(SoldOut(count=1, name="tea")).keys().isdisjoint(("values", "absent"))


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (threading.Lock(), "type lock is unsupported"),
        ([2**70], "int"),
        ("x" * 40_000, "40003 bytes make the error too large"),
    ],
    ids=["lock", "integer", "large"],
)
def test_a_value_that_cannot_travel_says_why_it_is_absent(value, reason):
    error = crossed(SoldOut(extra=value, missing=["cups"]))
    assert (type(error), error.missing, error.facts) == (SoldOut, ["cups"], {"missing": ["cups"]})
    with pytest.raises(AttributeError, match=f"attribute 'extra' has not arrived: .*{reason}"):
        _ = error.extra
    with pytest.raises(KeyError, match=f"fact 'extra' has not arrived: .*{reason}"):
        error.facts["extra"]
    with pytest.raises(AttributeError, match="no attribute 'other'"):
        _ = error.other
    assert "'extra' has not arrived" in "".join(traceback.format_exception(error))


def test_an_absent_attribute_hides_neither_the_class_nor_itself():
    sent = Upstream("the bank is down")
    sent.response = threading.Lock()
    for error in (crossed(sent), crossed(crossed(sent))):
        assert isinstance(error, Upstream)
        assert str(error) == "the bank is down"
        with pytest.raises(AttributeError, match="'response' has not arrived"):
            _ = error.response


def test_the_number_of_values_is_bounded():
    error = crossed(fdn.Error("many", **{f"fact{it}": [it] for it in range(1000)}))
    assert len(error.facts) == 63
    with pytest.raises(KeyError, match="937 values too many"):
        error.facts["fact63"]


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("message", {"text": "hi"}),
        ("hint", ["a"]),
        ("node", 7),
        ("facts", []),
        ("retryable", "no"),
        ("transient", True),
    ],
)
def test_a_clash_with_a_field_of_fdn_is_refused_where_it_is_written(name, value):
    with pytest.raises(TypeError, match=f"own `{name}`; give the attribute another name"):
        setattr(SoldOut(), name, value)


def test_a_frozen_dataclass_reports_its_clash_at_the_receiver():
    @dataclasses.dataclass(frozen=True)
    class Clashing(fdn.Conflict):
        node: int

    error = crossed(Clashing(7))
    assert (type(error), error.node) == (Clashing, "n1-00")
    assert "own `node`" in error.__notes__[0]


def test_an_error_with_any_message_or_with_absent_values_can_be_copied():
    for error in (fdn.Error(ValueError("x")), crossed(fdn.Error("x", lock=threading.Lock()))):
        assert str(copy.deepcopy(error)) == str(pickle.loads(pickle.dumps(error))) == "x"  # noqa: S301


def test_a_peer_cannot_replace_a_field_or_a_method():
    names = ("message", "facts", "wire_code", "add_note", "_absent", "__class__")
    values = {f"attributes.{name}": msgpack.packb([1]) for name in names} | {"attributes.odd": b"\xc1", 7: 7}
    error = from_wire({"code": "conflict", "message": "m", "values": values, "absent": {"attributes.hint": 1}})
    assert (type(error), str(error), error.facts, error.wire_code) == (fdn.Conflict, "m", {}, "conflict")
    error.add_note("noted")
    with pytest.raises(AttributeError, match="cannot be decoded"):
        _ = error.odd


@app.service("fail")
def fail() -> None:
    raise SoldOut(**VALUES)


@app.service("items")
async def items():
    yield 1
    fail()


@app.service("relay")
async def relay(node: fdn.Node) -> None:
    await node.call("fail")


@app.service("swap")
async def swap(node: fdn.Node) -> None:
    await node.kv.put("secret", "hunter2")
    await node.kv.cas("secret", "other", revision=0)


@app.task(retries=0)
async def failing_task() -> None:
    fail()


async def failing_step() -> None:
    fail()


async def foreign_step() -> None:
    error = LookupError(Decimal(1))
    vars(error).update(tags={"red"}, lock=threading.Lock())
    raise error


@app.workflow
async def order(flow: fdn.Flow) -> None:
    passes.append(flow.is_replaying)
    with pytest.raises(LookupError) as foreign:
        await flow.step(foreign_step, retries=0, raises=LookupError)
    assert (foreign.value.args, vars(foreign.value)) == ((Decimal(1),), {"tags": {"red"}})
    assert "'lock' has not arrived: it cannot be stored" in "".join(traceback.format_exception(foreign.value))
    with pytest.raises(SoldOut) as step:
        await flow.step(failing_step, retries=0)
    await flow.answer("refuse", lambda is_refused: is_refused and fail())
    assert_arrived(step.value)
    await flow.child(failing_task)


@app.actor("till")
class Till:
    state: int

    async def fail(self) -> None:
        fail()


async def all_items(stream):
    async with stream as items:
        return [it async for it in items]


@virtual
async def test_the_values_arrive_through_every_carrier():
    async with Cluster(1, app=app) as cluster:
        serving = cluster.client()
        await serving.serve("client.fail", fail)
        await serving.work(fdn.App("outside").task(name="outside", retries=0)(failing_step))
        await cluster.advance(1)
        for face in (cluster[0], cluster.client()):
            workflow = await face.submit(order)
            await cluster.skip(600)  # the waiting workflow leaves the memory, and is replayed
            with pytest.raises(SoldOut) as raised:
                await workflow.update("refuse", True)
            assert_arrived(raised.value)
            await workflow.update("refuse", False)
            for request in (
                face.call("fail"),
                face.call("relay"),
                face.call("client.fail"),
                all_items(face.stream("items")),
                (await face.submit(failing_task)).result(),
                (await face.submit("outside")).result(),
                workflow.result(),
                face.actor(Till, "a").fail(),
            ):
                with pytest.raises(SoldOut) as raised:
                    await request
                assert_arrived(raised.value)
            for error in (await face.call_all("fail")).values():
                assert_arrived(error)
            with pytest.raises(fdn.Conflict) as conflict:
                await face.call("swap")
            assert "row" not in conflict.value.facts
    assert any(passes)
