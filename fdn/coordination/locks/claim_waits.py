"""The server side of long polls on wait queues. Each poll wakes only for the change that it awaits."""

import asyncio
from collections.abc import Collection, Iterable
from typing import Final

import msgspec

from fdn.background import done_within
from fdn.consensus.claims import Claim, ClaimKind, ClaimQueue
from fdn.consensus.identity import LogIndex
from fdn.consensus.machine import Machine
from fdn.coordination.requests.messages import LineFor, LineIs, LineShown, Until

__all__ = ("ClaimWaits",)

_SHOWN_MAX: Final = 100  # the most holders, and the most waiters, in a reply


class ClaimWaits:
    """The long polls on the wait queues of one state machine. It belongs to the control plane's loop.

    Args:
        machine: This node's state machine.
    """

    def __init__(self, machine: Machine, loop: asyncio.AbstractEventLoop) -> None:
        self._machine = machine
        self._lines = machine.lines
        self._loop = loop
        self._waiting: dict[tuple[ClaimKind, str], dict[asyncio.Future[None], LineFor]] = {}

    def __len__(self) -> int:
        return sum(map(len, self._waiting.values()))

    def on_line(self, line: ClaimQueue, settled: Collection[int]) -> None:
        """Wake the polls whose condition a change has met. `settled` lists the admitted and the removed claims."""
        for future, wanted in self._waiting.get((line.kind, line.name), {}).items():
            if wanted.until in (Until.HELD, Until.GONE) and wanted.number not in settled:
                continue
            if not future.done() and _is_met(line, wanted):
                future.set_result(None)

    async def wait(self, wanted: LineFor) -> LineIs:
        """Wait for the requested condition, at most for the request's `wait_s`, and return the wait queue's state."""
        key = (wanted.kind, wanted.name)
        if wanted.until is not Until.NOW and wanted.wait_s > 0 and not _is_met(self._lines.get(*key), wanted):
            future = self._loop.create_future()
            waiting = self._waiting.setdefault(key, {})
            waiting[future] = wanted
            try:
                await done_within(wanted.wait_s, future)
            finally:
                del waiting[future]
                if not waiting and self._waiting.get(key) is waiting:
                    del self._waiting[key]
        return self._answer(wanted)

    def _answer(self, wanted: LineFor) -> LineIs:
        line = self._lines.get(wanted.kind, wanted.name)
        met = _is_met(line, wanted)
        match wanted.until:
            case Until.HELD | Until.GONE:
                return LineIs(met, None if line is None else line.find(wanted.number))
            case Until.LEFT:
                return LineIs(met)
            case _ if wanted.name:
                return LineIs(met, lines=() if line is None else (self._shown(line),))
            case _:
                return LineIs(met, lines=tuple(self._shown(line) for line in self._lines if line.kind is wanted.kind))

    def _shown(self, line: ClaimQueue) -> LineShown:
        holders = tuple(map(_without_item, line.holders[:_SHOWN_MAX]))
        waiting = tuple(line.waiting[:_SHOWN_MAX])
        return LineShown(
            line.kind,
            line.name,
            line.size,
            holders,
            waiting,
            len(line.holders),
            len(line.waiting),
            len(line.items),
            self._owners((*holders, *waiting)),
            line.changed,
        )

    def _owners(self, claims: Iterable[Claim]) -> dict[int, str]:
        sessions = (self._machine.sessions.get(LogIndex(claim.session)) for claim in claims)
        return {session.number: session.owner for session in sessions if session is not None}


def _without_item(claim: Claim) -> Claim:
    """Return the claim without its item's value, which may be large."""
    if claim.item is None:
        return claim
    return msgspec.structs.replace(claim, item=msgspec.structs.replace(claim.item, value=b""))


def _is_met(line: ClaimQueue | None, wanted: LineFor) -> bool:
    match wanted.until:
        case Until.NOW:
            return True
        case Until.HELD:
            claim = None if line is None else line.find(wanted.number)
            return claim is None or claim.token != 0
        case Until.GONE:
            claim = None if line is None else line.find(wanted.number)
            return claim is None or claim.token < 0
        case Until.LEFT:
            return line is None or not any(holder.token == wanted.number for holder in line.holders)
        case Until.CHANGED:
            return (0 if line is None or line.is_over else line.changed) != wanted.number
