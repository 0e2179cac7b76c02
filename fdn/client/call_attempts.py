"""Repeats a call with `wait=`, or the start of a stream with `wait=` or `retry=`, on nodes and on clients.

The caller alone holds the state of a wait, so the wait survives a client's change of node. While the service is absent,
`fdn.calls.readiness` refuses each attempt before any policy or meter sees it. A client's attempt carries its
whole payload to the node, so one of the client's calls, the *poller*, repeats its attempt for all that wait alike.
"""

import math
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any, Final

from fdn.client.call_retries import CallRetries, retries_in
from fdn.client.scopes import remaining_s
from fdn.errors import BadRequest, Cancelled, Error, NotFound, Unreachable, retry_needs_s
from fdn.values.backoff import Backoff
from fdn.values.durations import Duration, to_seconds

__all__ = ("CallAttempts",)

_POLL: Final = Backoff(0.02, 0.2, jitter=0.5)
# A wait ends this early, so that its last attempt has time: a share of the time limit, up to a maximum.
_LAST_ATTEMPT_SHARE: Final = 0.1
_LAST_ATTEMPT_S_MAX: Final = 0.25
_LEFT_S_MIN: Final = 0.001
_REFUSAL_S_MAX: Final = 0.5  # without a refusal in this time, a poller's attempt has probably reached a handler


class CallAttempts:
    """The time limits and the retries of one call, or of one stream until its first item.

    Args:
        wait: The caller's `wait=`. True waits within `timeout_s`, and a duration waits before it.
        retry: The caller's `retry=`.
        timeout_s: The time limit for all attempts together.
        has_items: Whether the call has a request stream, which cannot be read twice.
        sleep: Sleeps for some seconds. On a blocking client, it never suspends.
        match: The caller's `match=`.
        pollers: A client's pollers, by target and `match`. None on a node, whose refused attempts send nothing.

    Attributes:
        waits: Whether an attempt needs a healthy instance.
        wait_s: The longest wait before `timeout_s` begins.
        retries: The retries that are left.

    Raises:
        BadRequest: `wait` is invalid, or a call with a request stream has retries.
    """

    def __init__(
        self,
        target: str,
        *,
        wait: bool | Duration,
        retry: Any,
        timeout_s: float,
        has_items: bool,
        clock: Callable[[], float],
        sleep: Callable[[float], Awaitable[None]],
        rand: Callable[[], float],
        match: str | None = None,
        pollers: "MutableMapping[tuple[str, str | None], CallAttempts] | None" = None,
    ) -> None:
        self.wait_s = 0.0 if isinstance(wait, bool) else to_seconds("wait", wait, required=True)
        if self.wait_s < 0:
            raise BadRequest(f"wait={wait!r}", hint="expected True, or seconds not below 0")
        if has_items and retries_in(retry):
            raise BadRequest(
                f"the call of {target} has retry= and items=", hint="omit retry=: items cannot be sent twice"
            )
        self.waits = wait is True or self.wait_s > 0
        self.retries = CallRetries(retry, rand)
        self._target = target
        self._timeout_s = timeout_s
        self._has_items = has_items
        self._clock = clock
        self._sleep = sleep
        self._rand = rand
        self._began_at = self._ends_at = self._deadline_at = math.inf
        self._pollers = pollers
        self._wanted = target, match
        self._holds_until = -math.inf  # as the poller, the time until which it holds the other calls back
        self._polls = 0
        self._is_abandoned = False
        self._encoded: tuple[object, Any] | None = None  # the payload, and its body

    def begin(self) -> None:
        """Start the time limits. The deadline of the running code applies from here on."""
        if (left_s := remaining_s(self._target)) is not None:
            self._deadline_at = min(self._deadline_at, self._clock() + left_s)
        self._began_at = self._clock()
        self._ends_at = self._began_at + self._timeout_s

    def left_s(self) -> float:
        """Return the time limit of the current attempt."""
        return max(min(self._ends_at, self._deadline_at) - self._clock(), _LEFT_S_MIN)

    def body_of(self, payload: object, encode: Callable[[Any], Any]) -> Any:
        """Encode a payload once for all attempts, so that its later changes do not reach the handler."""
        if self._encoded is None or self._encoded[0] is not payload:  # an interceptor may replace it
            self._encoded = payload, encode(payload)
        return self._encoded[1]

    def abandon(self) -> None:
        """Allow no further attempt."""
        self._is_abandoned = True

    async def run[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Repeat `attempt` until it succeeds. The first run also starts the time limits."""
        if self._began_at == math.inf:
            self.begin()
        while True:
            try:
                return await attempt()
            except Error as error:
                await self.pause_after(error)

    async def pause_after(self, error: Error) -> None:
        """Return when the next attempt may begin, or raise the error with which the call ends."""
        if self._is_abandoned:
            raise error
        is_absent = self.waits and self._is_absence(error)
        await (self._wait_for_turn(error) if is_absent else self._sleep(self._backoff_s(error)))
        if self._is_abandoned:
            raise Cancelled(f"the stream of {self._target} was closed before its first item", hint="begin it again")
        if is_absent and self.wait_s:
            self._ends_at = self._clock() + self._timeout_s

    def _is_absence(self, error: Error) -> bool:
        """Return whether an attempt has reached no handler. A handler's own error is neither of the two kinds."""
        unoffered = error.facts.get("unoffered")
        if unoffered == self._target or (unoffered and not error.node):
            return True
        return isinstance(error, NotFound | Unreachable) and error.retryable and not self._has_items

    async def _wait_for_turn(self, absence: Error) -> None:
        """Sleep until this call's next attempt. The last refused call is the poller. Raise at the end of the wait."""
        now = self._clock()
        limit_at = min(self._began_at + self.wait_s + self._timeout_s, self._deadline_at)
        until = limit_at - min(_LAST_ATTEMPT_SHARE * (limit_at - self._began_at), _LAST_ATTEMPT_S_MAX)
        if self.wait_s:
            until = min(until, self._began_at + self.wait_s)
        if now >= until:
            raise self._wait_error(absence) from absence
        if self._pollers is not None and absence.facts.get("unoffered"):
            self._holds_until = math.inf
            self._pollers[self._wanted] = self
        try:
            while True:
                self._polls += 1
                await self._sleep(min(_POLL.delay_s(self._polls, self._rand()), max(until - now, _LEFT_S_MIN)))
                if (now := self._clock()) >= until or self._is_abandoned or not self._is_held_back(now):
                    return
        finally:
            self._holds_until = min(self._holds_until, self._clock() + _REFUSAL_S_MAX)

    def _is_held_back(self, now: float) -> bool:
        """Return whether another call polls for the same service."""
        poller = None if self._pollers is None else self._pollers.get(self._wanted)
        return poller is not None and poller is not self and now < poller._holds_until

    def _wait_error(self, absence: Error) -> NotFound:
        waited_s = self._clock() - self._began_at
        error = NotFound(
            f"waited {waited_s:.3g} s for {self._target}: {absence.message}", hint=absence.hint, waited_s=waited_s
        )
        if self.retries.may_have_run:
            error.facts["maybe_carried_out"] = True
        return error

    def _backoff_s(self, error: Error) -> float:
        backoff_s = None if self._has_items else self.retries.backoff_after(error)
        if backoff_s is None or backoff_s + retry_needs_s(error) + _LEFT_S_MIN >= self.left_s():
            raise error
        return backoff_s
