"""The soak's load generator: one client's checked operations, in real or virtual time.

Operations start on a schedule, whether or not earlier ones have ended (an open loop), so a stall cannot hide in the
figures. An operation counts as available if its first attempt succeeds: one method call with a time limit, without
retries around it. A failed write is then retried under the same id, so that every write has a known outcome.

The ledger records *promises*, which the cluster has acknowledged, and *effects*, which were observed. A promise without
an effect counts as lost, and a name with two values as doubled. So an operation reports a violation by writing a
promise that nothing fulfils, or an effect with another value.
"""

import asyncio
import collections
import contextlib
import itertools
import math
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Any, Final, TypeVar

from fdn.client.client import Client
from fdn.errors import Cancelled, Denied, Error, NotFound, RemoteError
from fdn.scopes.background import done_within
from fdn.soak.availability import SoakFigures
from fdn.soak.promise_ledger import ANY, UNFINISHED, PromiseLedger

__all__ = ("RATES", "TIMEOUT_S", "SoakTraffic")

# The operations a second of each kind, before `SoakTraffic.scale`.
RATES: Final = {"call": 12.0, "event": 4.0, "key": 2.0, "lock": 0.5, "barrier": 0.5, "task": 2.0, "workflow": 1.0}
TIMEOUT_S: Final = 15.0
_REREAD_S: Final = 15.0  # the delay between a write and its check, so that a failover can fall between them
_LEASE_S: Final = 10.0  # below the time limit, so that a wait outlasts an abandoned claim
# The time for which a lock is held, and by which a barrier's second party is late.
_HOLD_S: Final = 0.05
_BACKOFF_S: Final = 0.5
_T = TypeVar("_T")


