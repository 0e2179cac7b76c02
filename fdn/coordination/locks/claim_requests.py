"""The system requests with which thin clients use locks, semaphores, elections, barriers and queues, as plain maps.

`docs/spec/0001-wire.md` lists them. On the wire, a wait queue is called a "line". A *claim* is a place in a wait queue.
Its token is 0 while it waits, positive while it holds, and negative during a lock delay. A client's claims belong to a
session of its own (`fdn.session.open`), which it renews through any node.

A client may give up on `fdn.line.enter` for a job queue before the reply has named its claim. That claim could hold an
item that no worker sees. So the node finishes the request anyway, and keeps its outcome in `_newest_claims`. The
client's `fdn.line.withdraw` with claim 0 then removes that claim. The same holds for a barrier, whose participant needs
the number to ask whether a round has counted it. If the node's own request has timed out, the session's cache of
results supplies the number.
"""

import asyncio
from typing import Any, Final

import msgspec

from fdn.consensus.claims import (
    UNSEEN,
    AddClaim,
    Claim,
    ClaimKind,
    ClaimOperation,
    PushItem,
    RemoveClaim,
    ResizeSemaphore,
    SetClaimValue,
)
from fdn.consensus.machine import SessionCommand
from fdn.coordination.job_queue.dead_letter_queue import CONFIRMS_ITEMS
from fdn.coordination.job_queue.item_retries import ItemRetries
from fdn.coordination.key_value.kv_requests import Seconds
from fdn.coordination.locks.claim_ticket import CLAIM_REPLY_FIELDS, QUEUE_REPLY_FIELDS, ClaimSpec
from fdn.coordination.locks.client_waiters import ClientWaiters
from fdn.coordination.requests.awaiting import execute_operation, send_request
from fdn.coordination.requests.messages import (
    ConsensusRequestKind,
    LineShown,
    WaitCondition,
    WaitQueueReply,
    WaitQueueRequest,
)
from fdn.coordination.requests.requester import Requester
from fdn.errors import BadRequest, is_outage
from fdn.runtime.control.request_fields import TIMEOUT_S, bounded, bytes_of, read
from fdn.scopes.background import start_task
from fdn.values.entropy import wall_ms

__all__ = ("ClaimRequests",)

_NEWEST_CLAIMS_MAX: Final = 4096
_UNTIL: Final = {
    "held": WaitCondition.HELD,
    "gone": WaitCondition.GONE,
    "left": WaitCondition.LEFT,
    "changed": WaitCondition.CHANGED,
}


