import pytest

import fdn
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
