import math

import pytest

import fdn
from fdn.parts import Permission
from fdn.sync.blocking import at_once
from fdn.system_requests.retry import with_retries
from fdn.system_requests.typed import Port, Request, request
from fdn.values.backoff import Backoff


class ScriptedPort(Port):
    """Each request takes one second, and gets the next outcome."""

    reconnects = True
    timeout_s = 10.0
    closes_at = math.inf

    def __init__(self, *outcomes):
        super().__init__()
        self.outcomes = iter(outcomes)
        self.now = 0.0
        self.sent = []

    async def send(self, name, payload, timeout_s=None):
        self.sent.append((payload, timeout_s))
        self.now += 1
        if callable(outcome := next(self.outcomes)):
            raise outcome()
        return outcome

    async def sleep(self, seconds):
        self.now += seconds

    def wait(self, wait_s):
        return self.send("", wait_s)

    def steady(self):
        return self.now

    wall = steady

    def is_closed(self):
        return self.now >= self.closes_at


def declared(repetition):
    @request("fdn.notes.get", Permission("read", "notes"), repetition)
    class GetNote(Request[str]):
        wait_s: float = -1.0

    return GetNote


def lost():
    return fdn.Unreachable("the connection has ended", maybe_carried_out=True)


def refused():
    return fdn.NoQuorum("no majority", maybe_carried_out=False)


def reported():
    return fdn.errors.from_wire(fdn.errors.to_wire(lost(), node="n1"))


def test_a_pause_doubles_up_to_its_limit_and_jitter_only_shortens_it():
    backoff = Backoff(1, 5, jitter=0.5)
    assert [backoff.delay_s(failures) for failures in (1, 2, 3, 4, 10**6)] == [1, 2, 4, 5, 5]
    assert [backoff.after(pause_s) for pause_s in (0, 1, 2, 4, 5)] == [1, 2, 4, 5, 5]
    assert [backoff.delay_s(3, draw) for draw in (0, 0.5)] == [2, 3]


@pytest.mark.parametrize("repetition", ["read", "idempotent", "deduplicated"])
def test_a_lost_request_is_repeated_within_its_time_limit(repetition):
    port = ScriptedPort(lost, "text")
    assert at_once(port.send_request(declared(repetition)(), 5)) == "text"
    assert [timeout_s for _, timeout_s in port.sent] == [5, pytest.approx(3.95)]


@pytest.mark.parametrize(
    ("repetition", "outcomes", "timeout_s", "is_retryable"),
    [
        ("never", [lost], 9, False),
        ("read", [refused], 9, True),
        ("read", [reported], 9, False),
        ("read", [lost] * 4, 9, False),
        ("read", [lost] * 2, 2, False),
        ("read", [lost, refused], 9, True),
        ("idempotent", [lost, refused], 9, False),
    ],
)
def test_the_last_error_reports_whether_any_attempt_may_have_run(repetition, outcomes, timeout_s, is_retryable):
    port = ScriptedPort(*outcomes, "text")
    with pytest.raises(type(outcomes[-1]())) as raised:
        at_once(port.send_request(declared(repetition)(), timeout_s))
    assert (len(port.sent), raised.value.retryable) == (len(outcomes), is_retryable)


def test_a_client_that_is_closed_during_the_pause_sends_nothing_more():
    port = ScriptedPort(lost, "text")
    port.closes_at = 1.01
    with pytest.raises(fdn.Unreachable):
        at_once(port.send_request(declared("read")()))


def test_a_bug_is_not_repeated():
    port = ScriptedPort(refused, KeyError, "text")
    with pytest.raises(KeyError):
        at_once(with_retries(lambda: port.send("", None), clock=port))


def test_a_long_poll_outlasts_each_short_outage_but_no_long_one():
    port = ScriptedPort(refused, refused, "", refused, refused, "text", refused, refused, refused, "late")
    assert at_once(port.poll(port.wait, outage_s=2)) == "text"
    with pytest.raises(fdn.NoQuorum):
        at_once(port.poll(port.wait, outage_s=2))


@pytest.mark.parametrize(("timeout_s", "waits_s"), [(0, [0]), (2.5, [1, 1, 0.5])])
def test_a_long_poll_returns_its_last_reply_at_the_time_limit(timeout_s, waits_s):
    port = ScriptedPort("", "", "", "late")
    assert at_once(port.poll(port.wait, timeout_s=timeout_s, wait_s=1)) == ""
    assert port.sent == [(wait_s, None) for wait_s in waits_s]
