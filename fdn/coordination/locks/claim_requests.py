"""The system requests with which thin clients use locks, semaphores, elections, barriers and queues, as plain maps.

`docs/spec/0001-wire.md` lists them. On the wire, a wait queue is called a "line". A client's claims belong to a session
of its own (`fdn.session.open`), which it renews through any node.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final

import msgspec

from fdn.background import start_task
from fdn.consensus.claims import UNSEEN, Claim, ClaimKind, Enter, Leave, LineOperation, Push, Resize, Tell
from fdn.consensus.machine import Do
from fdn.coordination.job_queue.failed_items import CONFIRMS_ITEMS
from fdn.coordination.job_queue.item_retries import ItemRetries
from fdn.coordination.key_value.kv_requests import Seconds
from fdn.coordination.locks.ticket import SHOWN_OF_CLAIM, SHOWN_OF_LINE, ClaimWanted
from fdn.coordination.requests.awaiting import answer_to, carry_out
from fdn.coordination.requests.messages import LineFor, LineIs, LineShown, QuestionKind, Until
from fdn.coordination.requests.requester import Requester
from fdn.errors import BadRequest
from fdn.runtime.control.request_fields import TIMEOUT_S, bounded, bytes_of, read
from fdn.values.entropy import wall_ms

__all__ = ("ClaimRequests",)

_ENTERING_MAX: Final = 4096
_UNTIL: Final = {"held": Until.HELD, "gone": Until.GONE, "left": Until.LEFT, "changed": Until.CHANGED}


class _Asked(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """The common fields. `sequence` and `acknowledged` number a session's requests, for safe retries at any node."""

    kind: ClaimKind = ClaimKind.LOCK
    name: str = ""
    session: int = 0
    sequence: int = 0
    acknowledged: int = 0
    timeout_s: float = TIMEOUT_S


class _Enter(_Asked, forbid_unknown_fields=True, kw_only=True):
    size: int = 0
    permits: int = 1
    shared: bool = False
    first: bool = False
    waits: bool = True
    party: str = ""
    value: Any = b""  # bytes, or a string


class _Wait(_Asked, forbid_unknown_fields=True, kw_only=True):
    claim: int
    until: str = "held"
    wait_s: Seconds = 2.0


class _Leave(_Asked, forbid_unknown_fields=True, kw_only=True):
    claim: int
    done: bool = True


class _Tell(_Asked, forbid_unknown_fields=True, kw_only=True):
    claim: int
    value: Any


class _Push(_Asked, forbid_unknown_fields=True, kw_only=True):
    value: Any


class _Resize(_Asked, forbid_unknown_fields=True, kw_only=True):
    size: int


