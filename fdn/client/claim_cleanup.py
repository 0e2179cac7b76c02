"""Background cleanup of the claims that a client has abandoned, until the cluster confirms their end.

A claim is abandoned when its wait is cancelled or times out, or when its release fails. It may then still be in its
wait queue.

Invariants:

- A cleanup is retried until it gets a reply. Waiting for the TTL cannot replace the reply, because a new leader
  restarts each lease.
- A new claim enters a wait queue only after the client's abandoned claims have left it. So an acquisition that the
  program retries never counts twice.
- Only a claim that has tried to enter needs a cleanup. So an outage adds no more cleanups than there were claims when
  it began.
"""

import contextlib
import contextvars
import functools
from collections.abc import AsyncGenerator, Callable
from typing import Final

from fdn.client.client_operations import Steps
from fdn.client.port import ClientPort
from fdn.client.signals import Signal
from fdn.coordination.locks.claim_ticket import ClaimSpec
from fdn.errors import DeadlineExceeded, Error
from fdn.system_requests.retry import with_retries
from fdn.values.backoff import Backoff

__all__ = ("ClaimCleanup",)

_BACKOFF: Final = Backoff(0.05, 0.25)
_CLOSE_TIMEOUT_S: Final = 1.0  # the timeout of the last attempt, which `close` makes
_CleanupsByQueue = dict[tuple[str, str], dict["ClaimCleanup", None]]


class ClaimCleanup:
    """The cleanup of one abandoned claim. Its steps run under a blocking client's lock.

    Args:
        end_claim: Ends the claim within the given seconds, or raises the outage's error. It must be idempotent.
    """

    def __init__(self, port: ClientPort, wanted: ClaimSpec, end_claim: Callable[[float], Steps[None]]) -> None:
        self._port = port
        self._operations = port.client._operations
        self._queue_key = (wanted.kind, wanted.name)
        self._cleanups = _cleanups_of(port)
        self._end_claim = end_claim
        self._ended = Signal()
        self._is_over = False
        self._is_running = False  # whether a task or thread is making attempts
        self._is_loop_ending = False  # whether `asyncio.run` waits for that task

    @staticmethod
    async def wait_for_pending(port: ClientPort, wanted: ClaimSpec, limit_s: float) -> float:
        """Wait for the client's pending cleanups in the wait queue of `wanted`. Return the rest of `limit_s`.

        Raises:
            DeadlineExceeded: A cleanup has not finished within `limit_s`.
        """
        ends_at = port.steady() + limit_s
        cleanups = list(_cleanups_of(port).get((wanted.kind, wanted.name), ()))
        for cleanup in cleanups:
            cleanup.retry_in_background()  # restarts the retries, in case a `close` of the client has stopped them
        for cleanup in reversed(cleanups):
            if not cleanup._is_over and not await port.client._await_steps(cleanup._wait_until_over(ends_at)):
                raise DeadlineExceeded(
                    f"{wanted} was not acquired in time: the cluster has not confirmed the end of an earlier wait",
                    hint="try again, or pass a longer timeout=",
                )
        return ends_at - port.steady() if cleanups else limit_s

    def register(self) -> None:
        """Register the cleanup, so that new claims on its wait queue wait for it, and `close` makes an attempt."""
        if self._port.blocks:
            self._port.client._run_now(self._add)
        else:  # the asyncio client needs no lock
            self._add()

    async def clean_up(self, timeout_s: float) -> None:
        """Make the first attempt. After a failure or an interruption, retry in the background."""
        self._is_running = True
        self.register()
        try:
            with contextlib.suppress(Error):
                await self._port.client._await_steps(self.attempt(timeout_s))
        finally:
            self._is_running = False
            self.retry_in_background()

    def retry_in_background(self) -> None:
        """Retry in the background, until an attempt succeeds or the client is closed."""
        if not (self._is_over or self._is_running or self._port.is_closed()):
            self._is_running = True
            # in an empty context, because the retries outlive their caller's deadline and trace
            contextvars.Context().run(self._port.spawn, self._retry_loop)

    def attempt(self, timeout_s: float) -> Steps[None]:
        """End the claim, unregister the cleanup, and wake the new claims that wait for it."""
        if self._is_over:
            return
        yield from self._end_claim(timeout_s)
        self._is_over = True
        self._operations.close_hooks.pop(self, None)
        others = self._cleanups.get(self._queue_key, {})
        others.pop(self, None)
        if not others:
            self._cleanups.pop(self._queue_key, None)
        self._ended.fire()

    def _add(self) -> None:
        if not self._is_over:
            self._cleanups.setdefault(self._queue_key, {})[self] = None
            self._operations.close_hooks[self] = functools.partial(self.attempt, _CLOSE_TIMEOUT_S)

    async def _retry_loop(self) -> None:
        port = self._port

        def goes_on(error: Error) -> bool:
            return port.may_recover(error) and not port.is_closed()

        loop_end = self._wait_at_loop_end()
        try:
            if not port.blocks:
                await anext(loop_end)
            with contextlib.suppress(Error):
                if not port.is_closed():
                    await with_retries(
                        lambda: port.client._await_steps(self.attempt(port.timeout_s)),
                        _BACKOFF,
                        when=goes_on,
                        clock=port,
                    )
        finally:
            self._is_running = False
            if not port.blocks and not self._is_loop_ending:
                await loop_end.aclose()

    async def _wait_at_loop_end(self) -> AsyncGenerator[None]:
        """Give the running task time to finish when `asyncio.run` ends, and then cancel it.

        `asyncio.run` cancels all tasks once, and a cancelled release starts its cleanup only afterwards. Last of all,
        it closes the open generators, such as this one.
        """
        import asyncio

        task = asyncio.current_task()
        assert task is not None
        try:
            yield
        finally:
            if self._is_running and not task.done():
                self._is_loop_ending = True
                await asyncio.wait([task], timeout=_CLOSE_TIMEOUT_S)
                task.cancel()
                await asyncio.wait([task])

    def _wait_until_over(self, ends_at: float) -> Steps[bool]:
        if not self._is_over:
            yield from self._operations.sleep(ends_at - self._port.steady(), self._ended)
        self._operations.check_open()
        return self._is_over


def _cleanups_of(port: ClientPort) -> _CleanupsByQueue:
    """Return the client's pending cleanups, by the kind and name of their wait queue."""
    return port.cached_handle(ClaimCleanup, lambda _: {})
