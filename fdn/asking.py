"""The port, which owns the deadlines, repetitions and long polls of system requests.

Invariants:

- A request is sent again only if its declaration allows that. `fdn.port` describes the declarations.
- `ask` repeats only what a lost connection has left unanswered. So a node's refusal never turns into a hang.
- `watch` and `poll` also outlast a node's errors, because their callers have chosen to wait.
- No repetition connects a closed client again.

A client's keys and locks use the port, so this module loads neither msgspec, asyncio nor logging. It is not public API.
"""

import abc
import functools
import math
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final, Literal, Self, TypeVar

from fdn.errors import Error, Unreachable, is_outage
from fdn.repetition import Clock, repeat
from fdn.values.backoff import Backoff
from fdn.values.durations import Duration, to_seconds

if TYPE_CHECKING:
    from fdn.port import Request
    from fdn.warnings.log import WarningLog

__all__ = ("Port", "Repetition")

A = TypeVar("A")
Repetition = Literal["read", "idempotent", "deduplicated", "never"]
_TRIES_MAX: Final = 4  # of a lost request, so that a request which kills its node spares the other nodes
_LOST_PAUSE_S: Final = 0.05
_WAIT_S: Final = 20.0  # of one long poll
_OUTAGE_S: Final = 60.0  # that a long poll outlasts
_POLL_BACKOFF: Final = Backoff(0.05, 0.25)
_EARLY_S: Final = 0.001  # by which a timer may fire before its time


