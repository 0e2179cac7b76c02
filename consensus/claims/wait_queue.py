"""The wait queue of one lock, semaphore, election, barrier or job queue: its holders, waiters and admission rule.

A claim is one holder or waiter, and its number is the log index of its request. Its admission gives it a
token, by the rules of `fdn.consensus.claims.fencing_tokens`.

Waiters are admitted strictly in queue order, so a first waiter that must wait blocks all others:

- A lock or an election admits a claim if it has no holder. A shared claim also joins shared holders.
- A semaphore admits a claim if its permits fit beside those of the holders.
- A job queue admits a claim if an item waits, and gives it the oldest item.
- A barrier admits `size` claims at once, after all holders of the previous round have left.

An *absent* waiter, whose owner is disconnected or dead, is skipped. It keeps its place until its session ends.
"""

import bisect

import msgspec

from fdn.consensus.claims.fencing_tokens import issue_token
from fdn.consensus.claims.operations import UNSEEN, Claim, ClaimKind, Item

__all__ = ("ClaimQueue",)


class ClaimQueue(msgspec.Struct, array_like=True):
    """The holders and waiters of one named primitive.

    Attributes:
        kind: Selects the admission rule.
        name: The name of the primitive, unique within its kind.
        size: A barrier's number of participants, or a semaphore's number of permits.
        is_fixed: Whether a `ResizeSemaphore` set the size. The size is then kept while the queue is empty.
        token: The largest fencing token that was issued.
        holders: The admitted claims, in order of admission.
        waiting: The waiting claims, the next one first.
        items: The items of a job queue that no claim holds, sorted by number.
        changed: The log index of the last command that changed this queue.
        said: The size that the latest claim stated. It applies once a `ResizeSemaphore` is undone.
        absent: The numbers of the absent waiters, sorted.
    """

    kind: ClaimKind
    name: str
    size: int = 0
    is_fixed: bool = False
    token: int = 0
    holders: list[Claim] = []
    waiting: list[Claim] = []
    items: list[Item] = []
    changed: int = 0
    said: int = 0
    absent: list[int] = []

    @property
    def is_unused(self) -> bool:
        """Whether the queue has no claims, items or fixed size, so that the table can delete it."""
        return not (self.holders or self.waiting or self.items or self.is_fixed)

    def claims(self) -> list[Claim]:
        """Return the holders, followed by the waiters."""
        return [*self.holders, *self.waiting]

    def find(self, number: int) -> Claim | None:
        """Return the claim with this number, or None."""
        return next((claim for claim in self.claims() if claim.number == number), None)

    def enqueue(self, claim: Claim) -> None:
        """Insert a waiter. Claims with `first` come before all others, and each group is sorted by number."""
        bisect.insort(self.waiting, claim, key=_order)

    def replace(self, claim: Claim) -> None:
        """Replace the claim that has this claim's number."""
        for claims in (self.holders, self.waiting):
            claims[:] = [claim if each.number == claim.number else each for each in claims]

    def remove(self, claim: Claim, *, done: bool = False, unseen: bool = False) -> None:
        """Remove a claim. Unless `done`, an item that it holds returns to its old position in the queue."""
        if claim.token:
            self.holders.remove(claim)
        else:
            self.waiting.remove(claim)
            self.forget_absence(claim)
        if claim.item is not None and not done:
            # A delivery that no worker has seen does not count as an attempt: subtract 1 for it.
            attempt = claim.item.attempt - (unseen or claim.value == UNSEEN)
            bisect.insort(self.items, msgspec.structs.replace(claim.item, attempt=attempt), key=_number)

    def forget_absence(self, claim: Claim) -> None:
        """Drop the mark of a waiter that has left the queue."""
        if claim.number in self.absent:
            self.absent.remove(claim.number)

    def admit(self, index: int) -> list[Claim]:
        """Admit every claim that may hold now, and return these claims in their new state.

        Args:
            index: The log index of the command that is being applied.
        """
        if self.kind is ClaimKind.BARRIER and (self.holders or len(self.waiting) - len(self.absent) < self.size):
            return []
        absent = set(self.absent)
        admitted = []
        place = 0
        while place < len(self.waiting):
            claim = self.waiting[place]
            if claim.number in absent:
                place += 1
            elif self._can_admit(claim):
                admitted.append(self._admit_at(place, issue_token(claim, self.kind, self.holders, self.token, index)))
            else:
                break
        return admitted

    def _can_admit(self, claim: Claim) -> bool:
        match self.kind:
            case ClaimKind.BARRIER:
                return len(self.holders) < self.size
            case ClaimKind.QUEUE:
                return bool(self.items)
            case ClaimKind.SEMAPHORE:
                return sum(holder.permits for holder in self.holders) + claim.permits <= self.size
            case _:
                return not self.holders or (claim.shared and self.holders[0].shared)

    def _admit_at(self, place: int, token: int) -> Claim:
        item = None
        if self.kind is ClaimKind.QUEUE:
            item = self.items.pop(0)
            item = msgspec.structs.replace(item, attempt=item.attempt + 1)
        claim = msgspec.structs.replace(self.waiting.pop(place), token=token, item=item)
        self.token = token
        self.holders.append(claim)
        return claim


def _order(claim: Claim) -> tuple[bool, int]:
    return not claim.first, claim.number


def _number(item: Item) -> int:
    return item.number
