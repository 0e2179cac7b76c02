"""Stand-ins for the holds of the cluster's locks and semaphores, in blocks that a workflow has already left.

Such a block only receives stored outcomes. So a replay need not wait for the lock's present holder.
"""

import asyncio
import collections
from typing import Any, cast

from fdn.coordination.locks.claim_ticket import ClaimSpec, ClaimTicket
from fdn.coordination.locks.claims import Hold
from fdn.coordination.locks.lease import LeaseState

__all__ = ("PastHolds", "Request")

type Request = tuple[ClaimSpec, int]  # with its occurrence in the pass


class PastHolds:
    """The requests of one pass. Its branches exclude each other as in the first run.

    Attributes:
        ended: The requests whose stand-in the code has released.
    """

    def __init__(self) -> None:
        self.ended: set[Request] = set()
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

    async def await_room(self, spec: ClaimSpec) -> None:
        """Wait until the earlier stand-ins leave room for a real hold."""
        if (gate := self._gates.get((spec.kind, spec.name))) is not None:
            await gate.acquire()
            gate.release()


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
