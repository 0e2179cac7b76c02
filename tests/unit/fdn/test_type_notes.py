"""The codec: a value arrives equal, or is refused with its path."""

import asyncio
import collections
import collections.abc
import dataclasses
import datetime as dt
import enum
import itertools
import pathlib
import random
import types
import uuid
import zoneinfo
from decimal import Decimal
from typing import Annotated, Any, Generic, Literal, NamedTuple, NotRequired, TypedDict, TypeVar

import msgspec
import numpy as np
import pydantic
import pytest

import fdn
from fdn.client import codec
from fdn.client.attachment_decoding import on_ext
from fdn.client.unpacking import unpack
from fdn.messages.payloads import PLAIN, decode, decode_masked, decoder_of, encode, encode_value, packed_value
from fdn.services.tasks.face.signature import TaskSignature
from fdn.testing import Cluster, virtual
from fdn.values.type_notes import always_note, is_noted, with_note, without_notes
from fdn.values.unset_marks import without_marks

OSLO = zoneinfo.ZoneInfo("Europe/Oslo")
FEBRUARY = dt.datetime(2030, 2, 1, 0, 30, tzinfo=dt.timezone(dt.timedelta(hours=1)))
T = TypeVar("T")
numbers = itertools.count()

STANDARD = [
    Decimal("19.90"),
    Decimal("-1E+3"),
    uuid.UUID(int=7),
    dt.date(2030, 1, 31),
    dt.time(23, 59, 1, 5),
    dt.time(1, tzinfo=dt.timezone(dt.timedelta(hours=-3))),
    dt.timedelta(days=-2, microseconds=1),
    dt.datetime(2030, 1, 1, 12),
    dt.datetime(2030, 1, 1, 12, tzinfo=dt.UTC),
    FEBRUARY,
    dt.datetime(2030, 7, 1, tzinfo=OSLO),
    dt.datetime(2030, 10, 27, 2, 30, tzinfo=OSLO, fold=1),  # the repeated hour
    dt.datetime(2030, 3, 31, 2, 30, tzinfo=OSLO),  # the skipped hour
    dt.datetime(1800, 1, 1, tzinfo=OSLO),  # an offset with seconds
    pathlib.Path("a/b"),
    pathlib.PureWindowsPath("c:/a"),
    frozenset({Decimal(1)}),
    frozenset({(1, dt.date(2030, 1, 1))}),
    frozenset({frozenset({1})}),
]


def sent(value, kind=Any):
    return encode_value(value, always_note, kind)


def arrived(value, kind=Any, **options):
    return decode(sent(value), decoder_of(kind, **options))


@pytest.mark.parametrize("leaf", STANDARD, ids=repr)
def test_a_standard_value_keeps_its_type_without_an_annotation(leaf):
    for value in leaf, [leaf], [1, leaf], {"a": leaf, "b": 1}, {leaf: [leaf]}, {7: leaf}, {(1, leaf): 2}, {leaf}:
        assert repr(arrived(value)) == repr(value)
        assert repr(unpack(codec.encode(value, always_note), on_ext)) == repr(value)
        assert without_notes(sent(value)) == without_marks(bytes(sent(value))) == bytes(encode(value))
        assert bytes(encode_value(value, lambda: False)) == bytes(encode(value))


class Row(msgspec.Struct, rename="camel"):
    total_due: Decimal
    at: dt.datetime
    extra: dict[str, Any] = {}


class Short(msgspec.Struct, array_like=True, tag=True):
    name: str
    held: Any


class Long(msgspec.Struct, array_like=True, tag=True):
    at: dt.datetime


@dataclasses.dataclass
class Box(Generic[T]):
    held: T


class Pair(NamedTuple):
    name: str
    held: Any


class Entry(TypedDict):
    name: str
    held: Any


class Price(enum.Enum):
    LOW = Decimal("1.5")


class Model(pydantic.BaseModel):
    at: pydantic.AwareDatetime
    either: str | Decimal = ""
    held: Any = pydantic.Field(None, alias="Held")


