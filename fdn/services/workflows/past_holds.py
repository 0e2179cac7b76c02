"""Stand-ins for the holds of the cluster's locks and semaphores, in blocks that a workflow has already left.

Such a block only receives stored outcomes. So a replay need not wait for the lock's present holder.

A block that has not ended needs the real lock, which takes time. Whatever cancelled the code inside the block must not
overtake that wait, or the block's clean-up would be skipped. So the head has a *mark* for each open hold.
"""

import asyncio
import collections
import zlib
from collections.abc import Mapping
from typing import Any, Final, cast

from fdn.coordination.locks.claim_ticket import ClaimSpec, ClaimTicket
from fdn.coordination.locks.claims import Acquire, Hold
from fdn.coordination.locks.lease import LeaseState

__all__ = ("Marks", "PastHolds", "Request")

type Request = tuple[ClaimSpec, int]  # with its occurrence in the pass
type Marks = dict[str, tuple[int, float]]  # as in `WorkflowRow.timers`: the last outcome before a grant, and a digest

_MARK: Final = "hold "  # followed by a slot, which later holds reuse
_MARKS_MAX: Final = 32
_FREE: Final = (0, -1.0)  # matches no digest


class PastHolds:
    """The requests of one pass. Its branches exclude each other as in the first run.

    Args:
        timers: The head's timers, which include the marks.

    Attributes:
        ended: The requests whose stand-in the code has released.
        undecided: The number of requests that wait to learn whether they get a stand-in.
    """

    def __init__(self, timers: Mapping[str, tuple[int, float]]) -> None:
        self.ended: set[Request] = set()
        self.undecided = 0
        self._granted_after = {digest: after for key, (after, digest) in timers.items() if key.startswith(_MARK)}
        self._retaking: dict[Request, int] = {}  # the marked requests that wait for the cluster, with their positions
        self._held: dict[ClaimTicket, tuple[int, float]] = {}
        self._sent: Marks = {}
        self._counts = collections.Counter[ClaimSpec]()
        self._gates: dict[tuple[str, str], asyncio.Semaphore] = {}

    def enter(self, spec: ClaimSpec) -> Request:
        """Register a request."""
        self._counts[spec] += 1
        return spec, self._counts[spec]

    async def stand_in(self, request: Request) -> Hold:
        """Return a hold with the token 0, once the earlier stand-ins leave room for it."""
        spec = request[0]
        gate = asyncio.Semaphore(max(1, spec.size // spec.permits))
        gate = gate if spec.shared else self._gates.setdefault((spec.kind, spec.name), gate)
        await gate.acquire()
        return Hold(cast("ClaimTicket", _PastTicket(request, gate, self.ended)))

    async def take(self, request: Request, acquire: Acquire, wait_limit_s: float) -> Hold | None:
        """Return a real hold, once the earlier stand-ins leave room for it.

        A marked request waits for at least `wait_limit_s`, because it has not timed out in the earlier run.
        """
        spec = request[0]
        if (gate := self._gates.get((spec.kind, spec.name))) is not None:
            await gate.acquire()
            gate.release()
        if (after := self._granted_after.get(_digest(request))) is not None:
            self._retaking[request] = after
        try:
            return await acquire(0.0 if after is None else wait_limit_s)
        finally:
            self._retaking.pop(request, None)

    def mark(self, request: Request, hold: Hold, position: int) -> None:
        """Record that the code has got a real hold after the outcome `position`."""
        self._held = {ticket: it for ticket, it in self._held.items() if not ticket.is_released}
        digest = _digest(request)
        self._held[hold._ticket] = self._granted_after.get(digest, position), digest

    def take_marks(self) -> Marks:
        """Return the marks that the leader must store, because a hold has begun or ended."""
        held = [it for ticket, it in self._held.items() if not ticket.is_released][:_MARKS_MAX]
        sent, self._sent = self._sent, {f"{_MARK}{slot}": it for slot, it in enumerate(held)}
        return {key: it for key, it in (dict.fromkeys(sent, _FREE) | self._sent).items() if sent.get(key) != it}

    def is_behind(self, position: int) -> bool:
        """Return whether a branch waits for a hold that an earlier run may have had at the outcome `position`.

        A wait for another branch's hold does not count, because that branch must go on.
        """
        due = {(spec.kind, spec.name) for (spec, _), after in self._retaking.items() if after <= position}
        own = ((it.spec.kind, it.spec.name) for it in self._held if not it.is_released)
        return bool(self.undecided or (due and due.difference(own)))


def _digest(request: Request) -> float:
    spec, occurrence = request
    return float(zlib.crc32(f"{spec.kind} {spec.name} {spec.shared} {spec.permits} {occurrence}".encode()))


class _PastTicket:
    """The part of `ClaimTicket` that a `Hold` needs for a block."""

    token = attempt = 0
    is_released = False

    def __init__(self, request: Request, gate: asyncio.Semaphore, ended: set[Request]) -> None:
        self.spec, self.value = request[0], request[0].value
        self._request, self._gate, self._ended = request, gate, ended

    @property
    def state(self) -> LeaseState:
        return LeaseState.EXPIRED if self.is_released else LeaseState.SAFE

    def note_worker(self) -> None:
        pass

    async def set_value(self, value: bytes) -> bool:
        return True

    async def release(self, done: bool) -> bool:
        self.release_in_background()
        return True

    def release_in_background(self, **_: Any) -> None:
        if not self.is_released:
            self.is_released = True
            self._ended.add(self._request)
            self._gate.release()
