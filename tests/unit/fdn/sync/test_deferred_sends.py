"""A logging handler that sends gives way to a thread that waits for the handler's lock."""

import logging
import threading
from unittest import mock

import pytest

from fdn.sync.deferred_sends import DeferredSends
from fdn.sync.log_queue import LogQueue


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
