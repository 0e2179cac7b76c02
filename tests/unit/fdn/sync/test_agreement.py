import threading

import pytest

import fdn.sync
from fdn.errors import Conflict, DeadlineExceeded


def test_one_thread_at_a_time(agreeing: fdn.sync.Node):
    lock, counted = agreeing.lock("count", timeout=20.0), 0

    def work() -> None:
        nonlocal counted
        for _ in range(3):
            with lock as held:
                before = counted
                agreeing.kv.put("count", str(before + 1), guard=held)
                counted = before + 1

    threads = [threading.Thread(target=work) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert agreeing.kv.get("count").value == b"12"


def test_what_is_awaited_there_blocks_here(agreeing: fdn.sync.Node):
    assert agreeing.counter("hits").add(2) == 2
    assert agreeing.sequence("numbers", block=1).next() == 1
    agreeing.gate("closed").wait()
    assert agreeing.latch("ready", 1).count_down() == 0
    assert agreeing.barrier("alone", 1).wait() > 0
    queue = agreeing.queue("jobs")
    queue.put("one")
    with queue as item:
        assert item.value == b"one"
    with agreeing.election("boss", value="me") as leadership:
        assert next(agreeing.election("boss").observe()).token == leadership.token
    with agreeing.rwlock("shared").shared() as one, agreeing.rwlock("shared").shared() as other:
        assert one.token == other.token
        assert one.state == "safe"
    with agreeing.semaphore("few", 1), pytest.raises(DeadlineExceeded):
        agreeing.semaphore("few", 1).acquire(timeout=0.1)


def test_a_lock_that_was_lost(agreeing: fdn.sync.Node):
    async def lost(*, done: bool) -> bool:
        return False  # as the cluster would say

    def work() -> None:
        with agreeing.lock("lost") as held:
            held.release()
            held._handle.release = lost

    with pytest.raises(Conflict, match="was lost"):
        work()
