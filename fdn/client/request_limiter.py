"""A FIFO concurrency limit for a client's requests to consensus.

A node refuses a caller's requests beyond a limit, whether they begin work or would finish it. An unlimited burst would
thus use up the sessions, and finish little. So the burst waits in the client. These requests run no user code, so a
fixed number of them is enough to keep consensus busy.
"""

import collections
from collections.abc import Callable

from fdn.client.client_operations import ClientOperations, Steps
from fdn.client.signals import Signal
from fdn.runner.call_admission import admission_refusal

__all__ = ("ConsensusRequestLimiter",)


class ConsensusRequestLimiter:
    """A FIFO semaphore that admits at most `open_max` requests at once.

    On a blocking client, use it only inside `Steps`, which run under the client's lock.
    """

    def __init__(self, operations: ClientOperations, clock: Callable[[], float], open_max: int) -> None:
        self._operations = operations
        self._clock = clock
        self._free = open_max
        self._waiting: collections.OrderedDict[Signal, None] = collections.OrderedDict()

    def acquire(self, request: str, timeout_s: float) -> Steps[float]:
        """Wait for a slot, and return the request's remaining timeout. The caller must call `release` afterwards.

        The request keeps at least half of `timeout_s`. With almost no time left, it would only get an unknown outcome.

        Raises:
            DeadlineExceeded: No slot was free within `timeout_s`.
        """
        if self._free:
            self._free -= 1
            return timeout_s
        ends_at = self._clock() + timeout_s
        self._waiting[waiter := Signal()] = None
        try:
            while waiter in self._waiting:
                if (left_s := ends_at - self._clock()) <= 0:
                    raise admission_refusal(request)
                yield from self._operations.sleep(left_s, waiter)
                self._operations.check_open()
        except BaseException:
            if waiter in self._waiting:
                del self._waiting[waiter]
            else:
                self.release()
            raise
        return max(ends_at - self._clock(), timeout_s / 2)

    def release(self) -> None:
        """Free a slot, or pass it to the first waiter."""
        if self._waiting:
            self._waiting.popitem(last=False)[0].fire()
        else:
            self._free += 1
