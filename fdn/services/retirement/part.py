"""The part that decommissions this node.

A retirement marks the node as retiring, and calls each part's `hand_over` until nothing depends on the node. It then
drains the node, and hands over once more. It can be cancelled until the drain begins.

A retired node keeps running, drained, so that no supervisor restarts it. A restart ends the retirement.
"""

import asyncio
import contextvars
import logging
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec

from fdn.errors import Conflict, DeadlineExceeded, Error, to_wire
from fdn.parts import PartOf
from fdn.runtime.control.request_fields import read
from fdn.runtime.loops.loop_call import run_there
from fdn.runtime.parts.hand_over import PendingMove, RetireReport
from fdn.runtime.parts.part import Part
from fdn.scopes.background import start_task, stop_task

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("RetirementPart", "RetirementStatus")

_log = logging.getLogger(__name__)
_POLL_S: Final = 0.1
# Give up when all moves are blocked for this long. An election, or a new member's record, unblocks them sooner.
_BLOCKED_S: Final = 10.0
_LISTED_MAX: Final = 100  # pending moves in one reply


class _RetireRequest(msgspec.Struct, forbid_unknown_fields=True):
    action: Literal["start", "status", "cancel", "risks"] = "status"


class RetirementStatus(msgspec.Struct, frozen=True):
    """The reply to `fdn.node.retire`. `left` counts the pending moves, of which `pending` lists the first."""

    state: Literal["serving", "retiring", "retired", "failed"]
    pending: Sequence[PendingMove] = ()
    left: int = 0
    moved: Sequence[str] = ()
    error: dict[str, Any] | None = None


class RetirementPart(Part):
    """Runs at most one retirement at a time, on the user's loop."""

    def __init__(self, kernel: "Kernel", declared: PartOf) -> None:
        super().__init__(kernel, declared)
        self._task: asyncio.Task[RetireReport] | None = None
        self._pending: Sequence[PendingMove] = ()
        # an ordered set of all moves that have been pending, for the final report
        self._seen: dict[str, None] = {}
        self._is_draining = False  # a drain cannot be cancelled

    async def close(self) -> None:
        await stop_task(self._task)

    async def handle_request(self, name: str, payload: Any) -> Any:
        action = read(payload or {}, _RetireRequest).action
        return await run_there(self.kernel.loop, self._handle_action(action))

    async def retire(
        self, timeout_s: float | None, progress: Callable[[Sequence[PendingMove]], object] | None
    ) -> RetireReport:
        """Begin a retirement, or join the running one, and wait for its end. See `fdn.Node.retire`."""
        task, loop = self._begin(), self.kernel.loop
        # An empty sequence of the same type, so that the comparison below works.
        began_at, reported = loop.time(), self._pending[:0]
        try:
            # The first set holds the finished tasks, so this polls until the retirement has ended.
            while not (await asyncio.wait([task], timeout=_POLL_S))[0]:
                if progress is not None and reported != self._pending:
                    progress(reported := self._pending)
                if timeout_s is not None and loop.time() - began_at > timeout_s:
                    raise DeadlineExceeded(
                        f"node {self.kernel.identity.name} has not retired within {timeout_s:g} s: "
                        f"{_listed(self._pending) or 'it drains'}",
                        hint="keep the machine, and retire it again with a longer timeout",
                    )
        finally:
            await self._cancel()
        if task.cancelled():
            raise Conflict("the retirement was called off, or the node has stopped", hint="keep the node's data_dir")
        return task.result()

    async def _handle_action(self, action: str) -> RetirementStatus | Sequence[str]:
        if action == "risks":
            risks: Sequence[str] = await self.kernel.parts.risks_of_stop()
            return risks
        if action == "cancel":
            await self._cancel()
        task = self._begin() if action == "start" else self._task
        if task is None or task.cancelled():
            return RetirementStatus("serving")
        if not task.done():
            return RetirementStatus("retiring", self._pending[:_LISTED_MAX], len(self._pending))
        if (error := task.exception()) is not None:
            return RetirementStatus("failed", error=to_wire(error, node=self.kernel.identity.node))
        return RetirementStatus("retired", moved=task.result().moved)

    def _begin(self) -> "asyncio.Task[RetireReport]":
        """Return the task of the running or successful retirement, or start a new one."""
        task = self._task
        if task is None or task.cancelled() or (task.done() and task.exception() is not None):
            # An empty context: the retirement must not inherit the deadline of its first requester.
            task = self._task = start_task(self._run(), name="fdn-retire", context=contextvars.Context())
            # Retrieve the exception, because nothing awaits a retirement that a request has started.
            task.add_done_callback(lambda ended: ended.cancelled() or ended.exception())
        return task

    async def _cancel(self) -> None:
        if self._task is not None and not self._is_draining and self._task.cancel():
            await asyncio.wait([self._task])

    async def _run(self) -> RetireReport:
        kernel, name = self.kernel, self.kernel.identity.name
        began_at, self._seen = kernel.loop.time(), {}
        try:
            # Detect members that have just died, so that none is chosen as a successor.
            await self.ask_all("fdn.node.ping", timeout_s=_BLOCKED_S)
            # True marks this node as retiring, and False below takes the mark back.
            await kernel.host.call(lambda: kernel.consensus.retire(True))
            self._journal(f"{name} retires")
            await self._hand_over()
            self._is_draining = True
            await kernel.node.drain()
            await self._hand_over()  # handlers may have written until the drain ended
        except (Error, asyncio.CancelledError) as error:
            self._pending = ()
            if not self._is_draining:
                kernel.host.post(kernel.consensus.retire, False)
            self._journal(f"{name} does not retire", str(error) or "the retirement was called off")
            raise
        self._journal(f"{name} has retired, and can be stopped")
        return RetireReport(name, tuple(self._seen), round(kernel.loop.time() - began_at, 3))

    async def _hand_over(self) -> None:
        """Wait until each part has handed its state over.

        The parts go in reverse order of declaration, because the later ones need consensus for their moves.

        Raises:
            Conflict: All pending moves have been blocked for `_BLOCKED_S`.
        """
        parts, loop = self.kernel.parts, self.kernel.loop
        for name in reversed(parts.declared):
            moved_at = loop.time()
            while pending := await parts.hand_over(name):
                # It counts as progress if a move has finished, or if some move has no obstacle.
                if len(pending) < len(self._pending) or not all(move.obstacle for move in pending):
                    moved_at = loop.time()
                elif loop.time() - moved_at > _BLOCKED_S:
                    raise Conflict(
                        f"node {self.kernel.identity.name} cannot retire: {_listed(pending)}",
                        hint="keep the machine; start the missing members or a replacement, and retire it again",
                    )
                self._pending = pending
                self._seen.update(dict.fromkeys(move.what for move in pending))
                await asyncio.sleep(_POLL_S)
            self._pending = ()

    def _journal(self, text: str, cause: str = "") -> None:
        _log.info("%s%s", text, cause and f": {cause}")
        self.kernel.journal.write("member", self.kernel.identity.name, text, cause=cause)


def _listed(pending: Sequence[PendingMove]) -> str:
    return "; ".join(map(str, pending[:3])) + (f"; and {len(pending) - 3} more" if pending[3:] else "")
