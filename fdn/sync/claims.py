"""Locks for blocking clients."""

import threading
from types import TracebackType
from typing import TYPE_CHECKING, Any

from fdn.client.claims import ClaimSteps
from fdn.coordination.lease import LeaseState
from fdn.durations import Duration, to_seconds
from fdn.errors import Error

if TYPE_CHECKING:
    from fdn.sync.client import Client

__all__ = ("ClientClaim",)


class ClientClaim:
    """A lock, or whatever else can be held, of a blocking client: `with client.lock("nightly-job") as lock`.

    A thread of its own renews it. See `fdn.coordination.lock.Lock` for what is guaranteed and what is not: it is a
    lease and a token, not mutual exclusion.
    """

    def __init__(self, client: "Client", steps: ClaimSteps, timeout: Duration | None) -> None:
        self._client = client
        self._steps = steps
        self._timeout = to_seconds("timeout", timeout)
        self._keeper: threading.Thread | None = None

    @property
    def token(self) -> int:
        """Larger than that of every earlier holder whom this one excludes: for what the lock protects to look at."""
        return self._steps.token

    @property
    def value(self) -> Any:
        """What came with it: of a queue the item."""
        return self._steps.value

    @property
    def attempt(self) -> int:
        """Of a queue, how often the item was handed out, this time included."""
        return self._steps.attempt

    @property
    def state(self) -> LeaseState:
        """`safe`; `jeopardy` when the cluster has not answered for a while; `expired`: it is lost, or was released."""
        return self._steps.state

    def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Return True as soon as it is lost, or False after so many seconds."""
        return self._client._do(self._steps.wait_lost(to_seconds("timeout", timeout)))

    def acquire(self, timeout: Duration | None = None) -> bool:
        """Wait for one's turn; False if it was not to wait, and would have had to.

        Raises:
            DeadlineExceeded: It did not come in time. Nothing is left behind.
            Conflict: Others use it in another way.
            NoQuorum: No majority can be reached.
        """
        limit = self._timeout if timeout is None else to_seconds("timeout", timeout)
        self._client._do(self._steps.open(limit))
        self._keeper = threading.Thread(target=self._keep, name="fdn-lock", daemon=True)
        self._keeper.start()
        try:
            got = self._client._do(self._steps.enter(limit))
        except BaseException:
            self._give_up()
            raise
        if not got:
            self._give_up()
        return got

    def release(self, *, done: bool = True) -> bool:
        """Give it back; False if it was lost before. `done=False` puts the item of a queue back.

        Raises:
            Error: The cluster did not answer. It is free when its time is over.
        """
        return self._client._do(self._steps.leave(done, self._timeout))

    def __enter__(self) -> "ClientClaim":
        self.acquire()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._client._do(self._steps.end(error, self._timeout))

    def _keep(self) -> None:
        try:
            self._client._do(self._steps.keep())
        except Error:
            pass  # the client was closed

    def _give_up(self) -> None:
        try:
            self.release(done=False)
        except Error:
            pass  # its session ends by itself
