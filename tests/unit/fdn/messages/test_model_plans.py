"""A model's flat fields cost no step in Python, and bytes that look like marks change no value."""

import dataclasses
import datetime
import functools
import pathlib
import sys
import uuid
import warnings
from typing import Annotated, Any, Literal

import msgspec
import pydantic
import pydantic_core
import pytest
from pydantic import BaseModel, Field

from fdn.client import codec
from fdn.errors import BadRequest
from fdn.messages.encoding import encode_fields, encode_inline
from fdn.messages.payloads import decode, decoder_of, encode, encode_value
from fdn.messages.pydantic_models import model_dump, reveal_secrets
from fdn.values.type_notes import always_note

MARK = b"\xdb\x00\x00\x00"
ZONED = datetime.datetime.fromisoformat("2030-02-01T00:30+01:00")


class Line(BaseModel, extra="forbid"):
    count: int = Field(1, alias="Count")
    data: bytes = b""
    numbers: list[int] = []

    @functools.cached_property
    def double(self) -> int:
        return 2 * self.count


class Gift(Line):
    price: int = 0


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"
    lives: int = 9


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"
    lives: int = 1


class Order(BaseModel):
    id: uuid.UUID = Field(default_factory=uuid.uuid4)
    at: datetime.datetime | None = None
    lines: dict[str, list[Line]] = {}
    pet: Annotated[Cat | Dog, Field(discriminator="kind")] | None = None


class Account(BaseModel):
    password: pydantic.SecretStr | None = None
    settings: pydantic.Json[list[int]] | None = None
    other: Any = None


@dataclasses.dataclass
class Pair[A, B]:
    first: A
    second: B


class Arguments(msgspec.Struct, array_like=True, tag=True):
    other: Any
    line: Line


def with_cached_value(line: Line) -> Line:
    assert line.double
    return line


MODELS = [
    Line(),
    Line(Count=1),
    Line(data=encode_inline(Line())),
    Line(data=bytes(0xDB)),  # its length and its first bytes are a mark
    Line(numbers=[0] * 0xDB),
    Line(numbers=[int.from_bytes(MARK), 4, *b"data"]),
    with_cached_value(Line()),
    Order(at=ZONED, lines={"a": [Line(), Line(Count=2)]}, pet=Dog()),
    Order(at=ZONED, lines={"a": [Line(data=MARK + b"\x05Count")]}),
    Account(password="other"),
    Account(settings="[1]"),
]


def calls_made(work) -> int:
    work()  # fills the caches
    events = []
    former = sys.getprofile()
    sys.setprofile(lambda frame, event, argument: events.append(event))
    try:
        work()
    finally:
        sys.setprofile(former)
    return len(events)


@pytest.mark.parametrize("shape", [lambda it: it, lambda it: list[it], lambda it: dict[str, it] | None])
@pytest.mark.parametrize("encoder", [encode_value, codec.encode])
def test_the_number_of_calls_does_not_grow_with_the_set_fields(shape, encoder):
    def calls_for(width: int) -> int:
        fields = {f"field_{it}": [it] for it in range(width)}
        cls = pydantic.create_model("Wide", paid=(bool, True), **dict.fromkeys(fields, (list[int], ...)))
        kind, model = shape(cls), cls(**fields)
        value = model if kind is cls else [model] if kind == list[cls] else {"a": model}
        decoder = decoder_of(kind)
        return calls_made(lambda: decode(encoder(value, always_note), decoder))

    assert calls_for(2) == calls_for(40)


@pytest.mark.parametrize("model", MODELS)
def test_a_model_keeps_its_values_and_its_unset_fields(model):
    arrived = decode(encode_value(model, always_note), decoder_of(type(model)))
    assert (arrived, repr(arrived)) == (model, repr(model))
    assert arrived.model_dump(exclude_unset=True) == model.model_dump(exclude_unset=True)


@pytest.mark.parametrize("model", [*MODELS, Order(lines={"a": [Gift(price=5)]})])
def test_a_model_has_the_bytes_of_its_dump(model):
    assert encode_inline(model) == encode_fields(reveal_secrets(model_dump(model), model, marks=True))


@pytest.mark.parametrize(
    ("value", "kind"),
    [(Pair(Line(), Line()), Pair[Any, Line]), (Arguments(Line(), Line()), Arguments)],
)
def test_an_open_place_beside_a_model_gets_all_fields_with_text_keys(value, kind):
    arrived = decode(encode(value), decoder_of(kind))
    other, line = vars(arrived).values() if isinstance(arrived, Pair) else msgspec.structs.astuple(arrived)
    assert [*other.items()] == [("Count", 1), ("data", b""), ("numbers", [])]
    assert line.model_fields_set == set()


def test_a_model_as_a_key_is_refused_at_the_sender():
    class Key(BaseModel, frozen=True):
        sku: str

    class Cart(BaseModel):
        counts: dict[Key, int]

    with pytest.raises(BadRequest):
        encode_value(Cart(counts={Key(sku="a"): 1}), always_note)


def test_a_field_that_a_rebuild_excludes_stays_with_the_sender():
    class Login(BaseModel):
        password: str

    assert decode(encode_value(Login(password="p"), always_note)) == {"password": "p"}
    Login.model_fields["password"].exclude = True
    Login.model_rebuild(force=True)
    assert decode(encode_value(Login(password="p"), always_note)) == {}


def test_a_value_that_a_validator_has_converted_keeps_its_type():
    class Upload(BaseModel):
        path: Annotated[str, pydantic.AfterValidator(lambda text: pathlib.Path(text))]

    with warnings.catch_warnings(action="ignore"):  # pydantic's, about the type
        assert decode(encode_value(Upload(path="/a"), always_note)) == {"path": pathlib.Path("/a")}


def test_a_field_whose_value_is_missing_is_omitted():
    class Patch(BaseModel):
        count: int = pydantic_core.MISSING

    assert decode(encode_value(Patch(), always_note)) == {}


@pytest.mark.parametrize("zone", ["Europe/Berlin", datetime.timezone(datetime.timedelta(hours=2))])
def test_a_zoned_timestamp_in_a_model_arrives_with_its_offset(zone):
    class Reading(BaseModel):
        at: datetime.datetime

    sent = Reading(at=pytest.importorskip("pandas").Timestamp("2030-01-01", tz=zone))
    arrived = decode(encode_value(sent, always_note), decoder_of(Reading))
    assert (arrived.at, arrived.at.utcoffset()) == (sent.at, sent.at.utcoffset())