class SoakTraffic:
    """Sends each kind of operation at its rate. The method `_KIND` performs and checks one operation.

    Args:
        client: A client with the time limit `TIMEOUT_S`.
        prefix: The prefix of every name.
        ledger: The record of promises and effects.
        rates: The operations a second, by kind.
        window: The limit on unanswered requests. At the limit, a due operation is not sent, and counts as failed.

    Attributes:
        scale: A factor for the rates, which the owner may change.
        figures: The counts so far.
        last_error: The newest error of any attempt.
    """

    def __init__(
        self, client: Client, prefix: str, ledger: PromiseLedger, rates: Mapping[str, float], window: float = math.inf
    ) -> None:
        self.scale = 1.0
        self.figures = SoakFigures()
        self.last_error: Error | None = None
        self._client = client
        self._prefix = prefix
        self._ledger = ledger
        self._rates = rates
        self._window = window
        self._unanswered = 0
        # The names that `_exclusive_name` may lend again, by kind.
        self._free_names = collections.defaultdict[str, list[str]](list)
        self._serials = itertools.count()
        self._tokens = collections.Counter[str]()  # the newest fencing token of each lock
        self._reread_s = 0.0  # a probe checks at once
        self._stop = asyncio.Event()

    async def run(self, stop: asyncio.Event) -> None:
        """Send until `stop` is set, and wait for the operations in flight. Cancellation leaves them unfinished."""
        self._stop = stop
        self._reread_s = _REREAD_S
        async with asyncio.TaskGroup() as group:
            pacers = [group.create_task(self._pace(group, kind)) for kind in self._rates]
            await stop.wait()
            for pacer in pacers:
                pacer.cancel()

    async def probe(self, kind: str) -> None:
        """Perform one operation before the run. The figures omit it, because a first use costs more."""
        self.last_error = None
        await getattr(self, f"_{kind}")(0)
        self.figures = SoakFigures()

    # -- the schedule

    async def _pace(self, group: asyncio.TaskGroup, kind: str) -> None:
        due_at = _now()
        for number in itertools.count(1):
            if self._unanswered < self._window:
                group.create_task(self._operate(kind, number))
            else:
                self._skip(kind)
            # A suspended process must not send its whole backlog at once.
            due_at = max(due_at, _now() - 1) + 1 / (self._rates[kind] * self.scale)
            await asyncio.sleep(due_at - _now())

    def _skip(self, kind: str) -> None:
        self.figures.tried[kind] += 1
        self.figures.failed[kind, "NotSent"] += 1

    async def _operate(self, kind: str, number: int) -> None:
        try:
            await getattr(self, f"_{kind}")(number)
        except Error as error:
            self._ledger.promise(f"{kind}/{number}", UNFINISHED + type(error).__name__)
        except asyncio.CancelledError:
            self._ledger.promise(f"{kind}/{number}", UNFINISHED + "no-answer")
            raise

    # -- the operations

    async def _call(self, number: int) -> None:
        if await self._measured("call", lambda: self._client.call(f"{self._prefix}-call", number, retry=3)) != number:
            # The reply was wrong. No effect fulfils this promise, so the call counts as lost.
            self._ledger.promise(f"call/{number}", "its-own-reply")

    async def _event(self, number: int) -> None:
        await self._measured("event", lambda: self._client.publish(f"{self._prefix}.event", number, id=str(number)))
        # The event's handler writes the effect. Any single value fulfils `ANY`.
        self._ledger.promise(f"event/{number}", ANY)

    async def _key(self, number: int) -> None:
        value = str(number).encode()
        with self._exclusive_name("key") as key:
            await self._measured("key", lambda: self._client.kv.put(key, value))
            await self._await_reread()
            entry = await self._retry(lambda: self._client.kv.get(key))
        self._ledger.promise(f"key/{number}", number)
        if entry is not None and entry.value == value:
            self._ledger.effect(f"key/{number}", number)

    async def _lock(self, number: int) -> None:
        """Let two tasks contend for a lock, and check mutual exclusion and rising fencing tokens.

        The local clock, not the cluster, decides whether a lease may have expired.
        """
        leases_end_at: list[float] = []

        async def hold(name: str) -> None:
            # Taken before the request, so that the real lease cannot end earlier.
            ends_at = _now() + _LEASE_S
            newest_token = self._tokens[name]
            async with self._client.lock(name, ttl=_LEASE_S) as held:
                if any(_now() < min(ends_at, other) for other in leases_end_at):
                    self._ledger.effect(f"lock/{number}", "two-holders")
                if held.token <= newest_token:
                    self._ledger.effect(f"lock/{number}", "reused-token")
                self._tokens[name] = max(self._tokens[name], held.token)
                leases_end_at.append(ends_at)
                await asyncio.sleep(_HOLD_S)
                leases_end_at.remove(ends_at)

        with self._exclusive_name("lock") as name:
            await self._measured("lock", lambda: _both(hold(name), hold(name)))
        self._ledger.promise(f"lock/{number}", "one-holder")
        self._ledger.effect(f"lock/{number}", "one-holder")

    async def _barrier(self, number: int) -> None:
        """Let two parties arrive at a barrier. Check that neither passes alone, and that both get the same round."""
        arrivals = collections.Counter[str]()

        async def arrive(name: str, delay_s: float) -> int:
            await asyncio.sleep(delay_s)
            arrivals[name] += 1
            passed_round = await self._client.barrier(name, 2, ttl=_LEASE_S).wait()
            if arrivals[name] < 2:
                self._ledger.effect(f"barrier/{number}", "passed-alone")
            return passed_round

        async def meet() -> list[int]:
            with self._exclusive_name("barrier") as name:
                return await _both(arrive(name, 0), arrive(name, _HOLD_S))

        early_round, late_round = await self._measured("barrier", meet)
        self._ledger.promise(f"barrier/{number}", early_round)
        self._ledger.effect(f"barrier/{number}", late_round)

    async def _task(self, number: int) -> None:
        """Submit a task, and check that a later read returns the same result."""
        run = await self._submit("task", number)
        with self._recording_loss(f"task/{number}"):
            result = await self._result(run)
            await self._await_reread()
            self._ledger.effect(f"task/{number}", await self._result(run))
            self._ledger.promise(f"task/{number}", result)

    async def _workflow(self, number: int) -> None:
        """Run a workflow, and check that each step received the previous step's reported result."""
        run = await self._submit("workflow", number)
        with self._recording_loss(f"workflow/{number}/result"):
            first, second = await self._result(run)
            self._ledger.promise(f"workflow/{number}/first", first)
            self._ledger.promise(f"workflow/{number}/second", second)

    async def _submit(self, kind: str, number: int) -> Any:
        name = f"{self._prefix}-{kind}"
        return await self._measured(kind, lambda: self._client.submit(name, number, id=f"{name}-{number}"))

    async def _result(self, run: Any) -> Any:
        return await self._retry(run.result, NotFound, Cancelled, RemoteError)

    @contextlib.contextmanager
    def _recording_loss(self, name: str) -> Iterator[None]:
        """Record a loss if an acknowledged task is unknown, or has ended without its result."""
        try:
            yield
        except (NotFound, Cancelled, RemoteError) as error:
            self._ledger.promise(name, f"a-result-and-not-{type(error).__name__}")

    @contextlib.contextmanager
    def _exclusive_name(self, kind: str) -> Iterator[str]:
        """Lend a name that no other operation uses.

        After an error the name is never reused, because a request for it may still be in flight.
        """
        free = self._free_names[kind]
        name = free.pop() if free else f"{self._prefix}/{kind}/{next(self._serials)}"
        yield name
        free.append(name)

    async def _await_reread(self) -> None:
        # The end of the run cuts the delay short.
        await done_within(self._reread_s, self._stop.wait())

    # -- attempts

    async def _measured(self, kind: str, attempt: Callable[[], Awaitable[_T]]) -> _T:
        """Run an operation's first attempt, and count it in the figures. After a failure, retry until it succeeds."""
        began_at = _now()
        has_failed = False
        self.figures.tried[kind] += 1
        try:
            with self._in_flight():
                return await attempt()
        except Error as error:
            has_failed = True
            self.last_error = error
            self.figures.failed[kind, type(error).__name__] += 1
            self._ledger.append("failures", f"{kind} after {_now() - began_at:.1f} s: {error!a}")
            return await self._retry(attempt)
        except asyncio.CancelledError:
            has_failed = True
            self.figures.failed[kind, "NoAnswer"] += 1
            raise
        finally:
            self.figures.record_end(kind, began_at, _now(), has_failed=has_failed)

    async def _retry(self, attempt: Callable[[], Awaitable[_T]], *final: type[Error]) -> _T:
        """Retry `attempt` until it succeeds, raises `Denied` or one of `final`, or the run is cancelled.

        The loop is written out, because the soak must not rely on the retry logic that it tests.
        """
        with self._in_flight():
            while True:
                try:
                    return await attempt()
                except Error as error:
                    if isinstance(error, (Denied, *final)):
                        raise
                    self.last_error = error
                await asyncio.sleep(_BACKOFF_S)

    @contextlib.contextmanager
    def _in_flight(self) -> Iterator[None]:
        """Count a request as unanswered during the block."""
        self._unanswered += 1
        try:
            yield
        finally:
            self._unanswered -= 1


def _now() -> float:
    return asyncio.get_running_loop().time()


async def _both(one: Awaitable[_T], other: Awaitable[_T]) -> list[_T]:
    """Await both to their end, even if one fails, so that a retry never overlaps its first attempt."""
    results = []
    for result in await asyncio.gather(one, other, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
        results.append(result)
    return results