class Port(Clock):
    """Sends system requests to the own node, or to a client's connected node.

    The blocking faces run a handle's coroutines without an event loop. A handle therefore awaits only its port.

    Attributes:
        blocks: Whether the face is blocking. If it is not, a handle may also use the running event loop.
        reconnects: Whether the face goes on with another node after it has lost one.
    """

    blocks = True
    reconnects = False

    def __init__(self, warnings: "WarningLog | None" = None) -> None:
        if warnings is not None:
            self.warnings = warnings
        self._kept: dict[object, Any] = {}

    @functools.cached_property
    def warnings(self) -> "WarningLog":
        """The warnings of the node or client."""
        from fdn.warnings.log import WarningLog

        return WarningLog()

    def kept(self, key: object, make: Callable[[Self], A]) -> A:
        """Return the handle that `make` returned for this key, and make it at the first use."""
        handle: A = self._kept[key] if key in self._kept else self._kept.setdefault(key, make(self))
        return handle

    async def ask(self, request: "Request[A]", timeout: Duration | None = None) -> A:
        """Send a request, and return its answer. A `timeout` of None uses the face's default."""
        timeout_s = to_seconds("timeout", timeout)
        return request.read_answer(
            await self.ask_plain(request.NAME, request.to_payload(), request.REPETITION, timeout_s)
        )

    async def ask_plain(self, name: str, payload: Any, repetition: Repetition, timeout_s: float | None = None) -> Any:
        """Send a request that has no class, or belongs to another part.

        A request that is lost with a client's node goes to the next node, unless `repetition` is "never".
        All attempts share the time limit. An error that a node reports is an answer, and is raised at once.
        """
        if repetition == "never" or not self.reconnects:
            return await self.send(name, payload, timeout_s)
        self.declare_repeated(name)
        limit_s = timeout_s or self.timeout_s
        ends_at = self.steady() + limit_s

        def shorten(error: Error) -> None:
            nonlocal timeout_s
            timeout_s = max(_LOST_PAUSE_S, ends_at - self.steady() - _LOST_PAUSE_S)

        return await repeat(
            lambda: self.send(name, payload, timeout_s),
            _LOST_PAUSE_S,
            when=_is_lost,
            limit_s=limit_s,
            tries_max=_TRIES_MAX,
            on_retry=shorten,
            is_read=repetition == "read",
            clock=self,
        )

    async def ask_once(self, request: "Request[A]", timeout_s: float | None) -> A:
        """Send one copy of a request. It is the attempt of a handle that gives `repeat` rules of its own."""
        return request.read_answer(await self.send(request.NAME, request.to_payload(), timeout_s))

    async def watch(
        self, make: Callable[[float], "Request[A]"], until: Callable[[A], object] = bool, *, timeout_s: float = math.inf
    ) -> A:
        """Run `poll` with the repeatable requests that `make` returns for each wait. Outlast an outage of a minute."""

        def attempt(wait_s: float) -> Awaitable[A]:
            return self.ask(make(wait_s), wait_s + self.timeout_s)

        return await self.poll(attempt, until, timeout_s=timeout_s, outage_s=_OUTAGE_S, when=is_outage)

    async def poll(
        self,
        attempt: Callable[[float], Awaitable[A]],
        until: Callable[[A], object] = bool,
        *,
        timeout_s: float = math.inf,
        wait_s: float = _WAIT_S,
        outage_s: float = math.inf,
        when: Callable[[Error], object] | None = None,
    ) -> A:
        """Make long polls until an answer satisfies `until`, or `timeout_s` has passed. Return the last answer.

        Args:
            attempt: A read that waits at its receiver for at most the given seconds.
            until: Gets each answer. It may advance a cursor that `attempt` reads.
            timeout_s: Even 0 gets one answer.
            wait_s: The longest wait of one poll.
            outage_s: How long the polls may keep failing, from the first failure. Then the last error is raised.
            when: Returns whether an error deserves another poll. The default is `may_recover`.
        """
        ends_at = gives_up_at = self.steady() + timeout_s

        def poll_once() -> Awaitable[A]:
            return attempt(max(0.0, min(wait_s, ends_at - self.steady())))

        def goes_on(error: Error) -> object:
            nonlocal gives_up_at
            gives_up_at = min(gives_up_at, self.steady() + outage_s)
            return (when or self.may_recover)(error) and self.steady() < gives_up_at

        while True:
            answer = await repeat(poll_once, _POLL_BACKOFF, when=goes_on, is_read=True, clock=self)
            if until(answer) or self.steady() >= ends_at - _EARLY_S:
                return answer
            if self.is_closed():
                raise Error("this client was closed during a watch", hint="end the watch before closing the client")
            gives_up_at = ends_at

    def may_recover(self, error: Error) -> bool:
        """Return whether an error is an outage, and the face has not lost its only node. Endless waits use it."""
        return is_outage(error)

    @abc.abstractmethod
    async def send(self, name: str, payload: Any, timeout_s: float | None = None) -> Any:
        """Send one copy of a request. A handle uses `ask` or `ask_plain`."""

    async def call(self, target: str, payload: Any, returns: Any, timeout_s: float | None = None) -> Any:
        """Call a service, as the face's `call` does. Only the ports of the four faces can."""
        raise NotImplementedError

    def declare_repeated(self, name: str) -> None:  # only a client's port needs it
        """Declare that the handle repeats lost requests of this name or service, so that a client may abandon them."""

    @abc.abstractmethod
    def wall(self) -> float:
        """Return the seconds since 1970: the cluster's time on a node, and the machine's on a client."""

    def steady(self) -> float:
        """Return monotonic seconds. Measure each wait with them, because the wall clock may step."""
        return time.monotonic()

    async def cluster_time(self) -> float:
        """Return the cluster's seconds since 1970. A client asks its node."""
        info = await self.ask_plain("fdn.node.info", None, "read")
        return float(info.get("cluster_time") or info.get("time") or self.wall())

    @property
    @abc.abstractmethod
    def timeout_s(self) -> float:
        """The face's default time limit."""

    def node_timeout_s(self, timeout_s: float | None = None) -> float:
        """Return the time that a node may spend on a request, so that its error arrives within `timeout_s`."""
        return self.timeout_s if timeout_s is None else timeout_s


def _is_lost(error: Error) -> bool:
    """Return whether a client's connection has ended under a request."""
    return isinstance(error, Unreachable) and not error.node and not error.retryable