class _ClaimPayload(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """The common fields. `sequence` and `acknowledged` number a session's requests, for safe retries at any node."""

    kind: ClaimKind = ClaimKind.LOCK
    name: str = ""
    session: int = 0
    sequence: int = 0
    acknowledged: int = 0
    timeout_s: float = TIMEOUT_S


class _AddClaimPayload(_ClaimPayload, forbid_unknown_fields=True, kw_only=True):
    size: int = 0
    permits: int = 1
    shared: bool = False
    first: bool = False
    waits: bool = True
    party: str = ""
    value: Any = b""  # bytes, or a string


class _WaitClaimPayload(_ClaimPayload, forbid_unknown_fields=True, kw_only=True):
    claim: int
    until: str = "held"
    wait_s: Seconds = 2.0


class _RemoveClaimPayload(_ClaimPayload, forbid_unknown_fields=True, kw_only=True):
    claim: int
    done: bool = True


class _SetValuePayload(_ClaimPayload, forbid_unknown_fields=True, kw_only=True):
    claim: int
    value: Any


class _PushItemPayload(_ClaimPayload, forbid_unknown_fields=True, kw_only=True):
    value: Any


class _ResizePayload(_ClaimPayload, forbid_unknown_fields=True, kw_only=True):
    size: int


class ClaimRequests:
    """Serves the `fdn.line.*` requests of clients. It belongs to the control plane's loop."""

    def __init__(self, requester: Requester, loop: asyncio.AbstractEventLoop, retries: ItemRetries) -> None:
        self._requester = requester
        self._loop = loop
        self._retries = retries
        # By session: the sequence number and the outcome of its newest entry.
        self._newest_claims: dict[int, tuple[int, asyncio.Future[int | None]]] = {}
        self._waiters = ClientWaiters(self._poll, loop)

    async def close(self) -> None:
        """Stop watching the waiting clients."""
        await self._waiters.close()

    async def handle_request(self, name: str, payload: Any) -> Any:
        """Serve one request, and return the payload of its reply.

        Raises:
            BadRequest: The payload is invalid for this request.
            Error: Any error that `fdn.coordination.locks.claims.ClaimService` raises.
        """
        match name:
            case "fdn.line.enter":
                enter = read(payload, _AddClaimPayload)
                claim = await self._add_claim(enter)
                if claim is not None and not claim["token"]:
                    self._waiters.watch(WaitQueueRequest(enter.kind, enter.name, WaitCondition.HELD, claim["claim"]))
                return claim
            case "fdn.line.wait":
                return await self._wait(read(payload, _WaitClaimPayload))
            case "fdn.line.leave":
                leave = read(payload, _RemoveClaimPayload)
                left = await self._execute(RemoveClaim(leave.kind, leave.name, leave.claim, leave.done), leave)
                # The reply says whether the claim was still held.
                return left is not None and left.token > 0
            case "fdn.line.withdraw":
                return await self._withdraw(read(payload, _RemoveClaimPayload))
            case "fdn.line.postpone":
                item = read(payload, _PushItemPayload)
                if item.kind is not ClaimKind.QUEUE:
                    raise BadRequest(f"kind={item.kind.value!r}", hint="only the items of a queue can be postponed")
                return await self._retries.postpone(item.name, bytes_of(item.value), bounded(item.timeout_s))
            # Sets the value that the claim publishes.
            case "fdn.line.tell":
                update = read(payload, _SetValuePayload)
                return (
                    await self._execute(
                        SetClaimValue(update.kind, update.name, update.claim, bytes_of(update.value)), update
                    )
                    is not None
                )
            case "fdn.line.push":
                push = read(payload, _PushItemPayload)
                return await self._execute(PushItem(push.name, bytes_of(push.value)), push)
            case "fdn.line.resize":
                resize = read(payload, _ResizePayload)
                return await self._execute(ResizeSemaphore(resize.name, resize.size), resize)
        # The remaining request is `fdn.line.look`, which reads the wait queues.
        query = read(payload, _ClaimPayload)
        found = await self._poll(WaitQueueRequest(query.kind, query.name), query.timeout_s)
        return list(map(_queue_map, found.lines))

    async def _add_claim(self, request: _AddClaimPayload) -> dict[str, Any] | None:
        """Add a claim.

        The claim of a job queue or barrier is completed even if the request is cancelled, so that `_withdraw` finds it.
        """
        if not request.session:
            raise BadRequest("a claim without session", hint="open one with fdn.session.open, and renew it")
        fields = {**_fields(request, ClaimSpec._fields), "value": bytes_of(request.value)}
        operation = AddClaim(**fields, asked_ms=wall_ms(), session=request.session)
        if request.kind not in (ClaimKind.QUEUE, ClaimKind.BARRIER):
            return _claim_map(await self._execute(operation, request))
        # The client confirms its item later. Until then, the value `UNSEEN` keeps the delivery from counting as a try.
        if request.kind is ClaimKind.QUEUE and request.party == CONFIRMS_ITEMS:
            operation = msgspec.structs.replace(operation, party="", value=operation.value or UNSEEN)
        self._newest_claims.pop(request.session, None)
        if len(self._newest_claims) >= _NEWEST_CLAIMS_MAX:
            # Forget the oldest entry.
            del self._newest_claims[next(iter(self._newest_claims))]
        number: asyncio.Future[int | None] = self._loop.create_future()
        self._newest_claims[request.session] = (request.sequence, number)
        taking = start_task(self._take(operation, request), self._loop)
        taking.add_done_callback(lambda _: number.set_result(_number_of(taking)))
        return _claim_map(await asyncio.shield(taking))

    async def _take(self, operation: AddClaim, request: _AddClaimPayload) -> Any:
        limit_s = bounded(request.timeout_s) / 4
        if request.kind is ClaimKind.BARRIER:
            await self._waiters.check_now(limit_s)
        else:  # a claim that does not wait first awaits a due retry, so that it finds the returned items
            await self._retries.check(request.name, 0.0 if request.waits else limit_s)
        return await self._execute(operation, request)

    async def _withdraw(self, request: _RemoveClaimPayload) -> int | None:
        """End a claim that its client has never held, and whose number it may not know. Return a barrier's number."""
        if number := request.claim or await self._newest_number(request):
            # The item returns to its queue, and loses no try.
            await self._execute(RemoveClaim(request.kind, request.name, number, done=False, unseen=True), request)
        self._newest_claims.pop(request.session, None)  # only now, because the client repeats a failed withdrawal
        return number if request.kind is ClaimKind.BARRIER else None

    async def _newest_number(self, request: _RemoveClaimPayload) -> int:
        """Return the number of the session's newest claim at this node, or 0 if no claim was made."""
        if (newest := self._newest_claims.get(request.session)) is None:
            return 0
        sequence, outcome = newest
        if 0 < sequence <= request.acknowledged:  # an earlier claim of the session
            return 0
        if (number := await asyncio.shield(outcome)) is not None or not sequence:
            return number or 0
        # A command with the entry's sequence number gets the entry's result. If the entry has not been applied, this
        # command, which removes nothing, takes its place for good.
        nothing = RemoveClaim(request.kind, request.name, 0, done=False)
        claim = await self._execute(nothing, msgspec.structs.replace(request, sequence=sequence, acknowledged=0))
        return claim.number if isinstance(claim, Claim) else 0

    async def _wait(self, request: _WaitClaimPayload) -> dict[str, Any] | None:
        until = _UNTIL.get(request.until)
        if until is None:
            raise BadRequest(f"until={request.until!r}", hint=f"expected one of {', '.join(_UNTIL)}")
        if request.kind is ClaimKind.QUEUE and until is WaitCondition.HELD:
            await self._retries.check(request.name)
        wait_s = min(request.wait_s, request.timeout_s)
        poll = WaitQueueRequest(request.kind, request.name, until, request.claim, wait_s)
        found = await (self._waiters.poll if until is WaitCondition.HELD else self._poll)(poll, request.timeout_s)
        if until in (WaitCondition.HELD, WaitCondition.GONE):
            return _claim_map(found.claim)
        return {"met": found.met, "lines": [_queue_map(queue) | {"changed": queue.changed} for queue in found.lines]}

    async def _execute(self, operation: ClaimOperation, request: _ClaimPayload) -> Any:
        """Execute an operation: in the client's session if the request is numbered, and else in this node's."""
        if not request.sequence:
            return (await execute_operation(self._requester, operation, bounded(request.timeout_s))).result
        command = SessionCommand(request.session, request.sequence, request.acknowledged, operation)
        return (
            await send_request(self._requester, ConsensusRequestKind.COMMAND, command, bounded(request.timeout_s))
        ).result

    async def _poll(self, poll: WaitQueueRequest, timeout_s: float) -> WaitQueueReply:
        limit_s = bounded(timeout_s) + poll.wait_s
        result = (await send_request(self._requester, ConsensusRequestKind.LINE, poll, limit_s)).result
        assert isinstance(result, WaitQueueReply)
        return result


def _number_of(taking: "asyncio.Task[Claim | None]") -> int | None:
    """Return the claim's number, 0 if no claim was made, or None if an outage has left that unknown."""
    if taking.cancelled():
        return None
    if (error := taking.exception()) is not None:
        return None if is_outage(error) else 0
    claim = taking.result()
    return 0 if claim is None else claim.number


def _claim_map(claim: Claim | None) -> dict[str, Any] | None:
    if claim is None or claim.token < 0:
        return None
    item = claim.item
    return {
        "claim": claim.number,
        "token": claim.token,
        "value": claim.value if item is None else item.value,
        "attempt": 0 if item is None else item.attempt,
    }


def _queue_map(queue: LineShown) -> dict[str, Any]:
    def shown(claim: Claim) -> dict[str, Any]:
        owner = queue.owners.get(claim.session, "")
        return {"claim": claim.number, "token": claim.token, "owner": owner, **_fields(claim, CLAIM_REPLY_FIELDS)}

    claims = {"holders": [*map(shown, queue.holders)], "waiting": [*map(shown, queue.waiting)]}
    absent = {"absent": queue.absent} if queue.absent else {}
    return {"kind": queue.kind.value, **_fields(queue, QUEUE_REPLY_FIELDS), **claims, **absent}


def _fields(record: object, names: tuple[str, ...]) -> dict[str, Any]:
    return {name: getattr(record, name) for name in names}
