import threading

import pytest

import fdn.sync
from fdn.errors import Conflict, DeadlineExceeded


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
