"""The claims of a client that are about to end, for which `close` waits.

A claim is *ending* while its release or withdrawal runs, or while the task that uses it is being cancelled. Without the
wait, `close` would cut the release off, and the claim would block its successor until its lease expires.
"""

import contextlib
import threading
import weakref
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

from fdn.client.client_operations import Steps
from fdn.client.port import ClientPort
from fdn.coordination.locks.claim_ticket import ClaimTicket

if TYPE_CHECKING:
    import asyncio

__all__ = ("EndingClaims",)

_POLL_S: Final = 0.001
_CANCELLATION_S: Final = 1.0  # for the clean-up of a cancelled task, before it begins its release
_QUIET_POLLS: Final = 4  # a cancellation needs some loop iterations to pass through task groups and generators


class EndingClaims:
    """The close hook of one client's claims. Any thread may use it, because each change is one operation of a dict."""

    def __init__(self, port: ClientPort) -> None:
        self._port = port
        self._threads: dict[object, int] = {}  # the thread of each running release or withdrawal
        # the task that waits for each claim, or holds it; only on the asyncio client
        self._users: weakref.WeakKeyDictionary[ClaimTicket, weakref.ref[asyncio.Task[Any]]]
        self._users = weakref.WeakKeyDictionary()

    def note_user(self, ticket: ClaimTicket) -> None:
        """Note that the running task uses a claim."""
        if not self._port.blocks and (task := _current_task()) is not None:
            self._users[ticket] = weakref.ref(task)
            self._register()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Make `close` wait for the block, which ends a claim."""
        self._threads[key := object()] = threading.get_ident()
        self._register()
        try:
            yield
        finally:
            del self._threads[key]

    def _register(self) -> None:
        self._port.client._operations.close_hooks[self] = self._wait

    def _wait(self) -> Steps[None]:
        """Wait until no claim is ending, for at most the client's timeout."""
        port = self._port
        if not port.blocks and _current_task() is None:
            return  # the loop has ended, and no release can go on
        began = port.steady()
        quiet_polls = 0
        while (waited_s := port.steady() - began) < port.timeout_s:
            users = [user() for ticket, user in self._users.items() if not ticket.lease.lease.is_over]
            if self._has_release() or (waited_s < _CANCELLATION_S and any(map(_is_cancelling, users))):
                quiet_polls = 0
            elif not users or (quiet_polls := quiet_polls + 1) > _QUIET_POLLS:
                break
            yield from port.client._operations.sleep(_POLL_S)
        port.client._operations.close_hooks.pop(self, None)  # a release that began meanwhile has registered it again

    def _has_release(self) -> bool:
        # A signal handler may close a blocking client in the midst of a release, which cannot go on until it returns.
        blocked = threading.get_ident() if self._port.blocks else None
        return any(thread != blocked for thread in self._threads.copy().values())


def _is_cancelling(task: "asyncio.Task[Any] | None") -> bool:
    """Return whether a task is being cancelled. The task that closes the client releases nothing until it returns."""
    if task is None or task.done() or task is _current_task():
        return False
    return task.cancelling() > 0


def _current_task() -> "asyncio.Task[Any] | None":
    import asyncio  # imported late: a blocking script needs no asyncio

    with contextlib.suppress(RuntimeError):
        return asyncio.current_task()
    return None
