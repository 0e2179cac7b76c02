"""The app of the tests' node, and a bridge in this process."""

import asyncio
import concurrent.futures
import contextlib
import functools
import queue
import threading
from typing import Any

import zmq
import zmq.auth

import fdn
import fdn.sync
from fdn.bridge.bridge_lifecycle import run_bridge
from fdn.bridge.options import parse_socket

PATIENCE_S = 20
app = fdn.App("bridged")
app.stream("stored", ["stored.>"])
casts = queue.SimpleQueue()


@app.service("py")
class Python:
    def add(self, a: int, b: int) -> int:
        return a + b

    def note(self, value: Any) -> None:
        casts.put(value)


class Link:
    """A bridge on a thread. `socket` is the end of its first line."""

    def __init__(self, lines, endpoint, context, grace_s=1, **client_options):
        self._context = context
        self._programs = []
        self._stopped = concurrent.futures.Future()
        options = [parse_socket(it if "connect=" in it or "bind=" in it else f"{it} bind=0", it) for it in lines]
        new_client = functools.partial(fdn.Client, endpoint, timeout=PATIENCE_S, **client_options)
        ready = concurrent.futures.Future()

        async def main():
            stopped = asyncio.wrap_future(self._stopped)
            await run_bridge(options, new_client, ready.set_result, stopped, grace_s)

        self._pool = concurrent.futures.ThreadPoolExecutor(1)
        self._running = self._pool.submit(asyncio.run, main())
        self.socket, *self.others = next(concurrent.futures.as_completed([ready, self._running])).result()

    def program(self, kind="", address="", **options):
        program = self._context.socket(getattr(zmq, kind or self.socket.options.kind.upper()))
        self._programs.append(program)
        for name, value in options.items():
            setattr(program, name, value)
        program.connect(address or self.socket.addresses[0])
        if kind == "XPUB":  # a PUB that can wait for the bridge's subscription
            program.recv()
        return program

    def counts(self):
        """Stop the bridge, and return its counters above 0, which must add up."""
        self.close()
        counts = self.socket.counts()
        assert 2 * counts["received"] == sum(counts.values()), counts
        return {name: count for name, count in counts.items() if count}

    def begin_stop(self):
        if not self._stopped.done():
            self._stopped.set_result(None)

    def close(self):
        self.begin_stop()
        self._pool.shutdown()
        self._running.result()


@contextlib.contextmanager
def busy(bridge):
    """Block the bridge's loop."""
    is_blocked, is_free = threading.Event(), threading.Event()
    bridge.socket.loop.call_soon_threadsafe(lambda: is_blocked.set() or is_free.wait(PATIENCE_S))
    assert is_blocked.wait(PATIENCE_S)
    try:
        yield
    finally:
        is_free.set()


def ask(program, text):
    program.send_string(text)
    return program.recv_string()
