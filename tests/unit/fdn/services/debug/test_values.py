import dataclasses

import attrs
import pytest

import fdn
from fdn.services.debug.traced_values import CallCondition, safe_preview


@dataclasses.dataclass
class Order:
    amount: int = 120
    item: str = "green and black"
    api_key: str = "hunter2"
    url: str = "db://me:hunter2@host"


@pytest.mark.parametrize(
    "value",
    [
        Order(),
        {"a": [{"userPin": "hunter2"}]},
        [("Authorization", "hunter2")],
        "Bearer hunter2",
        ["mysql", "--password", "hunter2"],
        {"name": "DB_PASSWORD", "value": "hunter2"},
        '{"password": "hunter2"}',
        b"hunter2",
        KeyError("hunter2"),
        [[["x" * 1000] * 1000] * 1000] * 1000,
    ],
    ids=range(10),
)
def test_values_are_short_and_without_secrets(value):
    assert "hunter2" not in str(safe_preview(value))
    assert len(str(safe_preview(value))) < 5000


@pytest.mark.parametrize(
    ("text", "holds"),
    [
        ("", True),
        ("amount > 100", True),
        ("order.amount<=1e2", False),
        ("amount < 0 and amount < 1 or item == 'green and black'", True),
        ("item > 1", None),
        ("__class__ != 1", None),
        ("url > 'db://me:h'", None),
    ],
)
def test_conditions(text, holds):
    assert CallCondition(text).evaluate({"order": Order()}) is holds


@pytest.mark.parametrize("text", ["amount", "amount > 1 and", "f(1) > 2", "a > 1 b > 2", "order.api_key > 'h'"])
def test_refused_conditions(text):
    with pytest.raises(fdn.BadRequest):
        CallCondition(text)


def test_attrs_classes_have_fields_and_labelled_secrets_cannot_be_compared():
    order = attrs.make_class("Order", {"amount": attrs.field(), "code": attrs.field(repr=lambda _: "*")})(120, "x")
    assert safe_preview(order) == {"amount": 120}
    assert CallCondition("amount > 100").evaluate({"order": order})
    assert CallCondition("value > 'a'").evaluate({"name": "password", "value": "hunter2"}) is None