class Plain(msgspec.Struct):
    name: str
    tags: list[str]


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        (Row(Decimal(1), FEBRUARY, {"id": uuid.UUID(int=1), "tags": {"a"}}), Row),
        (Row(Decimal(1), FEBRUARY), Row),
        (Long(dt.datetime(2030, 7, 1, tzinfo=OSLO)), Long),
        ([Short("a", Decimal(1)), Long(FEBRUARY)], list[Short | Long]),
        (Box(Decimal(1)), Box),
        ({(1, Decimal(2))}, set),
        (Box(FEBRUARY), Box[dt.datetime]),
        ([Pair("a", {1})], list[Pair]),
        (Entry(name="a", held=Decimal(1)), Entry),
        ((Decimal(1), Decimal(2)), tuple[Decimal, Any]),
        ({FEBRUARY: {FEBRUARY}}, dict[dt.datetime, set[dt.datetime]]),
        (Model(at=FEBRUARY, either=Decimal(2), Held=[{Decimal(3)}]), Model),
        (pydantic.RootModel[list[Any]]([Decimal(1)]), pydantic.RootModel[list[Any]]),
        ({"large": bytes(100_000), "at": FEBRUARY}, dict[str, Any]),
        ({"large": bytes(100_000), "at": FEBRUARY}, Any),
    ],
    ids=lambda it: repr(it)[:40],
)
def test_an_annotated_value_arrives_equal(value, kind):
    assert repr(arrived(value, kind)) == repr(value)


@pytest.mark.parametrize(
    ("value", "kind", "expected"),
    [
        (uuid.UUID(int=0), str, str(uuid.UUID(int=0))),
        ({"name": Decimal(1), "tags": {"a"}}, Plain, Plain("1", ["a"])),
        ({"name": Decimal(1), "held": Decimal(1)}, Entry, {"name": "1", "held": Decimal(1)}),
        ((1, Decimal(1)), Any, [1, Decimal(1)]),
        (Row(Decimal(1), FEBRUARY), Any, {"totalDue": Decimal(1), "at": FEBRUARY, "extra": {}}),
        ({enum.StrEnum("Key", "held").held: Decimal(1), "name": ""}, Entry, {"held": Decimal(1), "name": ""}),
        (Price.LOW, Any, Decimal("1.5")),
        (collections.defaultdict(list, a=[Decimal(1)]), Any, {"a": [Decimal(1)]}),
        (np.datetime64("2030-01-01"), Any, dt.date(2030, 1, 1)),
    ],
    ids=lambda it: repr(it)[:40],
)
def test_the_annotation_outranks_the_note(value, kind, expected):
    assert repr(arrived(value, kind)) == repr(expected)


@pytest.mark.parametrize("value", [{"a": [1, 2.0, None, b"x", (1, 2)]}, Plain("a", []), "a", dt.datetime.now(dt.UTC)])
def test_a_plain_value_keeps_its_bytes(value):
    assert bytes(sent(value)) == codec.encode(value, always_note) == msgspec.msgpack.encode(value)


def test_noted_values_may_stand_anywhere():
    model = Model(at=FEBRUARY)
    packed = msgspec.msgpack.encode({"rows": [sent(Row(Decimal(1), FEBRUARY))], "model": sent(model)})
    whole = decoder_of(TypedDict("Whole", {"rows": list[Row], "model": Model})).decode(packed)
    assert repr(whole) == repr({"rows": [Row(Decimal(1), FEBRUARY)], "model": model})
    assert whole["model"].model_fields_set == {"at"}
    assert decoder_of(list[str]).decode(msgspec.msgpack.encode(["a", sent(Decimal(1))])) == ["a", "1"]


@pytest.mark.parametrize("last", [FEBRUARY, FEBRUARY.astimezone(OSLO), FEBRUARY.astimezone(dt.UTC)], ids=repr)
def test_each_message_of_a_run_keeps_its_own_zone(last):
    for kind, run in (Long, [Long(FEBRUARY), Long(last)]), (dt.datetime, [FEBRUARY, last]):
        assert repr(decoder_of(list[kind]).decode(msgspec.msgpack.encode([*map(sent, run)]))) == repr(run)


def test_a_parcel_keeps_its_note_in_one_piece():
    value = {"large": bytes(100_000), "at": FEBRUARY}
    assert is_noted(packed := sent(value).inline())
    assert repr(PLAIN.decode(packed)) == repr(value)


