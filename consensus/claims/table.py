"""The state machine's table of wait queues: all locks, semaphores, elections, barriers and job queues.

The table applies claim operations, removes the claims of ended sessions, and enforces the size limits. Every member
applies the same log, so all of this must be deterministic. A refused operation changes nothing.
"""

import bisect
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Final

import msgspec

from fdn.consensus.claims.operations import (
    UNSEEN,
    Claim,
    ClaimKind,
    ClaimRefused,
    Enter,
    Item,
    Leave,
    LineOperation,
    Push,
    Resize,
    Tell,
)
from fdn.consensus.claims.queue import ClaimQueue

__all__ = ("ClaimTable", "OnLine")

_CLAIM_BYTES: Final = 64  # the approximate size of a claim, an item or a queue, without its strings
# The kinds that have a lock delay: a held claim blocks the waiters for a while after its session has ended.
_OUTLIVES: Final = frozenset({ClaimKind.LOCK, ClaimKind.ELECTION, ClaimKind.SEMAPHORE})

OnLine = Callable[[ClaimQueue, Collection[int]], None]


class ClaimTable:
    """Applies operations to the wait queues of one state machine. It is deterministic.

    Args:
        bytes_max: The limit for all claims, items and their values together.
        value_bytes_max: The limit for one value.
        name_bytes_max: The limit for one name.
        on_line: Called with each queue that has changed, and the numbers of its claims that were admitted or removed.
    """

    def __init__(
        self,
        bytes_max: int,
        value_bytes_max: int,
        name_bytes_max: int,
        on_line: OnLine = lambda line, settled: None,
    ) -> None:
        self._bytes_max = bytes_max
        self._value_bytes_max = value_bytes_max
        self._name_bytes_max = name_bytes_max
        self._on_line = on_line
        self._lines: dict[tuple[ClaimKind, str], ClaimQueue] = {}
        self._owned: dict[int, dict[int, ClaimQueue]] = {}  # by session, then by claim number
        self._bytes = 0

    @property
    def size(self) -> int:
        """The approximate size of all queues, claims and items, in bytes."""
        return self._bytes

    def __len__(self) -> int:
        return len(self._lines)

    def __iter__(self) -> Iterator[ClaimQueue]:
        """Iterate over the wait queues in order of creation. Callers must not modify any queue of this table."""
        return iter(self._lines.values())

    def get(self, kind: ClaimKind, name: str) -> ClaimQueue | None:
        """Return a wait queue, or None if it does not exist."""
        return self._lines.get((kind, name))

    def holds(self, kind: ClaimKind, name: str, token: int) -> bool:
        """Return whether a claim holds the primitive with this token."""
        line = self._lines.get((kind, name))
        return line is not None and token > 0 and any(claim.token == token for claim in line.holders)

    def carry_out(self, operation: LineOperation, index: int, session: int) -> Claim | int | None:
        """Apply an operation, and return the result that the operation's class documents.

        Raises:
            ClaimRefused: The operation is invalid or exceeds a limit, and nothing has changed.
        """
        match operation:
            case Enter():
                return self._enter(operation, index, operation.session or session)
            case Leave(kind=kind, name=name, claim=number, done=done, unseen=unseen):
                return self._leave(kind, name, number, done, index, unseen)
            case Tell():
                return self._tell(operation, index)
            case Push():
                return self._push(operation, index)
            case Resize():
                return self._resize(operation, index)

    def end_sessions(self, heirs: Mapping[int, int], index: int) -> None:
        """Remove the claims of ended sessions, and then admit waiters. No claim of an ended session is admitted.

        Args:
            heirs: For each ended session, the session that takes over its held locks, leaderships and permits, or 0 for
                none. This implements the lock delay, during which no waiter gets them. The old holder's fencing token
                becomes invalid in either case.
            index: The log index of the command that is being applied.
        """
        settled: dict[tuple[ClaimKind, str], list[int]] = {}
        for session, heir in heirs.items():
            for number, line in self._owned.pop(session, {}).items():
                claim = line.find(number)
                assert claim is not None
                settled.setdefault((line.kind, line.name), []).append(number)
                if heir and claim.token and line.kind in _OUTLIVES:
                    line.replace(msgspec.structs.replace(claim, session=heir, token=-abs(claim.token)))
                    self._owned.setdefault(heir, {})[number] = line
                else:
                    self._remove(line, claim)
        for key, numbers in settled.items():
            self._admit(self._lines[key], index, numbers)

    # -- snapshots and restores

    def load(self, lines: Iterable[ClaimQueue]) -> None:
        """Replace the whole content with these wait queues."""
        self._lines = {(line.kind, line.name): line for line in lines}
        self._owned = {}
        self._bytes = 0
        for line in self._lines.values():
            self._bytes += _weight(line) + sum(map(_weight, line.items))
            for claim in line.claims():
                self._bytes += _weight(claim)
                self._owned.setdefault(claim.session, {})[claim.number] = line

    def refill(self, name: str, after: int, items: Collection[Item], index: int) -> int:
        """Replace a queue's waiting items above the number `after`. Returns the number of its waiting items.

        Raises:
            ClaimRefused: The items exceed a limit, and nothing has changed.
        """
        line = self._lines.get((ClaimKind.QUEUE, name)) or ClaimQueue(ClaimKind.QUEUE, name)
        kept = bisect.bisect_right(line.items, after, key=lambda item: item.number)
        added = sum(map(_weight, items)) - sum(map(_weight, line.items[kept:]))
        self._check(line, max((item.value for item in items), key=len, default=b""), added)
        self._hold(line)
        line.items[kept:] = items
        self._bytes += added
        self._admit(line, index)
        return len(line.items)

    # -- operations

    def _enter(self, wanted: Enter, index: int, session: int) -> Claim | None:
        if wanted.again and (made := self._made(wanted, session)):
            return made
        line = self._line(wanted)
        claim = Claim(
            index, session, 0, wanted.permits, wanted.shared, wanted.first, wanted.party, wanted.value, wanted.asked_ms
        )
        self._check(line, wanted.value + wanted.party.encode(), _weight(claim))
        self._hold(line)
        line.said = max(0, wanted.size)
        self._bytes += _weight(claim)
        before = None
        if wanted.kind is ClaimKind.BARRIER and wanted.party:
            before = next((each for each in line.claims() if each.party == wanted.party), None)
        if before is not None:
            self._succeed(line, before, claim)
        else:
            line.join(claim)
            self._owned.setdefault(session, {})[index] = line
            self._admit(line, index)
        found = line.find(index)
        assert found is not None
        if not found.token and not wanted.waits:
            self._leave(wanted.kind, wanted.name, index, False, index)
            return None
        if found.item is not None and found.value == UNSEEN:  # the reply carries the item to a worker that is awake
            return self._tell(Tell(wanted.kind, wanted.name, index, b""), index)
        return found

    def _made(self, wanted: Enter, session: int) -> Claim | None:
        """Return the claim that an earlier attempt of the same request has created, or None."""
        line = self._lines.get((wanted.kind, wanted.name))
        claims = [] if line is None else line.claims()
        return next((it for it in claims if (it.session, it.asked_ms) == (session, wanted.asked_ms)), None)

    def _line(self, wanted: Enter) -> ClaimQueue:
        """Validate a request, and return its wait queue. A new queue is not added to the table yet."""
        sized = wanted.kind in (ClaimKind.BARRIER, ClaimKind.SEMAPHORE)
        line = self._lines.get((wanted.kind, wanted.name))
        if line is None:
            line = ClaimQueue(wanted.kind, wanted.name, wanted.size if sized else 0)
        elif sized and not line.is_fixed and line.size != wanted.size:
            raise ClaimRefused(f"{wanted.kind} {wanted.name!r} is in use with a size of {line.size}, not {wanted.size}")
        if sized and line.size <= 0:
            raise ClaimRefused(f"{wanted.kind} {wanted.name!r} needs a size; 1 is the least")
        if wanted.kind is ClaimKind.SEMAPHORE and not 0 < wanted.permits <= line.size:
            raise ClaimRefused(
                f"semaphore {wanted.name!r} has {line.size} permits; a request for {wanted.permits} is invalid"
            )
        return line

    def _succeed(self, line: ClaimQueue, before: Claim, claim: Claim) -> None:
        """Give a barrier participant that returns, as after a crash, the place and token of its previous claim."""
        now = msgspec.structs.replace(claim, token=before.token)
        for claims in (line.holders, line.waiting):
            claims[:] = [now if each is before else each for each in claims]
        self._bytes -= _weight(before)
        self._disown(before)
        self._owned.setdefault(now.session, {})[now.number] = line
        line.changed = now.number
        self._on_line(line, (before.number,))

    def _leave(
        self, kind: ClaimKind, name: str, number: int, done: bool, index: int, unseen: bool = False
    ) -> Claim | None:
        line = self._lines.get((kind, name))
        claim = line.find(number) if line is not None else None
        if line is None or claim is None:
            return None
        self._remove(line, claim, done=done, unseen=unseen)
        self._disown(claim)
        self._admit(line, index, [number])
        return claim

    def _tell(self, told: Tell, index: int) -> Claim | None:
        line = self._lines.get((told.kind, told.name))
        claim = line.find(told.claim) if line is not None else None
        if line is None or claim is None or claim.token < 0:
            return None
        now = msgspec.structs.replace(claim, value=told.value)
        self._check(line, told.value, _weight(now) - _weight(claim))
        line.replace(now)
        self._bytes += _weight(now) - _weight(claim)
        line.changed = index
        self._on_line(line, ())
        return now

    def _push(self, push: Push, index: int) -> int:
        item = Item(index, push.value)
        line = self._lines.get((ClaimKind.QUEUE, push.name)) or ClaimQueue(ClaimKind.QUEUE, push.name)
        self._check(line, push.value, _weight(item))
        self._hold(line)
        line.items.append(item)
        self._bytes += _weight(item)
        self._admit(line, index)
        return index

    def _resize(self, resize: Resize, index: int) -> int:
        if resize.size < 0:
            raise ClaimRefused(f"a semaphore cannot have {resize.size} permits")
        line = self._lines.get((ClaimKind.SEMAPHORE, resize.name)) or ClaimQueue(ClaimKind.SEMAPHORE, resize.name)
        self._check(line, b"", 0)
        size = resize.size or line.said or line.size
        wanted = max((claim.permits for claim in line.waiting), default=0)
        if size < wanted:
            raise ClaimRefused(f"a waiter needs {wanted} permits of semaphore {resize.name!r}, and would wait for ever")
        self._hold(line)
        line.size, line.is_fixed = size, resize.size > 0
        self._admit(line, index)
        return line.size

    # -- bookkeeping

    def _admit(self, line: ClaimQueue, index: int, gone: Iterable[int] = ()) -> None:
        """Finish a change: admit the claims that may hold, delete the queue if it is unused, and report the change."""
        settled = [*gone, *(claim.number for claim in line.admit(index))]
        line.changed = index
        if line.is_over:
            del self._lines[line.kind, line.name]
            self._bytes -= _weight(line)
        self._on_line(line, settled)

    def _hold(self, line: ClaimQueue) -> None:
        if (line.kind, line.name) not in self._lines:
            self._lines[line.kind, line.name] = line
            self._bytes += _weight(line)

    def _remove(self, line: ClaimQueue, claim: Claim, *, done: bool = False, unseen: bool = False) -> None:
        line.remove(claim, done=done, unseen=unseen)
        self._bytes -= _weight(claim)
        if claim.item is not None and not done:
            self._bytes += _weight(claim.item)

    def _disown(self, claim: Claim) -> None:
        mine = self._owned[claim.session]
        del mine[claim.number]
        if not mine:
            del self._owned[claim.session]

    def _check(self, line: ClaimQueue, value: bytes, added: int) -> None:
        """Raise `ClaimRefused` if the queue's name, `value`, or `added` further bytes exceed a limit."""
        name = line.name
        if (line.kind, name) not in self._lines:
            added += _weight(line)
        if not 0 < len(name.encode()) <= self._name_bytes_max:
            raise ClaimRefused(f"a name may have 1 to {self._name_bytes_max} bytes: {name[:40]!r}", is_limit=True)
        if len(value) > self._value_bytes_max:
            raise ClaimRefused(f"a value of {len(value)} bytes exceeds {self._value_bytes_max}", is_limit=True)
        if added > 0 and self._bytes + added > self._bytes_max:
            raise ClaimRefused(
                f"{self._bytes} bytes are held in locks and queues, {added} more exceed {self._bytes_max}",
                is_limit=True,
            )


def _weight(thing: ClaimQueue | Claim | Item) -> int:
    if isinstance(thing, ClaimQueue):
        return _CLAIM_BYTES + len(thing.name.encode())
    if isinstance(thing, Item):
        return _CLAIM_BYTES + len(thing.value)
    held = 0 if thing.item is None else _weight(thing.item)
    return _CLAIM_BYTES + len(thing.value) + len(thing.party.encode()) + held
