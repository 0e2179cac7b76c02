import pytest

from fdn.events.patterns.sentences import SentenceReader


@pytest.mark.parametrize(
    ("text", "passes", "fails"),
    [
        (">=-1.5", -1.5, "seven"),
        ("> 250ms", 0.3, None),
        ("< 1KiB", 1023, 1024),
        ("> 5%", 0.06, 0.05),
        ("== 007", "007", "7"),
        ("== 9007199254740993", 2**53 + 1, 2**53),
        ("= 'a within b'", "a within b", "a"),
        ("!= TRUE", False, True),
        ("== null", None, 0),
    ],
)
def test_comparison(text, passes, fails):
    test = SentenceReader(text, "").test("x")
    assert (test.passes(passes), test.passes(fails)) == (True, False)


@pytest.mark.parametrize("text", ["90", "1m30s", "1 min 30 s by x", "90 by x", "1,5 Minutes", "90s, by x", "90, by x"])
def test_duration(text):
    assert SentenceReader(text, "").duration() == 90
