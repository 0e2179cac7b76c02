import types

import pytest

import fdn
from fdn.testing import virtual


@pytest.mark.parametrize(
    ("text", "events", "matches"),  # an event is a subject, a key and a time
    [
        ("a 3 times within 10s by k", "ax0 ay1 ax5 ax11 ax15 ax16", "x15"),
        ("a then b within 10s by k", "bx0 ax1 ay2 ax8 by13 bx18 bx18", "x18"),
        ("a then a within 10s", "ax0 ax5 ax20", "5"),
        ("* where k = x THEN b where k != x within 10s", "ay0 by1 ax2 by3", "3"),
        ("a without b within 10s by k", "bx0 ax0 ay1 ax5 by11 bx12 az95", "x10"),
        ("a without a within 10s by k", "ax0 ax9 ax30 ay90", "x19 x40 y100"),
        ("a holds k = x for 10s", "ax0 ay9 ax10 ax15 ax25 ax45 ay50 ax60", "20 70"),
        ("a 2 times within 10s by k, subject", "ax5 ax3", "x,a5"),
    ],
)
@virtual
async def test_forms(text, events, matches):
    recorded = [types.SimpleNamespace(subject=it[0], payload={"k": it[1]}, at=int(it[2:])) for it in events.split()]

    async def replayed():
        for event in recorded:
            yield event

    found = list(fdn.Pattern(text).scan(recorded, until=100))
    assert [f"{each.key}{each.at:g}" for each in found] == matches.split()
    assert [each async for each in fdn.Pattern(text).scan(replayed(), until=100)] == found


def test_misuse_is_explained():
    with pytest.raises(fdn.ConfigError, match="state_max"):
        fdn.Pattern("a 5 times within 1m", state_max=4)
    with pytest.raises(fdn.BadRequest, match="a time"):
        list(fdn.Pattern("a 5 times within 1m").scan([fdn.Event("a", None, "n1")]))
