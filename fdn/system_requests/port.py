"""`Port`: sends the system requests of handles, and owns their timeouts, retries and long polls.

A system request, such as `fdn.kv.get`, goes to one of fdn's own parts instead of a user's service. A handle is an
object that users hold, such as `node.kv`. Each API variant (`Node`, `Client` and their blocking forms) provides a port,
so a handle is written once for all four.

Invariants:

- A request is retried only if its declaration allows that. `fdn.system_requests.typed` describes the declarations.
- `Port.send_request` retries only after a lost connection. A node's refusal therefore never turns into a hang.
- `watch` and `poll` also retry after a node's errors, because their callers have chosen to wait.
- A retry never reconnects a client that the user has closed.

A client's key-value store and locks use the port. To keep the client's start fast, this module imports neither msgspec,
asyncio nor logging. It is not public API.
"""

import abc
import math
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final, Literal, Self, TypeVar

from fdn.errors import Error, Unreachable, is_outage
from fdn.system_requests.retry import RetryClock, with_retries
from fdn.values.backoff import Backoff
from fdn.values.durations import Duration, to_seconds
from fdn.values.monotonic_clock import monotonic

if TYPE_CHECKING:
    from fdn.system_requests.typed import Request

__all__ = ("Port", "RetrySafety")

A = TypeVar("A")
RetrySafety = Literal["read", "idempotent", "deduplicated", "never"]
_ATTEMPTS_MAX: Final = 4  # attempts of a lost request; a request that crashes its node must not crash all nodes
_RECONNECT_BACKOFF_S: Final = 0.05
_POLL_WAIT_S: Final = 20.0  # the longest wait of one long poll
_OUTAGE_S: Final = 60.0  # how long `watch` keeps retrying during an outage
_POLL_BACKOFF: Final = Backoff(0.05, 0.25)
_TIMER_SLACK_S: Final = 0.001  # a timer may fire this much too early


