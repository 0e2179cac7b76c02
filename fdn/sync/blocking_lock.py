"""The lock of `fdn.sync.Client`: the blocking form of `fdn.client.client_lock.ClientClaim`."""

import sys
import threading
from collections.abc import Iterator
from types import TracebackType
from typing import TYPE_CHECKING, Any, cast

from fdn.client.client_lock import Acquisition, BaseClaim
from fdn.coordination.locks.lease import LeaseState
from fdn.coordination.locks.with_blocks import block_place
from fdn.scopes.interruptions import start_daemon
from fdn.sync.blocking import at_once
from fdn.values.durations import Duration

if TYPE_CHECKING:
    from fdn.coordination.requests.messages import LineShown

__all__ = ("ClientClaim",)

_reserving = threading.RLock()  # a signal handler or finalizer may take a lock too


class ClientClaim(BaseClaim):
    """A lock of `fdn.sync.Client`: `with client.lock("nightly-job") as lock`.

    A thread renews the lease. `fdn.Lock` describes the guarantees. This object is both the lock and its hold.
    Threads may share it: each sees and releases its own hold, and a thread without one uses the latest hold.
    After its own release or failed attempt, a thread holds nothing, and `release` returns False.
    """

    def __enter__(self) -> "ClientClaim":
        return cast("ClientClaim", at_once(self._enter(block_place(threading.get_ident()))))

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        at_once(self._exit(block_place(threading.get_ident()), error))

    def acquire(self, timeout: Duration | None = None) -> "ClientClaim":
        """Wait for the lock, and return the hold. A claim with `waits=False` returns False instead of waiting.

        Raises:
            DeadlineExceeded: The lock did not become free within `timeout`. The request is withdrawn.
            Conflict: Other users give this name different parameters.
            NoQuorum: No majority of the voters is reachable.
        """
        return cast("ClientClaim", at_once(self._acquire(timeout)))

    def try_acquire(self) -> "ClientClaim | None":
        """Take the lock without waiting, or return None. Use the result in `with`, or release it."""
        return cast("ClientClaim | None", at_once(self._try_acquire()))

    def end(self, hold: "ClientClaim", error: BaseException | None = None) -> None:
        """Release `hold` as the end of a `with` block does. Pass the block's exception as `error`."""
        at_once(self._end(hold._acquisition, error))

    def look(self) -> "LineShown | None":
        """Return the holders and waiters, or None if the lock is unused."""
        return cast("LineShown | None", at_once(self._inspect()))

    def states(self) -> Iterator[LeaseState]:
        """Yield the current state and each change, up to `expired`."""
        acquisition = self._acquisition
        reported: LeaseState | None = None
        while reported is not LeaseState.EXPIRED:
            reported = cast("LeaseState", acquisition.port.client._run_steps(acquisition.next_state_steps(reported)))
            yield reported

    def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Return True as soon as the lock is lost or released, or False after `timeout`."""
        return bool(self._acquisition.port.client._run_steps(self._acquisition.wait_lost_steps(timeout)))

    def release(self, *, done: bool = True) -> bool:
        """Release the lock. Return False if it was already lost. `done=False` returns an item to its queue.

        Raises:
            Error: The cluster did not answer. The lock becomes free when its lease expires.
        """
        return bool(at_once(self._acquisition.release(done, self._timeout)))

    def close(self) -> None:
        """Release the lock if it is held. An unreleased item returns to its queue."""
        client: Any = self._acquisition.port.client
        if not self._acquisition.in_use or sys.is_finalizing():
            return
        if client._wait_obstacle():
            start_daemon("fdn-client", self.close)
        else:
            self.release(done=False)

    def _reserve(self) -> Acquisition:
        with _reserving:
            return super()._reserve()
