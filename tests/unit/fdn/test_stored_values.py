"""A value in a key, the live configuration, a child, an actor or a stream reads back equal, or is refused."""

import asyncio
import dataclasses
import datetime
import decimal
import enum
import hashlib
import itertools
import pathlib
import re
import uuid
import zlib
import zoneinfo
from decimal import Decimal
from typing import Any, Generic, TypeVar

import msgspec
import numpy
import pydantic
import pytest

import fdn
from fdn.messages.kv_codec import encode_kv_value, kv_value_decoder
from fdn.messages.payloads import encode_inline, packed_value
from fdn.runtime.membership.identity import NodeIdentity
from fdn.services.actors import type_notes
from fdn.services.actors.call_deduplication import KeptReplies
from fdn.services.actors.messages import ActorCall
from fdn.services.actors.settings import ActorSettings
from fdn.services.log.records import StoredEvent
from fdn.services.streams.consumers.event import mentions, order_key
from fdn.testing import Cluster, virtual
from fdn.values.type_notes import always_note
from tests.doubles.readers import next_handled

T = TypeVar("T")
PRICE = decimal.Decimal("19.90")
FEBRUARY = datetime.datetime(2027, 2, 1, 0, 30, tzinfo=datetime.timezone(datetime.timedelta(hours=1)))
REPEATED_HOUR = datetime.datetime(2027, 10, 31, 2, 30, tzinfo=zoneinfo.ZoneInfo("Europe/Berlin"), fold=1)
RICH = {"price": PRICE, "at": FEBRUARY, "zoned": REPEATED_HOUR, "ids": {uuid.UUID(int=1)}, "file": pathlib.Path("a")}


class Colour(enum.Enum):
    RED = 1


@dataclasses.dataclass
class Box(Generic[T]):
    item: T


@dataclasses.dataclass
class Payment:
    cents: int = 1


@dataclasses.dataclass
class Card(Payment):
    token: str = "t"


@dataclasses.dataclass
class Order:
    number: str = dataclasses.field(init=False)

    def __post_init__(self) -> None:
        self.number = uuid.uuid4().hex


class Row(msgspec.Struct, array_like=True, tag=True):
    first: Any


class Patch(pydantic.BaseModel):
    name: str | None = None
    age: int | None = None


class Other(pydantic.BaseModel):
    colour: str | None = None


class Secretive(Patch):
    password: str = ""


class Form(pydantic.BaseModel):
    patches: dict[int, list[Patch]] = {}
    either: Patch | Other | None = None
    loose: Any = None
    cache: str = pydantic.Field("", exclude=True)


class Level(enum.IntEnum):
    LOW = 1


class Palette(pydantic.BaseModel):
    shares: dict[Colour, int] = {}
    levels: dict[Level, int] = {}


class Picture(pydantic.BaseModel, ser_json_bytes="base64", val_json_bytes="base64"):
    data: bytes


class Doubled(pydantic.BaseModel):
    cents: int = 1

    @pydantic.field_validator("cents")
    @classmethod
    def _doubled(cls, cents: int) -> int:
        return 2 * cents


def read_back(kind: Any, value: Any) -> Any:
    return kv_value_decoder(kind)("k", encode_kv_value(value, kind, True))


@pytest.mark.parametrize(
    ("kind", "value", "expected"),
    [
        (dict[int, bytes], {7: b"\xff"}, ...),
        (dict[Colour, set[decimal.Decimal]], {Colour.RED: {PRICE}}, ...),
        (tuple[datetime.datetime, pathlib.Path], (FEBRUARY, pathlib.Path("a")), ...),
        (list[decimal.Decimal], [decimal.Decimal("NaN")], ...),
        (Form, Form(patches={1: [Patch(age=3)]}, either=Other()), ...),
        (Doubled, Doubled(), ...),
        (Palette, Palette(levels={Level.LOW: 2}), ...),
        (set[datetime.datetime], {REPEATED_HOUR}, {datetime.datetime.fromisoformat("2027-10-31T02:30+01:00")}),
        (Picture, Picture(data=b"\xff"), ...),
        (datetime.datetime, REPEATED_HOUR, datetime.datetime.fromisoformat("2027-10-31T02:30+01:00")),
        (Any, [(1, 2), Colour.RED, Payment(), Row(2), numpy.int8(3)], [[1, 2], 1, {"cents": 1}, ["Row", 2], 3]),
        (Form, Form(cache="x", loose=Patch(age=3)), Form(loose={"name": None, "age": 3})),
        (Box[datetime.date], {"item": "2027-02-01"}, Box(datetime.date(2027, 2, 1))),
    ],
)
def test_a_key_keeps_what_its_annotation_describes(kind: Any, value: Any, expected: Any):
    assert repr(read_back(kind, value)) == repr(value if expected is ... else expected)


