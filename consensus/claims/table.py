"""The state machine's table of wait queues: all locks, semaphores, elections, barriers and job queues.

The table applies claim operations, removes the claims of ended sessions, and enforces the size limits. Every member
applies the same log, so all of this must be deterministic. A refused operation changes nothing.

An operation therefore validates first, on a queue that may not be in the table yet, and only then calls `_register`. It
ends with `_admit` if a waiter may have become admissible.

Two fields are derived from the queues, and each operation keeps them equal to what `load` computes after a snapshot:

- `_bytes` is the sum of `_size_of` over all queues, claims and waiting items. A delivered item counts as part of its
  claim, so admission leaves the sum unchanged.
- `_owned` lists each claim under its session.
"""

import bisect
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Final

import msgspec

from fdn.consensus.claims.fencing_tokens import delayed_token, is_valid_token
from fdn.consensus.claims.operations import (
    UNSEEN,
    AddClaim,
    Claim,
    ClaimKind,
    ClaimOperation,
    ClaimRefused,
    Item,
    PushItem,
    RemoveClaim,
    ResizeSemaphore,
    SetClaimValue,
)
from fdn.consensus.claims.wait_queue import ClaimQueue

__all__ = ("ClaimTable", "OnQueueChanged")

_CLAIM_BYTES: Final = 64  # the approximate size of a claim, an item or a queue, without its strings
_RESERVE_DIVISOR: Final = 8  # the reserve for claims is this fraction of `bytes_max`
# The kinds that have a lock delay: a held claim blocks the waiters for a while after its session has ended.
_LOCK_DELAY_KINDS: Final = frozenset({ClaimKind.LOCK, ClaimKind.ELECTION, ClaimKind.SEMAPHORE})

OnQueueChanged = Callable[[ClaimQueue, Collection[int]], None]


