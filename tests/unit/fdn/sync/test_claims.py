import threading

import pytest

import fdn.sync
from fdn.client.verbs import Steps
from fdn.errors import Conflict, DeadlineExceeded, NoQuorum


def test_a_client_takes_a_lock(agreeing: fdn.sync.Node):
    with fdn.sync.Client(agreeing.endpoint) as client, fdn.sync.Client(agreeing.endpoint) as other:
        with client.lock("client") as lock:
            assert lock.state == "safe"
            with pytest.raises(DeadlineExceeded, match="not acquired"):
                other.lock("client").acquire(timeout=0.2)
            assert not other.claim("lock", "client", waits=False).acquire()
            first = lock.token
        with other.lock("client") as lock:
            assert lock.token > first
        assert agreeing.lock("client").look() is None, "nothing is left behind"


def test_who_gives_up_at_the_last_moment_gives_back_what_he_got(agreeing: fdn.sync.Node):
    agreeing.queue("late").put("item")
    with fdn.sync.Client(agreeing.endpoint) as client:
        claim = client.claim("queue", "late")
        enter = claim._steps.enter

        def too_late(timeout: float | None) -> Steps[bool]:
            yield from enter(timeout)
            raise DeadlineExceeded("just then")

        claim._steps.enter = too_late  # type: ignore[method-assign]
        with pytest.raises(DeadlineExceeded):
            claim.acquire()
        with client.claim("queue", "late") as again:
            assert again.value == b"item"


def test_a_lock_that_is_taken_away_is_noticed(agreeing: fdn.sync.Node):
    with fdn.sync.Client(agreeing.endpoint) as client:
        noticed = threading.Event()

        def work() -> None:
            with client.lock("taken") as lock:
                claim = agreeing.lock("taken").look().holders[0]
                client.call("fdn.line.leave", {"name": "taken", "claim": claim.number}, channel="coordination")
                assert lock.wait_lost(20.0)
                assert lock.state == "expired"
                noticed.set()

        with pytest.raises(Conflict, match="lost meanwhile"):
            work()
        assert noticed.is_set()


def test_an_error_of_the_work_is_not_hidden_by_that_of_giving_back(agreeing: fdn.sync.Node):
    def refused(done: bool, timeout: float | None) -> Steps[bool]:
        raise NoQuorum("just then")
        yield

    def work(client: fdn.sync.Client, result: int) -> None:
        with client.lock(f"hidden from threads {result}") as lock:
            lock._steps.leave = refused  # type: ignore[method-assign]
            lock._steps.ends_with_client = True  # or its renewals reopen the closed client
            assert result

    with fdn.sync.Client(agreeing.endpoint) as client:
        with pytest.raises(AssertionError) as caught:
            work(client, 0)
        assert "just then" in "".join(caught.value.__notes__)
        with pytest.raises(NoQuorum):
            work(client, 1)
