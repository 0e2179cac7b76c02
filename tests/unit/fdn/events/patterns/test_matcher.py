import datetime
import decimal
import pathlib
import uuid

import pytest

import fdn
from fdn.events.handler_options import field_of
from fdn.events.patterns.grammar import parse_pattern
from fdn.events.patterns.matcher import PatternMatcher


@pytest.mark.parametrize("form", ["3 times within", "then b within", "without a within", "holds k != 0 for"])
def test_state_is_bounded_and_losses_are_counted(form):
    matcher = PatternMatcher("p", parse_pattern(f"a {form} 1m by k"), 10)
    for payload in [None, *({"k": f"{number:01000}"} for number in range(100))]:
        matcher.feed(fdn.Event("a", payload, "n1"), 0)
    assert matcher.lost == {"events lacked the field k": 1, "windows were dropped at state_max=10": 90}
    assert [len(key) for key in matcher._open] == [128] * 10
    matcher.advance(61)
    assert (matcher._size, len(matcher.lasting) <= 10) == (0, True)


@pytest.mark.parametrize(("origin", "at", "missing"), [("n2", 0.5, 0), ("n2", 2, 1), ("n1", 0.5, 1)])
def test_the_second_event_may_overtake_the_first_from_another_node(origin, at, missing):
    matcher = PatternMatcher("p", parse_pattern("a without b within 1m by k"), 10)
    matcher.feed(fdn.Event("b", {"k": "7"}, origin), 0)
    matcher.feed(fdn.Event("a", {"k": 7.0}, "n1"), at)
    assert len(matcher.advance(100)) == missing


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (uuid.UUID(int=7), str(uuid.UUID(int=7))),
        (decimal.Decimal("19.90"), "19.90"),
        (datetime.datetime(2030, 1, 31, 12), "2030-01-31T12:00:00"),
        (datetime.timedelta(seconds=90), "PT90S"),
        (pathlib.Path("a/b"), "a/b"),
    ],
)
def test_a_value_and_its_text_pass_the_same_tests_and_share_a_key(value, text):
    matcher = PatternMatcher("p", parse_pattern(f"a where k == '{text}' 2 times within 1m by k"), 10)
    matcher.feed(fdn.Event("a", {"k": value}, "n1"), 0)
    assert [it.key for it in matcher.feed(fdn.Event("a", {"k": text}, "n1"), 1)] == [text]
    assert field_of("k", {"k": value}) == text  # the key of `ordered_by`
