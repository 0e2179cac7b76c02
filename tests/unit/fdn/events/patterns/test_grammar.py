import types

import pytest

import fdn
from fdn.events.patterns.grammar import ABSENT, field_of, parse_pattern


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", "a subject"),
        (7, "not a sentence"),
        ("a 0 times within 1m", "N times"),
        ("a then b", "within at the end"),
        ("a then b within 0s", "a duration"),
        ("a then b within 5 parsecs", 'at "5 parsecs"'),
        ("a then b within 1m by", "a name"),
        ("a then b within 1m per x", "the end"),
        ("a holds x > hot for 1m", "a number"),
        ("a holds x => 1 for 1m", "a value"),
    ],
)
def test_a_mistake_is_named(text, expected):
    with pytest.raises(fdn.ConfigError, match=expected):
        parse_pattern(text)


def test_fields():
    event = fdn.Event(
        "orders.eu", {"items": [types.SimpleNamespace(sku=7)], "subject": "own"}, "n1", headers={"a": "b"}
    )
    paths = {"items.0.sku": 7, "subject.1": "eu", "payload.subject": "own", "headers.a": "b", "origin": "n1"}
    paths |= dict.fromkeys(("items.1", "x.y", "items.count", "items.0.__dict__"), ABSENT)
    assert {path: field_of(event, path) for path in paths} == paths