class Port(RetryClock):
    """Sends system requests to the local node, or to the node that a client is connected to.

    The blocking API variants run a handle's coroutines without an event loop. A handle must therefore await only its
    port.

    Attributes:
        blocks: Whether the API variant is blocking. If it is not, a handle may also use the running event loop.
        reconnects: Whether the API variant fails over to another node after it has lost its node.
        is_local: Whether the requests go to this process's own node, which has the same version of fdn.
    """

    blocks = True
    reconnects = False
    is_local = False

    def __init__(self) -> None:
        self._handles: dict[object, Any] = {}

    def cached_handle(self, key: object, make: Callable[[Self], A]) -> A:
        """Return the cached handle for `key`. The first use creates it with `make`."""
        handle: A = self._handles[key] if key in self._handles else self._handles.setdefault(key, make(self))
        return handle

    async def may_note(self, timeout: Duration | None = None) -> bool:
        """Return whether every node reads the type notes of values. A client first connects, within `timeout`."""
        return False

    async def own_headers(self, headers: dict[str, str]) -> dict[str, str]:
        """Return the running code's `headers` for stored work, less those that another cluster has sent."""
        return headers

    async def send_request(self, request: "Request[A]", timeout: Duration | None = None) -> A:
        """Send a typed request, and return its reply. A `timeout` of None uses the API variant's default."""
        timeout_s = to_seconds("timeout", timeout)
        return request.read_reply(
            await self.send_untyped(request.NAME, request.to_payload(), request.RETRY_SAFETY, timeout_s)
        )

    async def send_untyped(
        self, name: str, payload: Any, retry_safety: RetrySafety, timeout_s: float | None = None
    ) -> Any:
        """Send a request by name and payload. Use it if the request has no class, or belongs to another part.

        If a client loses its node during the request, the next node gets the request, unless `retry_safety` is "never".
        All attempts share the timeout. An error that a node reports counts as a reply, and is raised at once.
        """
        if retry_safety == "never" or not self.reconnects:
            return await self.send(name, payload, timeout_s)
        self.declare_retried(name)
        limit_s = timeout_s or self.timeout_s
        ends_at = self.steady() + limit_s

        def shorten_timeout(error: Error) -> None:
            nonlocal timeout_s
            # The next attempt gets the time that is left after the backoff. The lambda below reads this variable.
            timeout_s = max(_RECONNECT_BACKOFF_S, ends_at - self.steady() - _RECONNECT_BACKOFF_S)

        return await with_retries(
            lambda: self.send(name, payload, timeout_s),
            _RECONNECT_BACKOFF_S,
            when=_is_lost,
            limit_s=limit_s,
            tries_max=_ATTEMPTS_MAX,
            on_retry=shorten_timeout,
            is_read=retry_safety == "read",
            clock=self,
        )

    async def send_once(self, request: "Request[A]", timeout_s: float | None) -> A:
        """Send a typed request without retries. A handle uses it as the attempt in its own call of `with_retries`."""
        return request.read_reply(await self.send(request.NAME, request.to_payload(), timeout_s))

    async def watch(
        self, make: Callable[[float], "Request[A]"], until: Callable[[A], object] = bool, *, timeout_s: float = math.inf
    ) -> A:
        """Long-poll with the requests that `make` builds, and keep retrying during an outage of up to a minute.

        `make` gets the seconds that the receiver may wait, and must return a request that is safe to retry. `poll`
        describes the other arguments.
        """

        def attempt(wait_s: float) -> Awaitable[A]:
            return self.send_request(make(wait_s), wait_s + self.timeout_s)

        return await self.poll(attempt, until, timeout_s=timeout_s, outage_s=_OUTAGE_S, when=is_outage)

    async def poll(
        self,
        attempt: Callable[[float], Awaitable[A]],
        until: Callable[[A], object] = bool,
        *,
        timeout_s: float = math.inf,
        wait_s: float = _POLL_WAIT_S,
        outage_s: float = math.inf,
        when: Callable[[Error], object] | None = None,
    ) -> A:
        """Long-poll until a reply satisfies `until`, or `timeout_s` has passed. Return the last reply.

        Args:
            attempt: Sends one read, which waits at its receiver for at most the given seconds.
            until: Called with each reply. It may advance a cursor that `attempt` reads.
            timeout_s: The time limit for all polls. With 0, one poll is still made.
            wait_s: The longest wait of one poll.
            outage_s: How long the polls may keep failing, from the first failure. Then the last error is raised.
            when: Returns whether to poll again after an error. The default is `may_recover`.
        """
        ends_at = gives_up_at = self.steady() + timeout_s

        def poll_once() -> Awaitable[A]:
            return attempt(max(0.0, min(wait_s, ends_at - self.steady())))

        def should_retry(error: Error) -> object:
            nonlocal gives_up_at
            # Only the first failure of an outage lowers this limit. The next reply resets it.
            gives_up_at = min(gives_up_at, self.steady() + outage_s)
            return (when or self.may_recover)(error) and self.steady() < gives_up_at

        while True:
            reply = await with_retries(poll_once, _POLL_BACKOFF, when=should_retry, is_read=True, clock=self)
            if until(reply) or self.steady() >= ends_at - _TIMER_SLACK_S:
                return reply
            if self.is_closed():
                raise Error("this client was closed during a watch", hint="end the watch before closing the client")
            gives_up_at = ends_at

    async def unless_closed(self, wait: Awaitable[A]) -> A | None:
        """Return the result of a watch's wait, or None if the program's close of its client has ended that wait."""
        was_open = not self.is_closed()
        try:
            return await wait
        except Error:
            if was_open and self.is_closed():
                return None
            raise

    def expect_request(self) -> None:
        """Announce the request of a task that has not started yet, so that a close before its start is noticed."""

    def may_recover(self, error: Error) -> bool:
        """Return whether an endless wait should retry after `error`.

        That holds for an outage, unless a client has lost its node and cannot reconnect.
        """
        return is_outage(error)

    @abc.abstractmethod
    async def send(self, name: str, payload: Any, timeout_s: float | None = None) -> Any:
        """Send a request exactly as given, without retries. A handle uses `send_request` or `send_untyped` instead."""

    async def call(self, target: str, payload: Any, returns: Any, timeout_s: float | None = None) -> Any:
        """Call a service through the API variant's `call`. Only the ports of nodes and clients implement it."""
        raise NotImplementedError

    def declare_retried(self, name: str) -> None:  # only a client's port overrides it
        """Declare that the handle retries lost requests with this name, or lost calls to this service.

        A client that fails over may then abandon them.
        """

    @abc.abstractmethod
    def wall(self) -> float:
        """Return the seconds since 1970: the cluster's time on a node, and the machine's on a client."""

    def steady(self) -> float:
        """Return monotonic seconds. Measure each wait with them, because the wall clock may step."""
        return monotonic()

    async def cluster_time(self) -> float:
        """Return the cluster's time in seconds since 1970. A client fetches it from its node."""
        info = await self.send_untyped("fdn.node.info", None, "read")
        return float(info.get("cluster_time") or info.get("time") or self.wall())

    @property
    @abc.abstractmethod
    def timeout_s(self) -> float:
        """The default timeout of the API variant."""

    def node_timeout_s(self, timeout_s: float | None = None) -> float:
        """Return the time that a node may spend on a request, so that its error arrives within `timeout_s`."""
        return self.timeout_s if timeout_s is None else timeout_s


def _is_lost(error: Error) -> bool:
    """Return whether a client's connection was lost while the request was in flight."""
    # An error that a node has reported names that node. A `retryable` request was not carried out.
    return isinstance(error, Unreachable) and not error.node and not error.retryable