def test_a_note_hides_no_secret_from_the_mask():
    class Login(pydantic.BaseModel):
        password: pydantic.SecretStr
        total: Decimal

    assert decode_masked(sent(Login(password="x", total=1))) == {"password": "**********", "total": "1"}


@dataclasses.dataclass
class Order:
    lines: list[str]
    number: int = dataclasses.field(default=0, init=False)

    def __post_init__(self):
        self.number = next(numbers)
        self.lines.append("postage")


class Account(msgspec.Struct, frozen=True):
    password: str
    orders: list[Order] = []

    def __post_init__(self):
        msgspec.structs.force_setattr(self, "password", f"hash({self.password})")


def test_a_record_keeps_the_fields_that_its_hook_has_set():
    account = Account("x", [Order(["tea"]), Order([])])
    assert arrived({"a": account}, dict[str, Account | None]) == {"a": account}
    assert arrived({"password": "x"}, Account).password == "hash(x)"


def _families():
    class Payment(msgspec.Struct):
        cents: int

    class Card(Payment):
        token: str

    yield Payment, Card, msgspec.defstruct("Basket", [("payments", list[Payment])])
    base = dataclasses.make_dataclass("Payment", [("cents", int)])
    card = dataclasses.make_dataclass("Card", [("token", str)], bases=(base,))
    yield base, card, dataclasses.make_dataclass("Basket", [("payments", list[base])])
    base = pydantic.create_model("Payment", cents=(int, ...))
    card = pydantic.create_model("Card", token=(str, ...), __base__=base)
    yield base, card, pydantic.create_model("Basket", payments=(list[base], ...))


@pytest.mark.parametrize(("payment", "card", "basket"), [*_families()], ids=["struct", "dataclass", "model"])
def test_a_subclass_never_arrives_as_its_base(payment, card, basket):
    value = card(cents=1, token="t")
    full = basket(payments=[payment(cents=1), value])
    with pytest.raises(fdn.BadRequest, match=r"Card would arrive as its base Payment - at `\$.payments\[1\]`"):
        sent(full)
    with pytest.raises(fdn.BadRequest, match=r"\$.payments\[1\]"):
        decode(encode_value(full, always_note, is_result=True))
    with pytest.raises(ValueError, match="its base Payment"):
        packed_value(value, lambda: False, payment | None)
    with pytest.raises(fdn.BadRequest, match=r"without its fields token - at `\$.a`"):
        arrived({"a": value}, dict[str, payment])
    assert arrived(value, card) == value
    assert arrived(value) == {"cents": 1, "token": "t"}
    assert arrived(value, payment, selects=True) == payment(cents=1)


@pytest.mark.parametrize(("payment", "card", "basket"), [*_families()], ids=["struct", "dataclass", "model"])
def test_a_subclass_without_a_field_of_its_own_never_arrives_as_its_base(payment, card, basket):
    refund, prepaid = types.new_class("Refund", (payment,)), types.new_class("Prepaid", (card,))
    with pytest.raises(fdn.BadRequest, match=r"a Refund would arrive as its base Payment - at `\$.a`"):
        arrived({"a": refund(cents=1)}, dict[str, payment])
    for base in (card, payment):
        with pytest.raises(fdn.BadRequest, match=f"would arrive as (its base )?{base.__name__}"):
            arrived(prepaid(cents=1, token="t"), base)
    assert arrived(refund(cents=1), refund) == refund(cents=1)
    assert arrived(refund(cents=1)) == {"cents": 1}
    assert arrived(refund(cents=1), payment, selects=True) == payment(cents=1)
    other = msgspec.defstruct("Amount", [("cents", int)])
    assert arrived(refund(cents=1), other) == other(1)


def test_an_iterable_has_the_type_of_its_items():
    line = msgspec.defstruct("Line", [("price", Decimal)])
    order = msgspec.defstruct("Order", [("lines", collections.abc.Iterable[line])])
    value = order([line(Decimal("19.90"))])
    assert arrived(value, order) == value
    assert arrived(value.lines, collections.abc.Iterable[line]) == value.lines
    with pytest.raises(fdn.BadRequest, match="Expected `int`, got `str`"):
        arrived(["50"], collections.abc.Iterable[int])


