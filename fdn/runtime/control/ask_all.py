"""Scatter-gather over the control channel: one system request to many members, bounded in time and bytes.

Membership knows which members should reply, so the result accounts for each of them. Replies are decoded and merged on
the caller's loop, because the control plane runs no user code.
"""

import asyncio
import inspect
import math
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any, Final, Literal, TypeAlias

import msgspec

from fdn.errors import BadRequest, DeadlineExceeded, Denied, Error, Unreachable
from fdn.runtime.control.control_plane import ControlPlane
from fdn.runtime.control.control_requests import decode_reply
from fdn.runtime.loops.plane_thread import PlaneHost
from fdn.runtime.membership.view import Member, View
from fdn.scopes.background import cancel, start_task
from fdn.settings import CallSettings
from fdn.system_requests.retry import with_retries

__all__ = ("AskAll", "ClusterAnswers", "MemberSelection", "Merge", "MissingAnswer")

MemberSelection: TypeAlias = Collection[str] | Callable[[Member], object] | None
Merge: TypeAlias = Callable[[Any, Member, Any], Any]

_LIVING: Final = ("alive", "suspect")
_RESEND_S: Final = 0.1  # between attempts to reach a live member whose link is down
_HANDOVER_S: Final = 0.25  # grace period after the deadline, for replies in transit from the control plane's loop


class MissingAnswer(msgspec.Struct, frozen=True):
    """Why the result of `ask_all` lacks a member's answer.

    Attributes:
        reason: `dead`, `left`, `silent`, `denied`, `failed`, `too_large` or `unknown`.
        detail: The evidence or the error message, for people.
    """

    reason: Literal["dead", "left", "silent", "denied", "failed", "too_large", "unknown"]
    detail: str


class ClusterAnswers(msgspec.Struct, frozen=True):
    """The result of `ask_all`. Each selected member is in either `answered` or `missing`, sorted by name.

    Attributes:
        answered: Names of the members that answered.
        missing: The other members by name, each with the reason.
        answers: Each answer by member name. Empty if `merge` was given.
        merged: The last value that `merge` returned, or `initial`.
    """

    answered: tuple[str, ...]
    missing: Mapping[str, MissingAnswer]
    answers: Mapping[str, Any]
    merged: Any

    def __str__(self) -> str:
        count = f"{len(self.answered)} of {len(self.answered) + len(self.missing)} members answered"
        missing = ", ".join(f"{name} ({why.reason})" for name, why in self.missing.items())
        return f"{count}; missing: {missing}" if missing else count


