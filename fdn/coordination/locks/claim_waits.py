"""The server side of long polls on wait queues. Each poll wakes only for the change that it awaits.

A *claim* is a place in the wait queue of a lock, semaphore, election, barrier or job queue. Its token is 0 while it
waits, positive while it holds, and negative during a lock delay. A reply calls the snapshots of wait queues `lines`.

A barrier's participant must learn of its round even after its claim has ended, because the others have passed. So each
member remembers the latest admissions to barriers, beside the replicated state.
"""

import asyncio
import collections
from collections.abc import Collection, Iterable
from typing import Final

import msgspec

from fdn.consensus.claims import Claim, ClaimKind
from fdn.consensus.claims.wait_queue import ClaimQueue
from fdn.consensus.identity import LogIndex
from fdn.consensus.machine.machine import Machine
from fdn.coordination.requests.messages import LineShown, WaitCondition, WaitQueueReply, WaitQueueRequest
from fdn.scopes.background import done_within

__all__ = ("ClaimWaits",)

_SHOWN_MAX: Final = 100  # the most holders, and the most waiters, in a reply
_ROUNDS_MAX: Final = 16_384  # the remembered admissions to barriers


class ClaimWaits:
    """The long polls on the wait queues of one state machine. It belongs to the control plane's loop.

    Args:
        machine: This node's state machine.
    """

    def __init__(self, machine: Machine, loop: asyncio.AbstractEventLoop) -> None:
        self._machine = machine
        self._table = machine.wait_queues
        self._loop = loop
        self._waiting: dict[tuple[ClaimKind, str], dict[asyncio.Future[None], WaitQueueRequest]] = {}
        self._rounds = collections.OrderedDict[tuple[str, int], int]()  # tokens, by barrier name and claim number

    def __len__(self) -> int:
        return sum(map(len, self._waiting.values()))

    def on_queue_changed(self, queue: ClaimQueue, settled: Collection[int]) -> None:
        """Wake the polls whose condition a change has met. `settled` lists the admitted and the removed claims."""
        if queue.kind is ClaimKind.BARRIER:
            self._rounds.update({(queue.name, claim.number): claim.token for claim in queue.holders})
            while len(self._rounds) > _ROUNDS_MAX:
                self._rounds.popitem(last=False)
        for future, request in self._waiting.get((queue.kind, queue.name), {}).items():
            if request.until in (WaitCondition.HELD, WaitCondition.GONE) and request.number not in settled:
                continue
            if not future.done() and _is_met(queue, request):
                future.set_result(None)

    async def wait(self, request: WaitQueueRequest) -> WaitQueueReply:
        """Wait for the requested condition, at most for the request's `wait_s`, and return the wait queue's state."""
        key = (request.kind, request.name)
        if (
            request.until is not WaitCondition.NOW
            and request.wait_s > 0
            and not _is_met(self._table.get(*key), request)
        ):
            future = self._loop.create_future()
            waiting = self._waiting.setdefault(key, {})
            waiting[future] = request
            try:
                await done_within(request.wait_s, future)
            finally:
                del waiting[future]
                if not waiting and self._waiting.get(key) is waiting:
                    del self._waiting[key]
        return self._reply(request)

    def _reply(self, request: WaitQueueRequest) -> WaitQueueReply:
        queue = self._table.get(request.kind, request.name)
        met = _is_met(queue, request)
        match request.until:
            case WaitCondition.HELD | WaitCondition.GONE:
                claim = None if queue is None else queue.find(request.number)
                return WaitQueueReply(met, claim or self._ended_participant(request))
            case WaitCondition.LEFT:
                return WaitQueueReply(met)
            case _ if request.name:
                return WaitQueueReply(met, lines=() if queue is None else (self._snapshot(queue),))
            case _:
                return WaitQueueReply(
                    met, lines=tuple(self._snapshot(queue) for queue in self._table if queue.kind is request.kind)
                )

    def _ended_participant(self, request: WaitQueueRequest) -> Claim | None:
        """Return a barrier's claim that was admitted and has ended, for a poll that awaits its admission."""
        if request.kind is not ClaimKind.BARRIER or request.until is not WaitCondition.HELD:
            return None
        token = self._rounds.get((request.name, request.number))
        return None if token is None else Claim(request.number, session=0, token=token)

    def _snapshot(self, queue: ClaimQueue) -> LineShown:
        holders = tuple(map(_without_item, queue.holders[:_SHOWN_MAX]))
        waiting = tuple(queue.waiting[:_SHOWN_MAX])
        return LineShown(
            queue.kind,
            queue.name,
            queue.size,
            holders,
            waiting,
            len(queue.holders),
            len(queue.waiting),
            len(queue.items),
            self._owners((*holders, *waiting)),
            queue.changed,
            len(queue.absent),
        )

    def _owners(self, claims: Iterable[Claim]) -> dict[int, str]:
        sessions = (self._machine.sessions.get(LogIndex(claim.session)) for claim in claims)
        return {session.number: session.owner for session in sessions if session is not None}


def _without_item(claim: Claim) -> Claim:
    """Return the claim without its item's value, which may be large."""
    if claim.item is None:
        return claim
    return msgspec.structs.replace(claim, item=msgspec.structs.replace(claim.item, value=b""))


def _is_met(queue: ClaimQueue | None, request: WaitQueueRequest) -> bool:
    """Return whether the condition holds. `request.number` is a claim's number, a token (`LEFT`) or a revision."""
    match request.until:
        case WaitCondition.NOW:
            return True
        case WaitCondition.HELD:
            claim = None if queue is None else queue.find(request.number)
            return claim is None or claim.token != 0
        case WaitCondition.GONE:
            claim = None if queue is None else queue.find(request.number)
            return claim is None or claim.token < 0
        case WaitCondition.LEFT:
            return queue is None or not any(holder.token == request.number for holder in queue.holders)
        case WaitCondition.CHANGED:
            return (0 if queue is None or queue.is_unused else queue.changed) != request.number