def test_a_union_of_models_with_equal_fields_is_refused():
    lock, unlock = (pydantic.create_model(name, user=(str, ...)) for name in ("Lock", "Unlock"))

    async def handler(commands: list[lock | unlock], force: bool = False): ...

    with pytest.raises(fdn.ConfigError, match="Unlock would arrive as Lock"):
        fdn.App().service("door")(handler)
    with pytest.raises(fdn.ConfigError, match="Unlock would arrive as Lock"):
        TaskSignature("door", handler)
    lock, unlock = (pydantic.create_model(it, kind=(Literal[it], it)) for it in ("Lock", "Unlock"))
    assert arrived(unlock(), lock | unlock) == unlock()


def test_a_field_of_pydantic_is_refused_as_a_parameters_default():
    async def handler(limit: int = pydantic.Field(10, gt=0)): ...

    for declare in (fdn.App().service("find"), lambda it: TaskSignature("find", it)):
        with pytest.raises(fdn.ConfigError, match=r"limit: Annotated\[int, Field"):
            declare(handler)


@virtual
async def test_payload_names_the_class_that_a_subscribers_annotation_cannot():
    arrivals = asyncio.Queue()

    async def handler(event: "fdn.ClientEvent[Undefined]"):  # noqa: F821
        arrivals.put_nowait(event.payload)

    async with Cluster(1) as cluster, cluster.client() as client:
        await client.subscribe("rows", handler, payload=Plain)
        await client.publish("rows", Plain("a", []))
        assert await asyncio.wait_for(arrivals.get(), 5) == Plain("a", [])


def test_a_typed_dict_with_a_pydantic_dataclass_may_have_optional_keys():
    @pydantic.dataclasses.dataclass
    class Line:
        count: int

    class Cart(TypedDict):
        line: Line
        at: NotRequired[dt.datetime]

    for cart in {"line": Line(1)}, {"line": Line(1), "at": FEBRUARY}:
        assert arrived(cart, Cart, checks=True) == cart


def test_a_model_that_changes_again_is_refused():
    class User(pydantic.BaseModel):
        name: Annotated[str, pydantic.AfterValidator(str.lower)]
        password: Annotated[str, pydantic.AfterValidator(lambda it: it and f"hash({it})")]
        cache: str = pydantic.Field("", exclude=True)

    assert arrived(User(name="A", password="", cache="c"), User) == User(name="a", password="")
    with pytest.raises(fdn.BadRequest, match=r"at `\$.users\[0\].password`"):
        sent({"users": [User(name="A", password="x")]})


@pytest.mark.parametrize(
    "value",
    [dt.time(1, tzinfo=OSLO), dt.datetime.min.replace(tzinfo=FEBRUARY.tzinfo), {Decimal(1): 1, "1": 2}],
    ids=repr,
)
def test_a_value_that_the_wire_cannot_hold_is_refused(value):
    with pytest.raises(fdn.BadRequest, match=r"at `\$.a`"):
        sent({"a": value})


def test_an_unknown_zone_keeps_its_offset_and_an_unknown_kind_passes_its_note_on():
    packed = bytes(encode(FEBRUARY))
    assert repr(PLAIN.decode(with_note(packed, (99, (21, None, 3600, "../No/Zone"))))) == repr(FEBRUARY)


def test_a_damaged_note_causes_only_a_refusal():
    rng, refused = random.Random(1), 0
    packed = bytes(sent({"row": Row(Decimal(1), FEBRUARY, {"a": {1}}), "all": STANDARD, 1: Account("x")}))
    decoders = PLAIN, decoder_of(dict[Any, Any]), decoder_of(dict[Any, Account | list[Any]])
    for _ in range(1500):
        damaged = bytearray(packed)
        damaged[rng.randrange(7, 200)] = rng.randrange(256)
        without_notes(damaged)
        for decoder in decoders:
            try:
                decode(msgspec.Raw(bytes(damaged)), decoder)
            except fdn.BadRequest:
                refused += 1
    assert refused