class AskAll:
    """One run of `fdn.Node.ask_all`, which documents the arguments. It works on the loop of either plane.

    Raises:
        BadRequest: An argument is invalid.
    """

    def __init__(
        self,
        control: ControlPlane,
        host: PlaneHost,
        settings: CallSettings,
        request: str,
        payload: Any = None,
        *,
        members: MemberSelection = None,
        merge: Merge | None = None,
        initial: Any = None,
        timeout_s: float | None = None,
        bytes_max: int | None = None,
    ) -> None:
        self._timeout_s = settings.timeout_s if timeout_s is None else timeout_s
        self._bytes_left = settings.ask_all_bytes_max if bytes_max is None else bytes_max
        _check_arguments(request, self._timeout_s, self._bytes_left, merge)
        try:
            self._payload = msgspec.Raw(msgspec.msgpack.encode(payload))
        except (TypeError, ValueError, OverflowError, RecursionError) as error:
            raise BadRequest(f"the payload cannot be encoded: {error}", hint="pass plain values") from error
        self._control = control
        self._host = host
        self._request = request
        self._merge = merge
        self._merged = initial
        self._selected = _select(control.last_view, members)
        self._replies: dict[str, Any] = {}
        self._missing: dict[str, MissingAnswer] = {}
        self._slots = asyncio.Semaphore(settings.ask_all_concurrency)
        # A silent member loses its concurrency slot after this time, so all requests are sent within half the timeout.
        self._slot_s = self._timeout_s / 2 / max(1, math.ceil(len(self._selected) / settings.ask_all_concurrency))

    async def run(self) -> ClusterAnswers:
        """Send the request to the selected live members, and return when each has replied, failed or timed out."""
        ends_at = asyncio.get_running_loop().time() + self._timeout_s
        tasks = [
            start_task(self._collect(name, member, ends_at))
            for name, member in self._selected.items()
            if member is not None and member.status in _LIVING
        ]
        try:
            if tasks:
                await asyncio.wait(tasks, timeout=self._timeout_s + _HANDOVER_S, return_when=asyncio.FIRST_EXCEPTION)
        finally:
            cancel(*tasks)
            outcomes = await asyncio.gather(*tasks, return_exceptions=True)
        for outcome in outcomes:
            if isinstance(outcome, Exception):
                raise outcome
        replies = dict(sorted(self._replies.items()))
        missing = {name: self._why_missing(name) for name in sorted(self._selected.keys() - replies.keys())}
        return ClusterAnswers(tuple(replies), missing, replies if self._merge is None else {}, self._merged)

    async def _collect(self, name: str, member: Member, ends_at: float) -> None:
        """Store or merge one member's reply, or record why it is missing."""
        try:
            body = await self._request_in_slot(member, ends_at)
            if len(body) > self._bytes_left:
                detail = f"the answer has {len(body)} bytes, and {self._bytes_left} bytes of bytes_max are left"
                self._missing[name] = MissingAnswer("too_large", detail)
                return
            reply = decode_reply(body)
        except Error as error:
            # Without `error.node`, the error was raised locally, so the member has not replied.
            if isinstance(error, DeadlineExceeded | Unreachable) and not error.node:
                self._missing[name] = MissingAnswer("silent", error.message)
            else:
                self._missing[name] = MissingAnswer("denied" if isinstance(error, Denied) else "failed", str(error))
            return
        self._bytes_left -= len(body)
        if self._merge is not None:
            # A merged reply is not kept: its entry in `_replies` only records that the member has replied.
            self._merged, reply = self._merge(self._merged, member, reply), None
        self._replies[name] = reply

    async def _request_in_slot(self, member: Member, ends_at: float) -> msgspec.Raw:
        """Send the request once a concurrency slot is free. The slot is released after `_slot_s` at the latest."""
        await self._slots.acquire()

        def release() -> None:
            # The timer and the `finally` may both call this. The cancelled timer marks the slot as already released.
            if not slot.cancelled():
                slot.cancel()
                self._slots.release()

        slot: asyncio.TimerHandle = asyncio.get_running_loop().call_later(self._slot_s, release)
        try:
            return await self._send_request(member, ends_at)
        finally:
            release()

    async def _send_request(self, member: Member, ends_at: float) -> msgspec.Raw:
        """Send the request to one member. Retry while the member is live and has no link, until `ends_at`."""
        loop, requests = asyncio.get_running_loop(), self._control.requests

        def attempt() -> Awaitable[msgspec.Raw]:
            if requests.is_closed:
                raise Unreachable("this node stopped before it had asked the member")
            left_s = max(0.0, round(ends_at - loop.time(), 3))
            return self._host.run(requests.request_encoded(member.node, self._request, self._payload, left_s))

        def lacks_link(error: Error) -> bool:
            is_unsent = isinstance(error, Unreachable) and error.retryable and not error.node
            return is_unsent and not requests.is_closed and self._current(member).status in _LIVING

        return await with_retries(attempt, _RESEND_S, when=lacks_link, limit_s=ends_at - loop.time())

    def _current(self, member: Member) -> Member:
        """Return the member as the newest view shows it."""
        return self._control.last_view.members.get(member.node, member)

    def _why_missing(self, name: str) -> MissingAnswer:
        member = self._selected[name]
        if member is None:
            return MissingAnswer("unknown", f"no member is named {name!r}")
        why = self._missing.get(name) or MissingAnswer("silent", f"no answer within {self._timeout_s:g} s")
        if member.status in _LIVING:
            member = self._current(member)
        # A member that is gone by now is reported as dead or left, which explains its silence.
        if why.reason == "silent" and member.status not in _LIVING:
            return MissingAnswer("left" if member.status == "left" else "dead", member.reason)
        return why


def _check_arguments(request: object, timeout_s: float, bytes_max: object, merge: object) -> None:
    if not isinstance(request, str) or not request.startswith("fdn."):
        raise BadRequest(f"request={request!r} is not a system request", hint="pass a name such as fdn.node.info")
    if not timeout_s > 0:
        raise BadRequest(f"timeout={timeout_s!r}", hint="pass a duration above 0")
    if not isinstance(bytes_max, int) or bytes_max < 1:
        raise BadRequest(f"bytes_max={bytes_max!r}", hint="pass a whole number of bytes above 0")
    if merge is not None and (not callable(merge) or inspect.iscoroutinefunction(merge)):
        raise BadRequest(f"merge={merge!r}", hint="pass a plain function of (merged, member, answer)")


def _select(view: View, members: object) -> Mapping[str, Member | None]:
    """Return the selected members by name. A name that no member has maps to None."""
    unknown: dict[str, Member | None] = {}
    if members is None or callable(members):
        living = {member.name for member in view.members.values() if member.status in _LIVING}
        # Leave out a dead or departed member whose name a live member has taken over.
        current = (each for each in view.members.values() if each.status in _LIVING or each.name not in living)
        chosen = [member for member in current if members is None or members(member)]
    elif isinstance(members, Collection) and all(isinstance(name, str) for name in members):
        found = {name: view.named(name) for name in ([members] if isinstance(members, str) else members)}
        unknown = {name: None for name, member in found.items() if member is None}
        chosen = [member for member in found.values() if member is not None]
    else:
        raise BadRequest(f"members={members!r}", hint="pass a list of names, or a function of a member")
    selected: dict[str, Member] = {}
    for member in chosen:
        if selected.setdefault(member.name, member) is not member and member.status in _LIVING:
            selected[member.node] = member  # two live members can share a name after two clusters have merged
    return {**unknown, **selected}
