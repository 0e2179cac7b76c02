"""The oracle of `sim cluster --kinds stops` allows only the stated exceptions, and names what it finds."""

import pytest

from tools.sim.cluster.stops.ledger import Ledger, Message, Run, Stop
from tools.sim.cluster.stops.plan import Route

CAST = Route("cast", "listeners")
JOB = Route("group", "listeners", "at_least_once")
NEWS = Route("event", "all")


def judge(route, handled, kind="", counted=0, *, stop_at=10.0):
    """Send the messages 0 to 2 at the seconds 1 to 3, let `c4/1` handle some, and then stop it."""
    ledger = Ledger()
    ledger.receivers[route]["c4/1"] = 0.0
    for number in range(3):
        at = number + 1.0
        message = Message(number=number, route=route, sender="n1/1", sent_at=at, is_accepted=True, published_at=at)
        ledger.messages.append(message)
    for number in handled:
        ledger.begin(number, Run(receiver="c4/1", began_at=5.0, has_ended=True))
    if kind:
        ledger.stops.append(Stop(number=7, kind=kind, process="c4/1", began_at=stop_at, ended_at=stop_at + 0.1))
    if counted:
        ledger.on_log("c4/1", f"dropped {counted} cast(s) for '{route.name}': the client has closed")
    return [*ledger.breaches()]


@pytest.mark.parametrize(
    ("route", "handled", "kind", "counted", "stop_at", "promise"),
    [
        (CAST, [0, 1, 2], "", 0, 10, ""),
        (CAST, [0, 1, 1, 2], "client_close", 0, 10, "a cast was handled twice"),
        (CAST, [0, 2, 1], "client_drain", 0, 10, "a cast began out of order"),
        (CAST, [0], "client_drain", 0, 10, "a cast was lost"),
        (CAST, [0], "client_close", 0, 10, "a cast was lost"),
        (CAST, [0, 1, 2], "", 1, 10, "a log counts drops"),
        (JOB, [0], "client_close", 0, 10, "a group event was lost"),
        (NEWS, [0, 1], "", 0, 10, "an event was lost"),
        (NEWS, [0, 1], "client_drain", 0, 10, "an event was lost"),
        (NEWS, [0, 1], "client_drain", 0, 2.95, ""),
        (NEWS, [0, 1], "service_drain", 0, 2.95, "an event was lost"),
        (NEWS, [0, 2], "client_close", 0, 10, "an event was lost"),
        (NEWS, [0], "client_close", 0, 10, "an event was lost"),
        (NEWS, [0, 0, 1, 2], "", 0, 10, "an event was handled twice"),
    ],
)
def test_only_the_stated_exceptions_pass(route, handled, kind, counted, stop_at, promise):
    breaches = judge(route, handled, kind, counted, stop_at=stop_at)
    assert [it.promise for it in breaches] == [f"stops: {promise}"] * bool(promise)


def test_a_breach_names_the_message_its_ends_and_the_stop():
    [breach] = judge(NEWS, [0, 2], "client_drain", stop_at=2.5)
    assert "for c4/1: message 1 of n1/1, sent at 2.0000" in breach.evidence
    assert "0.5000 s before stop 7, client_drain of c4/1" in breach.evidence
