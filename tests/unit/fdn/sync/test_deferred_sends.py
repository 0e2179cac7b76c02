"""A logging handler that sends gives way to a thread that waits for the handler's lock."""

import collections
import logging
import threading
from unittest import mock

import pytest

from fdn.sync import log_queue
from fdn.sync.deferred_sends import DeferredSends
from fdn.sync.log_queue import LogQueue, SerialWorker


@pytest.mark.timeout(60)
def test_a_logging_handler_waits_only_once_during_a_stall():
    def send(number):
        is_over.wait(50)
        sent.append(number)

    sent = []
    is_over = threading.Event()
    owner = mock.Mock(_wait_obstacle=str, _snapshot=lambda payload: (payload, 1))
    owner._is_stalled.return_value = True
    deferred = DeferredSends(LogQueue(), "fdn.client")
    handler = logging.Handler()
    with handler.lock:
        for number in range(5):
            deferred.send(owner, "event", "logs", number, send, needs_result=False)
    is_over.set()
    deferred.wait_all(owner)
    assert sent == list(range(5))
    assert owner._is_stalled.call_count == 1


def test_a_storm_of_requests_starts_one_thread_unless_that_start_is_lost(monkeypatch):
    starts, now = [], [1.0]
    monkeypatch.setattr(log_queue, "start_daemon", lambda name, run: starts.append(run))
    monkeypatch.setattr(log_queue, "monotonic", lambda: now[0])
    queue = collections.deque([1])
    worker = SerialWorker("fdn-test", queue)
    for _ in range(100):
        worker.start(queue.clear)
    assert len(starts) == 1

    now[0] += 60  # the thread has never run
    worker.start(queue.clear)
    starts[1]()
    assert not queue

    queue.append(2)
    with mock.patch.object(log_queue, "start_daemon", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        worker.start(queue.clear)
    worker.start(queue.clear)
    assert len(starts) == 3