@pytest.mark.parametrize(
    ("kind", "value", "finding", "remedy"),
    [
        (dict[str, Any], {"a": [b"x"]}, "`$['a'][0]` is of type bytes, and reads back as str", "as bytes"),
        (dict, {"bias": {50256: -100}}, "`$['bias']` has a key of type int", "dict[int, ...]"),
        (Row, Row(FEBRUARY), "`$.first` is of type datetime", "as datetime"),
        (Any, [Row({1})], "`$[0].first` is of type set", "as set"),
        (Any, Box(PRICE), "`$.item` is of type Decimal", "as Decimal"),
        (Form, Form(loose={"a": PRICE}), "`$.loose['a']` is of type Decimal", "as Decimal"),
        (list[Payment], [Card()], "`$[0]` is of type Card, and reads back as Payment", "as Card"),
        (Form, Form(either=Secretive()), "`$.either` is of type Secretive", "as Secretive"),
        (Order, Order(), "`$.number` reads back with another value", "default_factory"),
        (Doubled, Doubled(cents=2), "`$.cents` reads back with another value", "validators"),
        (list[Row], [Row({(1, 2): 3})], "`$[0].first` cannot be written", "as each key"),
        (Form, Form(loose=[b"\xff"]), "`$.loose[0]` holds bytes that are no UTF-8", "val_json_bytes"),
        (Palette, Palette(shares={Colour.RED: 2}), "Palette.shares", "IntEnum"),
        (list[float | None], [float("inf")], "`$[0]` is inf", "None"),
    ],
)
def test_a_key_refuses_what_would_change(kind: Any, value: Any, finding: str, remedy: str):
    with pytest.raises(fdn.BadRequest, match=re.escape(finding)) as refusal:
        read_back(kind, value)
    assert remedy in refusal.value.hint


@virtual
async def test_each_write_of_a_key_refuses_a_change_and_keeps_a_partial_update():
    async with Cluster(1) as cluster:
        for kv in (cluster.client().kv, cluster[0].kv):
            for write in (
                lambda it, kv=kv: kv.put("k", it),
                lambda it, kv=kv: kv.cas("k", it, revision=0),
                lambda it, kv=kv: kv.txn(then=[fdn.Put("k", it)]),
                lambda it, kv=kv: kv.update("k", type(it), lambda _: it),
            ):
                await write(Patch(age=3))
                assert (await kv.get("k", returns=Patch)).model_fields_set == {"age"}
                await kv.delete("k")
                with pytest.raises(fdn.BadRequest, match=r"\$\.item"):
                    await write(Box(PRICE))
                assert await kv.get("k") is None
            await kv.put("box", Box[decimal.Decimal](PRICE))
            assert await kv.get("box", returns=Box[decimal.Decimal]) == Box(PRICE)


@pytest.mark.parametrize(
    ("stored", "is_equal"),
    [
        ('{"name":null,"age":3}', True),
        ('{"age":3}', True),
        ('{"age":4}', False),
        ('{"age":3,"x":1}', False),
        ("", False),
    ],
)
@virtual
async def test_a_condition_compares_the_decoded_value(stored: str, is_equal: bool):
    async with Cluster(1) as cluster:
        kv = cluster.client().kv
        await kv.put("k", stored)
        assert (await kv.txn([{"key": "k", "value": Patch(age=3)}])).succeeded is is_equal
        [outcome] = await asyncio.gather(kv.cas("k", "new", expected=Patch(age=3)), return_exceptions=True)
        assert isinstance(outcome, int if is_equal else fdn.Conflict)


class Tuning(fdn.Config):
    options: dict[str, Any] = dataclasses.field(default_factory=dict)
    bias: dict[int, bytes] = dataclasses.field(default_factory=dict)
    payment: Payment | None = None
    order: Order | None = None


@virtual
async def test_the_live_configuration_refuses_a_value_that_would_change():
    async with Cluster(1) as cluster:
        config = cluster[0].config(Tuning)
        for fields in (
            {"options": {"a": b"x"}},
            {"options": {"a": {1: 2}}},
            {"payment": Card()},
            {"order": {"number": "1"}},
        ):
            with pytest.raises(fdn.ConfigError, match="reads back"):
                await config.set(fields)
        await config.set(options={"a": (1, 2)}, bias={1: b"\xff"}, payment=Payment(2))
        await cluster.advance(5)
        assert (config.now.options, config.now.bias, config.now.payment) == ({"a": [1, 2]}, {1: b"\xff"}, Payment(2))


app, received = fdn.App("shop"), list[Any]()


@app.child
async def watch(anything: Any, patch: Patch, payment: Payment | None = None) -> None:
    received.append((anything, patch.model_fields_set))
    await asyncio.Event().wait()


@app.actor("till")
class Till:
    state: list[Any]
    me: fdn.ActorContext

    async def echo(self, anything):
        self.state.append(anything)
        return anything

    async def remind(self, anything) -> None:
        self.me.alarm(self.ring, anything, after=1)

    async def ring(self, anything) -> None:
        received.append(anything)

    async def take(self, order: Order, payment: Payment | None = None) -> Order:
        return order


