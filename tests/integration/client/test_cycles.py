"""A handler on a thread belongs to its cycle, as a coroutine does."""

import functools
import threading

import pytest

import fdn.sync
from fdn.settings import CallSettings, DataSettings

PAGES = 260


@pytest.mark.timeout(180)
@pytest.mark.parametrize("is_client", [False, True])
@pytest.mark.parametrize("verb", ["subscribe", "serve"])
def test_a_blocking_handler_may_send_to_itself(is_client, verb):
    is_done = threading.Event()

    def crawl(value):
        number = getattr(value, "payload", value)[0]
        for page in range(PAGES if number < 0 else 0):
            send("pages", [page, bytes(700_000 if verb == "serve" else 100_000)])
        if number == PAGES - 1:
            is_done.set()

    settings = {"data": DataSettings(client_window_bytes=2_000_000), "calls": CallSettings(timeout_s=60)}
    with (
        fdn.sync.Node(bind="tcp://127.0.0.1:0", **settings) as node,
        fdn.sync.Client(node.endpoint, timeout=60) as client,
    ):
        api = client if is_client else node
        send = api.cast if verb == "serve" else functools.partial(api.publish, delivery="at_least_once")
        getattr(api, verb)("pages", crawl, concurrency=1)
        send("pages", [-1])
        assert is_done.wait(120)
