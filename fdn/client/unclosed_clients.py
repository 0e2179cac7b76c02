"""Closes an `fdn.Client` that the program has not closed: after it was dropped, and when the program exits.

The client's event loop may have ended by then. So these functions take the client off its loop, and poll its sockets.
"""

from __future__ import annotations  # evaluating annotations would slow the start of a script

import atexit
import contextlib
import functools
import os
import threading
import time
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from fdn.client.client_operations import Steps
from fdn.client.client_reference import ClientReference
from fdn.client.client_stops import DRAIN_S
from fdn.client.driver import DROPPED_POLL_S

if TYPE_CHECKING:
    import asyncio

    from fdn.client.client import Client

__all__ = ("EXITS", "LoopEndDrain", "close_at_exit", "close_dropped", "open_clients")

_EXIT_S: Final = 1.0  # how long the program's exit waits for a client's loop that runs on another thread
EXITS: Final = "the program exits"
# The clients that are bound to a loop, for `close_at_exit`.
open_clients: weakref.WeakSet[Client] = weakref.WeakSet()


class LoopEndDrain:
    """Drains a client's handlers before their event loop ends. It is an `ExitingNode` of `loop_end`."""

    name = "client"
    _stop_s_max = 2 * DRAIN_S
    _stopping: asyncio.Task[None] | None = None  # the task that closes the client

    def __init__(self, client: ClientReference[Client]) -> None:
        self._client = client
        self._unregister: Callable[[], object] = bool

    def register(self, loop: asyncio.AbstractEventLoop) -> None:
        """Hook into the loop, before a handler's first task starts. Idempotent."""
        from fdn.runtime.loops import loop_end  # imported late, because it imports asyncio

        if self._unregister is bool:
            self._unregister = functools.partial(loop_end.unregister, self, loop)
            loop_end.stop_with_loop(self, loop)

    def unregister(self) -> None:
        """Undo `register`."""
        self._unregister()
        self._unregister, self._stopping = bool, None

    async def _drain_at_exit(self) -> None:
        await self._stop_at_exit(is_interrupted=False)  # the client stays open for the program's exit handlers

    async def _stop_at_exit(self, *, is_interrupted: bool) -> None:
        try:
            if not is_interrupted and (client := self._client.get()) is not None:
                await client._drain_app()
        finally:
            self.unregister()


def close_dropped(client: Client, loop: asyncio.AbstractEventLoop) -> None:
    """Close a client that the program has dropped. A thread does so, because the loop may end at any moment."""
    checked = threading.Event()

    def leave_if_idle() -> None:
        if client._loop is loop and not client._core.has_work:
            _leave_loop(client)
        checked.set()

    checked.set()
    while client._loop is loop and not loop.is_closed():
        time.sleep(DROPPED_POLL_S)
        if checked.is_set():
            checked.clear()
            with contextlib.suppress(RuntimeError):  # the loop has just closed
                loop.call_soon_threadsafe(leave_if_idle)
            checked.wait(DROPPED_POLL_S)
    with client._without_loop:
        if client._loop is None or client._loop.is_closed():  # otherwise a finalizer has used the client again
            _close_blocking(client, waits=True)


@atexit.register
def close_at_exit() -> None:
    """Close the clients that are still open when the program exits. Ctrl-C ends the wait for their nodes."""
    waits = True
    for client in list(open_clients):
        if client._pid != os.getpid():
            continue
        loop, begun, done = client._loop, threading.Event(), threading.Event()
        try:
            # the loop runs on a daemon thread, and ZeroMQ's sockets are not thread-safe
            if loop is not None and loop.is_running():
                with contextlib.suppress(RuntimeError):  # the loop has just closed
                    loop.call_soon_threadsafe(_close_now, client, waits, begun, done)
                if begun.wait(_EXIT_S):
                    done.wait()
                if begun.is_set() or loop.is_running():
                    continue
            _close_now(client, waits, begun, done)
        except KeyboardInterrupt:
            waits = False


def _close_now(client: Client, waits: bool, begun: threading.Event, done: threading.Event) -> None:
    """Close a client without its event loop, and block meanwhile."""
    begun.set()
    try:
        with client._without_loop:
            _close_blocking(client, waits=waits)
    finally:
        done.set()


def _leave_loop(client: Client) -> None:
    for descriptor in client._sockets.descriptors:
        client._unwatch(descriptor)
    client._loop_end.unregister()
    client._loop = None
    client._checked_on = 0


def _close_blocking(client: Client, *, waits: bool) -> None:
    _leave_loop(client)
    try:
        client._core.receivers.close_all()
        for job in client._jobs.abandon() if client._jobs else ():
            client._core.abandon(job, EXITS, client._clock())
        if waits and not client._in_memory:  # a node in memory has ended with the loop
            _run_blocking(client, client._stops.confirm_goodbye())
    finally:
        client._sockets.push()
        client._core.close()
        client._sockets.push()
        client._sockets.close()
        client._reference.pinned = None


def _run_blocking(client: Client, steps: Steps[None]) -> None:
    """Run an operation by polling the sockets, because the client's event loop has ended."""
    import select

    with contextlib.closing(steps):
        for wait in steps:
            fired: list[None] = []
            wait.signal.add(functools.partial(fired.append, None))
            while True:
                has_more = client._sockets.pump()
                until = min(wait.until, client._core.next_deadline() or wait.until)
                if fired or client._clock() >= wait.until:
                    break
                poll = select.poll()
                for descriptor in client._sockets.descriptors:
                    poll.register(descriptor, select.POLLIN)
                poll.poll(0 if has_more else 1000 * min(max(0.0, until - client._clock()), _EXIT_S) + 1)