class ClaimTable:
    """Applies operations to the wait queues of one state machine. It is deterministic.

    Args:
        bytes_max: The limit for all claims, items and their values together.
        value_bytes_max: The limit for one value.
        name_bytes_max: The limit for one name.
        on_queue_changed: Called with each queue that has changed, and the numbers of its claims that were admitted or
            removed.

    Attributes:
        has_reserve: Whether claims may exceed `bytes_max` by an eighth. Items never may, so a full queue can drain.
    """

    def __init__(
        self,
        bytes_max: int,
        value_bytes_max: int,
        name_bytes_max: int,
        on_queue_changed: OnQueueChanged = lambda queue, settled: None,
    ) -> None:
        self._bytes_max = bytes_max
        self._value_bytes_max = value_bytes_max
        self._name_bytes_max = name_bytes_max
        self._on_queue_changed = on_queue_changed
        self._queues: dict[tuple[ClaimKind, str], ClaimQueue] = {}
        self._owned: dict[int, dict[int, ClaimQueue]] = {}  # by session, then by claim number
        self._bytes = 0
        self.has_reserve = False

    @property
    def size(self) -> int:
        """The approximate size of all queues, claims and items, in bytes."""
        return self._bytes

    @property
    def needs_reserve(self) -> bool:
        """Whether the table is half full, and has no reserve for claims yet."""
        return not self.has_reserve and 2 * self._bytes > self._bytes_max

    def __len__(self) -> int:
        return len(self._queues)

    def __iter__(self) -> Iterator[ClaimQueue]:
        """Iterate over the wait queues in order of creation. Callers must not modify any queue of this table."""
        return iter(self._queues.values())

    def get(self, kind: ClaimKind, name: str) -> ClaimQueue | None:
        """Return a wait queue, or None if it does not exist."""
        return self._queues.get((kind, name))

    def holds(self, kind: ClaimKind, name: str, token: int) -> bool:
        """Return whether a claim holds the primitive with this token."""
        queue = self._queues.get((kind, name))
        return queue is not None and is_valid_token(token, queue.holders)

    def apply(self, operation: ClaimOperation, index: int, session: int) -> Claim | int | None:
        """Apply an operation, and return the result that the operation's class documents.

        Raises:
            ClaimRefused: The operation is invalid or exceeds a limit, and nothing has changed.
        """
        match operation:
            case AddClaim():
                return self._add_claim(operation, index, operation.session or session)
            case RemoveClaim(kind=kind, name=name, claim=number, done=done, unseen=unseen):
                return self._remove_claim(kind, name, number, done, index, unseen)
            case SetClaimValue():
                return self._set_value(operation, index)
            case PushItem():
                return self._push(operation, index)
            case ResizeSemaphore():
                return self._resize(operation, index)

    def end_sessions(self, successors: Mapping[int, int], index: int) -> None:
        """Remove the claims of ended sessions, and then admit waiters. No claim of an ended session is admitted.

        Args:
            successors: For each ended session, the session that takes over its held locks, leaderships and permits, or
                0 for none. This implements the lock delay, during which no waiter gets them. The old holder's fencing
                token becomes invalid in either case.
            index: The log index of the command that is being applied.
        """
        # For each affected queue, the numbers of the claims that were removed or entered their lock delay.
        settled: dict[tuple[ClaimKind, str], list[int]] = {}
        for session, successor in successors.items():
            for number, queue in self._owned.pop(session, {}).items():
                claim = queue.find(number)
                assert claim is not None
                settled.setdefault((queue.kind, queue.name), []).append(number)
                if successor and claim.token and queue.kind in _LOCK_DELAY_KINDS:
                    queue.replace(msgspec.structs.replace(claim, session=successor, token=delayed_token(claim.token)))
                    self._owned.setdefault(successor, {})[number] = queue
                else:
                    self._remove(queue, claim)
        for key, numbers in settled.items():
            self._admit(self._queues[key], index, numbers)

    def set_absent(self, kind: ClaimKind, name: str, numbers: Collection[int], index: int) -> None:
        """Replace the absent waiters of a wait queue, and then admit waiters. Holders are never absent."""
        if (queue := self._queues.get((kind, name))) is not None:
            queue.absent = sorted({claim.number for claim in queue.waiting}.intersection(numbers))
            self._admit(queue, index)

    # -- snapshots and restores

    def load(self, queues: Iterable[ClaimQueue]) -> None:
        """Replace the whole content with these wait queues."""
        self._queues = {(queue.kind, queue.name): queue for queue in queues}
        self._owned = {}
        self._bytes = 0
        for queue in self._queues.values():
            self._bytes += _size_of(queue) + sum(map(_size_of, queue.items))
            for claim in queue.claims():
                self._bytes += _size_of(claim)
                self._owned.setdefault(claim.session, {})[claim.number] = queue

    def refill(self, name: str, after: int, items: Collection[Item], index: int) -> int:
        """Replace a queue's waiting items above the number `after`. Returns the number of its waiting items.

        Raises:
            ClaimRefused: The items exceed a limit, and nothing has changed.
        """
        queue = self._queues.get((ClaimKind.QUEUE, name)) or ClaimQueue(ClaimKind.QUEUE, name)
        kept = bisect.bisect_right(queue.items, after, key=lambda item: item.number)
        added = sum(map(_size_of, items)) - sum(map(_size_of, queue.items[kept:]))
        self._check_limits(queue, max((item.value for item in items), key=len, default=b""), added, is_item=True)
        self._register(queue)
        queue.items[kept:] = items
        self._bytes += added
        self._admit(queue, index)
        return len(queue.items)

    # -- operations

    def _add_claim(self, request: AddClaim, index: int, session: int) -> Claim | None:
        if request.again and (duplicate := self._find_duplicate(request, session)):
            return duplicate
        queue = self._queue_for(request)
        # The claim's number is the log index, and its token is 0 until it is admitted.
        claim = Claim(
            index,
            session,
            0,
            request.permits,
            request.shared,
            request.first,
            request.party,
            request.value,
            request.asked_ms,
        )
        self._check_limits(queue, request.value + request.party.encode(), _size_of(claim))
        self._register(queue)
        # `said` is the size that the latest claim stated; `_resize` falls back to it.
        queue.said = max(0, request.size)
        self._bytes += _size_of(claim)
        previous_claim = None
        if request.kind is ClaimKind.BARRIER and request.party:
            previous_claim = next((each for each in queue.claims() if each.party == request.party), None)
        if previous_claim is not None:
            self._replace_participant(queue, previous_claim, claim)
        else:
            queue.enqueue(claim)
            self._owned.setdefault(session, {})[index] = queue
            self._admit(queue, index)
        found = queue.find(index)
        assert found is not None
        # A token of 0 means that the claim was not admitted.
        if not found.token and not request.waits:
            # The first `index` is the claim's number, and False is `done`.
            self._remove_claim(request.kind, request.name, index, False, index)
            return None
        if found.item is not None and found.value == UNSEEN:  # the reply carries the item to a worker that is awake
            return self._set_value(SetClaimValue(request.kind, request.name, index, b""), index)
        return found

    def _find_duplicate(self, request: AddClaim, session: int) -> Claim | None:
        """Return the claim that an earlier attempt of the same request has created, or None."""
        queue = self._queues.get((request.kind, request.name))
        claims = [] if queue is None else queue.claims()
        return next((it for it in claims if (it.session, it.asked_ms) == (session, request.asked_ms)), None)

    def _queue_for(self, request: AddClaim) -> ClaimQueue:
        """Validate a request, and return its wait queue. A new queue is not added to the table yet."""
        sized = request.kind in (ClaimKind.BARRIER, ClaimKind.SEMAPHORE)
        queue = self._queues.get((request.kind, request.name))
        if queue is None:
            queue = ClaimQueue(request.kind, request.name, request.size if sized else 0)
        elif sized and not queue.is_fixed and queue.size != request.size:
            raise ClaimRefused(
                f"{request.kind} {request.name!r} is in use with a size of {queue.size}, not {request.size}"
            )
        if sized and queue.size <= 0:
            raise ClaimRefused(f"{request.kind} {request.name!r} needs a size; 1 is the least")
        if request.kind is ClaimKind.SEMAPHORE and not 0 < request.permits <= queue.size:
            raise ClaimRefused(
                f"semaphore {request.name!r} has {queue.size} permits; a request for {request.permits} is invalid"
            )
        return queue

    def _replace_participant(self, queue: ClaimQueue, before: Claim, claim: Claim) -> None:
        """Give a barrier participant that returns, as after a crash, the place and token of its previous claim."""
        updated = msgspec.structs.replace(claim, token=before.token)
        for claims in (queue.holders, queue.waiting):
            claims[:] = [updated if each is before else each for each in claims]
        self._bytes -= _size_of(before)
        self._disown(before)
        self._owned.setdefault(updated.session, {})[updated.number] = queue
        queue.forget_absence(before)
        self._admit(queue, updated.number, [before.number])

    def _remove_claim(
        self, kind: ClaimKind, name: str, number: int, done: bool, index: int, unseen: bool = False
    ) -> Claim | None:
        queue = self._queues.get((kind, name))
        claim = queue.find(number) if queue is not None else None
        if queue is None or claim is None:
            return None
        self._remove(queue, claim, done=done, unseen=unseen)
        self._disown(claim)
        self._admit(queue, index, [number])
        return claim

    def _set_value(self, operation: SetClaimValue, index: int) -> Claim | None:
        queue = self._queues.get((operation.kind, operation.name))
        claim = queue.find(operation.claim) if queue is not None else None
        # A negative token marks a claim in its lock delay: its owner's session has ended.
        if queue is None or claim is None or claim.token < 0:
            return None
        updated = msgspec.structs.replace(claim, value=operation.value)
        self._check_limits(queue, operation.value, _size_of(updated) - _size_of(claim))
        queue.replace(updated)
        self._bytes += _size_of(updated) - _size_of(claim)
        queue.changed = index
        self._on_queue_changed(queue, ())
        return updated

    def _push(self, push: PushItem, index: int) -> int:
        item = Item(index, push.value)
        queue = self._queues.get((ClaimKind.QUEUE, push.name)) or ClaimQueue(ClaimKind.QUEUE, push.name)
        self._check_limits(queue, push.value, _size_of(item), is_item=True)
        self._register(queue)
        queue.items.append(item)
        self._bytes += _size_of(item)
        self._admit(queue, index)
        return index

    def _resize(self, resize: ResizeSemaphore, index: int) -> int:
        if resize.size < 0:
            raise ClaimRefused(f"a semaphore cannot have {resize.size} permits")
        queue = self._queues.get((ClaimKind.SEMAPHORE, resize.name)) or ClaimQueue(ClaimKind.SEMAPHORE, resize.name)
        self._check_limits(queue, b"", 0)
        # A size of 0 lifts the fixed size: the size that the latest claim stated applies, or else the current one.
        size = resize.size or queue.said or queue.size
        wanted = max((claim.permits for claim in queue.waiting), default=0)
        if size < wanted:
            raise ClaimRefused(f"a waiter needs {wanted} permits of semaphore {resize.name!r}, and would wait for ever")
        self._register(queue)
        queue.size, queue.is_fixed = size, resize.size > 0
        self._admit(queue, index)
        return queue.size

    # -- bookkeeping

    def _admit(self, queue: ClaimQueue, index: int, gone: Iterable[int] = ()) -> None:
        """Finish a change: admit the claims that may hold, delete the queue if it is unused, and report the change."""
        settled = [*gone, *(claim.number for claim in queue.admit(index))]
        queue.changed = index
        if queue.is_unused:
            del self._queues[queue.kind, queue.name]
            self._bytes -= _size_of(queue)
        self._on_queue_changed(queue, settled)

    def _register(self, queue: ClaimQueue) -> None:
        if (queue.kind, queue.name) not in self._queues:
            self._queues[queue.kind, queue.name] = queue
            self._bytes += _size_of(queue)

    def _remove(self, queue: ClaimQueue, claim: Claim, *, done: bool = False, unseen: bool = False) -> None:
        queue.remove(claim, done=done, unseen=unseen)
        self._bytes -= _size_of(claim)
        # An unfinished item returns to the queue, but its size was just subtracted as part of the claim's.
        if claim.item is not None and not done:
            self._bytes += _size_of(claim.item)

    def _disown(self, claim: Claim) -> None:
        owned = self._owned[claim.session]
        del owned[claim.number]
        if not owned:
            del self._owned[claim.session]

    def _check_limits(self, queue: ClaimQueue, value: bytes, added: int, *, is_item: bool = False) -> None:
        """Raise `ClaimRefused` if the queue's name, `value`, or `added` further bytes exceed a limit."""
        name = queue.name
        if (queue.kind, name) not in self._queues:
            added += _size_of(queue)
        if not 0 < len(name.encode()) <= self._name_bytes_max:
            raise ClaimRefused(f"a name may have 1 to {self._name_bytes_max} bytes: {name[:40]!r}", is_limit=True)
        if len(value) > self._value_bytes_max:
            raise ClaimRefused(f"a value of {len(value)} bytes exceeds {self._value_bytes_max}", is_limit=True)
        bytes_max = self._bytes_max
        if self.has_reserve and not is_item:
            bytes_max += bytes_max // _RESERVE_DIVISOR
        if added > 0 and self._bytes + added > bytes_max:
            raise ClaimRefused(
                f"{self._bytes} bytes are held in locks and queues, {added} more exceed {bytes_max}",
                is_limit=True,
            )


def _size_of(thing: ClaimQueue | Claim | Item) -> int:
    if isinstance(thing, ClaimQueue):
        return _CLAIM_BYTES + len(thing.name.encode())
    if isinstance(thing, Item):
        return _CLAIM_BYTES + len(thing.value)
    held = 0 if thing.item is None else _size_of(thing.item)
    return _CLAIM_BYTES + len(thing.value) + len(thing.party.encode()) + held