class ClaimRequests:
    """Serves the `fdn.line.*` requests of clients. It belongs to the control plane's loop.

    Args:
        is_confirmed: Whether the cluster's upgrade is confirmed, so that `UNSEEN` and `Leave.unseen` may be used.
    """

    def __init__(
        self,
        requester: Requester,
        loop: asyncio.AbstractEventLoop,
        retries: ItemRetries,
        is_confirmed: Callable[[], bool],
    ) -> None:
        self._requester = requester
        self._loop = loop
        self._retries = retries
        self._is_confirmed = is_confirmed
        self._entering: dict[int, asyncio.Future[int]] = {}  # by session, the number of its newest job queue claim

    async def answer(self, name: str, payload: Any) -> Any:
        """Serve one request, and return the payload of its reply.

        Raises:
            BadRequest: The payload is invalid for this request.
            Error: Any error that `fdn.coordination.locks.claims.ClaimService` raises.
        """
        match name:
            case "fdn.line.enter":
                return await self._enter(read(payload, _Enter))
            case "fdn.line.wait":
                return await self._wait(read(payload, _Wait))
            case "fdn.line.leave":
                leave = read(payload, _Leave)
                left = await self._do(Leave(leave.kind, leave.name, leave.claim, leave.done), leave)
                return left is not None and left.token > 0
            case "fdn.line.withdraw":
                return await self._withdraw(read(payload, _Leave))
            case "fdn.line.postpone":
                item = read(payload, _Push)
                if item.kind is not ClaimKind.QUEUE:
                    raise BadRequest(f"kind={item.kind.value!r}", hint="only the items of a queue can be postponed")
                return await self._retries.postpone(item.name, bytes_of(item.value), bounded(item.timeout_s))
            case "fdn.line.tell":
                told = read(payload, _Tell)
                return await self._do(Tell(told.kind, told.name, told.claim, bytes_of(told.value)), told) is not None
            case "fdn.line.push":
                push = read(payload, _Push)
                return await self._do(Push(push.name, bytes_of(push.value)), push)
            case "fdn.line.resize":
                resize = read(payload, _Resize)
                return await self._do(Resize(resize.name, resize.size), resize)
        look = read(payload, _Asked)
        found = await self._ask(LineFor(look.kind, look.name), look.timeout_s)
        return list(map(_shown, found.lines))

    async def _enter(self, wanted: _Enter) -> dict[str, Any] | None:
        """Add a claim.

        A job queue claim is completed even if the request is cancelled, so that `_withdraw` finds it.
        """
        if not wanted.session:
            raise BadRequest("a claim without session", hint="open one with fdn.session.open, and renew it")
        fields = _fields(wanted, ClaimWanted._fields) | {"value": bytes_of(wanted.value)}
        operation = Enter(**fields, asked_ms=wall_ms(), session=wanted.session)
        if wanted.kind is not ClaimKind.QUEUE:
            return _claim(await self._do(operation, wanted))
        if wanted.party == CONFIRMS_ITEMS:
            value = UNSEEN if self._is_confirmed() and not operation.value else operation.value
            operation = msgspec.structs.replace(operation, party="", value=value)
        if len(self._entering) >= _ENTERING_MAX:
            del self._entering[next(iter(self._entering))]
        number = self._entering[wanted.session] = self._loop.create_future()
        taking = start_task(self._take(operation, wanted), self._loop)
        taking.add_done_callback(lambda _: number.set_result(_number_of(taking)))
        return _claim(await asyncio.shield(taking))

    async def _take(self, operation: Enter, wanted: _Enter) -> Any:
        await self._retries.check(wanted.name, 0.0 if wanted.waits else bounded(wanted.timeout_s) / 4)
        return await self._do(operation, wanted)

    async def _withdraw(self, wanted: _Leave) -> None:
        """End a claim whose item no worker has seen. A client that has stopped waiting may not know its number."""
        entering = self._entering.pop(wanted.session, None)
        if number := wanted.claim or (entering is not None and await asyncio.shield(entering)):
            await self._do(Leave(wanted.kind, wanted.name, number, False, self._is_confirmed()), wanted)

    async def _wait(self, wanted: _Wait) -> dict[str, Any] | None:
        until = _UNTIL.get(wanted.until)
        if until is None:
            raise BadRequest(f"until={wanted.until!r}", hint=f"expected one of {', '.join(_UNTIL)}")
        if wanted.kind is ClaimKind.QUEUE and until is Until.HELD:
            await self._retries.check(wanted.name)
        wait_s = min(wanted.wait_s, wanted.timeout_s)
        found = await self._ask(LineFor(wanted.kind, wanted.name, until, wanted.claim, wait_s), wanted.timeout_s)
        if until in (Until.HELD, Until.GONE):
            return _claim(found.claim)
        return {"met": found.met, "lines": [_shown(line) | {"changed": line.changed} for line in found.lines]}

    async def _do(self, operation: LineOperation, asked: _Asked) -> Any:
        """Execute an operation: in the client's session if the request is numbered, and else in this node's."""
        if not asked.sequence:
            return (await carry_out(self._requester, operation, bounded(asked.timeout_s))).result
        command = Do(asked.session, asked.sequence, asked.acknowledged, operation)
        return (await answer_to(self._requester, QuestionKind.COMMAND, command, bounded(asked.timeout_s))).result

    async def _ask(self, question: LineFor, timeout_s: float) -> LineIs:
        patience_s = bounded(timeout_s) + question.wait_s
        result = (await answer_to(self._requester, QuestionKind.LINE, question, patience_s)).result
        assert isinstance(result, LineIs)
        return result


def _number_of(taking: "asyncio.Task[Claim | None]") -> int:
    claim = None if taking.cancelled() or taking.exception() else taking.result()
    return 0 if claim is None else claim.number


def _claim(claim: Claim | None) -> dict[str, Any] | None:
    if claim is None or claim.token < 0:
        return None
    item = claim.item
    return {
        "claim": claim.number,
        "token": claim.token,
        "value": claim.value if item is None else item.value,
        "attempt": 0 if item is None else item.attempt,
    }


def _shown(line: LineShown) -> dict[str, Any]:
    def shown(claim: Claim) -> dict[str, Any]:
        owner = line.owners.get(claim.session, "")
        return {"claim": claim.number, "token": claim.token, "owner": owner, **_fields(claim, SHOWN_OF_CLAIM)}

    claims = {"holders": [*map(shown, line.holders)], "waiting": [*map(shown, line.waiting)]}
    return {"kind": line.kind.value, **_fields(line, SHOWN_OF_LINE), **claims}


def _fields(record: object, names: tuple[str, ...]) -> dict[str, Any]:
    return {name: getattr(record, name) for name in names}
