"""A value arrives equal, or is refused: a batch of `sim values` on each carrier, and the verdicts of its oracle."""

import dataclasses
import datetime
import random
from decimal import Decimal
from typing import Any

import pytest

import fdn
from tools.sim.values.carriers import CARRIERS
from tools.sim.values.command import play_seeds
from tools.sim.values.parties import Party
from tools.sim.values.trips import Trip

LOCAL = datetime.datetime.fromisoformat("2030-02-01T00:30+01:00")
NOTHING = object()


@dataclasses.dataclass
class Payment:
    cents: int


@dataclasses.dataclass
class Card(Payment):
    token: str


@dataclasses.dataclass
class Order:
    payment: Payment


def test_generated_values_arrive_equal_or_are_refused_on_every_carrier():
    summary = play_seeds(range(8), only="carriers")
    assert summary["faults"] == []
    assert summary["reached"].keys() >= {"arrived", "refused"}
    assert summary["reached"]["arrived"] + summary["reached"]["refused"] == 8 * len(CARRIERS)


@pytest.mark.parametrize(
    ("value", "kind", "arrived", "refusal", "verdict"),
    [
        ((Decimal("19.90"), Payment(5)), Any, [Decimal("19.90"), {"cents": 5}], None, None),
        (Decimal("19.90"), Any, "19.90", None, "changed"),
        (Decimal("19.90"), Decimal, Decimal("19.9"), None, "changed"),
        (LOCAL, datetime.datetime, LOCAL.astimezone(datetime.UTC), None, "changed"),
        (Order(Card(5, "t")), Order, Order(Payment(5)), None, "changed"),
        (Order(Card(5, "t")), Any, NOTHING, fdn.BadRequest("at $.payment"), None),
        (Order(Card(5, "t")), Any, NOTHING, fdn.BadRequest("somewhere"), "refused_without_path"),
        (Order(Card(5, "t")), Order, Order(Card(5, "t")), fdn.BadRequest("at $.payment"), "refused_with_effect"),
        (Order(Payment(5)), Order, NOTHING, fdn.BadRequest("at $.payment"), "wrongly_refused"),
        (Order(Payment(5)), Order, NOTHING, None, "lost"),
    ],
)
def test_the_oracle_accepts_only_an_equal_value_or_a_permitted_refusal(value, kind, arrived, refusal, verdict):
    party = Party("Node")
    trip = Trip(0, "call", random.Random(0), party, party, source="", value=value, kind=kind, refusal=refusal)
    trip.expect()
    if arrived is not NOTHING:
        trip.arrive(arrived)
    assert getattr(trip.verdict(), "kind", None) == verdict
