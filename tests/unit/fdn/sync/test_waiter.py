import threading
import time

import pytest

import fdn
from fdn.sync import Client
from tests.unit.fdn.client.fake_node import (
    CALL,
    FakeNode,
)

pytestmark = pytest.mark.timeout(30)


def test_nothing_is_kept_of_a_connection_that_failed():
    free = FakeNode()
    free.close()
    before = threading.active_count()
    some = [Client(free.endpoint, timeout=15.0) for _ in range(3)]
    for made in some:
        with pytest.raises(fdn.Unreachable):
            made.connect()
    give_up_at = time.monotonic() + 20
    while threading.active_count() > before:
        assert time.monotonic() < give_up_at
    assert all(made._sockets._context is None for made in some)


def test_closing_from_another_thread_wakes_who_waits(node: FakeNode):
    node.answer = lambda channel, envelope: []
    made = Client(node.endpoint, timeout=10.0)

    def close_soon() -> None:
        node.hears("data", CALL)
        made.close()

    closer = threading.Thread(target=close_soon)
    closer.start()
    with pytest.raises(fdn.Error, match="closed meanwhile"):
        made.call("x")
    closer.join(20)
    assert not [thread for thread in threading.enumerate() if thread.name == f"fdn-{made.id}"]