@pytest.mark.parametrize("is_client", [False, True])
@virtual
async def test_a_child_gets_its_arguments_as_they_were_sent(is_client: bool):
    received.clear()
    with pytest.raises(fdn.BadRequest, match="Card would arrive as its base"):
        fdn.Child(watch, 1, Patch(), Card())
    async with Cluster(1, app=app) as cluster:
        sender = cluster.client() if is_client else cluster[0]
        await sender.spawn(watch, RICH, Patch(age=3), name="a")
        await sender.spawn(watch, msgspec.msgpack.decode(encode_inline(RICH)), Patch(name=None, age=3), name="a")
        await cluster.advance(10)
    assert repr(received) == repr([(RICH, {"age"})])


@pytest.mark.parametrize("is_client", [False, True])
@virtual
async def test_an_actor_gets_and_returns_values_as_they_were_sent(is_client: bool):
    received.clear()
    async with Cluster(2, app=app) as cluster:
        sender, order = cluster.client() if is_client else cluster[0], Order()
        for kind in (Till, "till", Till):  # the last two calls get the kept reply
            assert repr(await sender.actor(kind, "a", id="once").echo(anything=RICH)) == repr(RICH)
        for args in ([RICH], {"anything": RICH}):
            assert repr(await sender.call("till.echo", {"key": "b", "args": args})) == repr(RICH)
        assert await sender.call("till.take", {"key": "b", "args": [order, None]}, returns=Order) == order
        assert await sender.actor(Till, "a").take(order) == order
        for kind in (Till, "till"):
            with pytest.raises(fdn.BadRequest, match=r"Card|token"):
                await sender.actor(kind, "a").take(order, Card())
        await sender.actor(Till, "a").remind(RICH)
        await cluster.advance(5)
        assert repr(received) == repr([RICH])


@pytest.mark.parametrize("is_client", [False, True])
@virtual
async def test_a_stream_keeps_types_and_lets_a_subscriber_select_fields(is_client: bool):
    async with Cluster(1) as cluster:
        face, seen = cluster.client() if is_client else cluster[0], []
        await face.streams.create("orders", "orders.>")
        await face.publish("orders.rich", RICH, durable=True)
        await face.publish("orders.rich", RICH)
        await face.publish("orders.paid", Card(5), id="a")

        async def on_paid(payment: Payment) -> None:
            seen.append(payment)

        await face.subscribe("orders.paid", on_paid, durable="books")
        async with await face.subscribe("orders.rich", durable="rich") as events:
            assert [repr((await next_handled(events)).payload) for _ in range(2)] == [repr(RICH)] * 2
        async with await face.subscribe("orders.paid", durable="paid", payload=Payment) as events:
            seen.append((await anext(events)).payload)
        seen += [it.payload async for it in face.replay("orders.paid", payload=Payment)]
        await cluster.advance(1)
        assert seen == [Payment(5)] * 3


@pytest.mark.parametrize("key", [PRICE, FEBRUARY, {uuid.UUID(int=1)}])
def test_notes_change_no_digest(key: Any):
    plain, noted = encode_inline({"key": key}), packed_value({"key": key}, always_note)
    event = StoredEvent(1, 0.0, "a", msgspec.Raw(noted), None, "", "")
    text = str(msgspec.msgpack.decode(plain)["key"])
    assert order_key(event, "key") == hashlib.blake2b(text.encode(), digest_size=8).digest()
    assert mentions(event, {"19.90"}) is (key is PRICE)
    for number in (0, 1):
        digest = KeptReplies("a/b", ActorSettings()).digest_of(ActorCall("b", number=number), "m", {"it": noted})
        assert digest == zlib.crc32(encode_inline(("m", {"it": plain})))


@virtual
async def test_before_the_confirmation_each_store_gets_the_forms_of_the_last_release(monkeypatch):
    monkeypatch.setattr(NodeIdentity, "may_write", lambda _, name: name != "type_notes")
    received.clear()
    async with Cluster(1, app=app) as cluster:
        for index, sender in enumerate((cluster[0], cluster.client())):
            assert await sender.actor(Till, index).echo(PRICE) == "19.90"
            await sender.actor(Till, index).remind(PRICE)
            await sender.spawn(watch, PRICE, Patch(age=3), name=f"tree{index}")
            await sender.kv.put("k", Patch(age=3))
            assert (await sender.kv.get("k")).value == b'{"name":null,"age":3}'
        await cluster.advance(10)
    assert sorted(received, key=repr) == ["19.90"] * 2 + [("19.90", {"name", "age"})] * 2


def test_an_actors_set_keeps_its_types_in_any_stored_order():
    value = {Decimal("1.5"), uuid.UUID(int=1)}
    for stored in itertools.permutations(map(str, value)):
        note = type_notes.describe(value, [*stored], "state", [])
        assert type_notes.restore([*stored], note, None, "state", []) == value
