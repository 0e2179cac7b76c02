"""A model arrives equal with each feature of pydantic, or its sender refuses it."""

import dataclasses
import datetime
import decimal
from typing import Annotated, Any, Generic, TypeVar

import pydantic
import pytest
from pydantic import BaseModel, Field, PlainSerializer, RootModel

import fdn
from fdn.messages.payloads import decode, decoder_of, encode_value
from fdn.values.type_notes import always_note

T = TypeVar("T")
MOMENT = datetime.datetime.fromisoformat("2030-02-01T00:30+01:00")
PRICE = decimal.Decimal("19.90")


@dataclasses.dataclass(frozen=True)
class Stop:
    at: datetime.datetime


class Payment(BaseModel):
    cents: int = 1


class Card(Payment):
    token: str = "t"


class Refund(BaseModel):
    cents: int = 1


class Box(BaseModel, Generic[T], extra="allow"):
    item: T

    @pydantic.computed_field
    def price(self) -> decimal.Decimal:
        return PRICE


@pydantic.dataclasses.dataclass
class Visit:
    at: datetime.datetime = Field(alias="At")


def holding(kind, value, config=None):
    """Return a model whose one field is assigned after the validation."""
    return pydantic.create_model("Holder", __config__=config, it=(kind, ...)).model_construct(it=value)


@pytest.mark.parametrize(
    "model",
    [
        holding(Annotated[Any, Field(alias="It")], {MOMENT}),
        holding(Annotated[str, PlainSerializer(lambda it: "*", when_used="json")], "a"),
        holding(pydantic.SerializeAsAny[Payment], Payment()),
        holding(Payment | Card, Card()),
        holding(pydantic.Secret[datetime.datetime], pydantic.Secret[datetime.datetime](MOMENT)),
        holding(Visit, Visit(At=MOMENT)),
        RootModel[dict[str, Any]]({"a": PRICE}),
        Box[datetime.datetime](item=MOMENT, extra=PRICE),
        holding(frozenset[Stop], frozenset({Stop(MOMENT)})),
    ],
)
def test_a_model_arrives_equal(model):
    arrived = decode(encode_value(model, always_note), decoder_of(type(model)))
    assert (arrived, repr(arrived)) == (model, repr(model))


@pytest.mark.parametrize(
    ("model", "reason"),
    [
        (holding(Annotated[str, PlainSerializer(lambda it: "*")], "a"), "reads back with another value"),
        (holding(Annotated[int, Field(exclude_if=lambda it: not it)], 0), "refuses its own encoding"),
        (holding(str, "A", {"str_to_lower": True}), "reads back with another value"),
        (holding(pydantic.constr(strip_whitespace=True), " a"), "reads back with another value"),
        (holding(pydantic.SerializeAsAny[Payment], Card()), "Card, and reads back as Payment"),
        (holding(list[Payment | Refund], [Refund()]), r"Refund, and reads back as Payment - at `\$.it\[0\]`"),
    ],
)
def test_a_model_that_would_change_is_refused(model, reason):
    with pytest.raises(fdn.BadRequest, match=reason):
        encode_value(model, always_note)
