"""A pass through a workflow's code without effects. It shows what changed code would do with a history."""

import math
from typing import Final

import msgspec

from fdn.services.tasks.records import MARKER, StepRow
from fdn.services.workflows.calls import Call
from fdn.services.workflows.cursor import FlowCursor
from fdn.services.workflows.playing import Body, Pass

__all__ = ("Rehearsal",)

_STAND_INS_MAX: Final = 1000  # the code may loop until a step's result changes
_FALSE: Final = msgspec.msgpack.encode(False)


class Rehearsal(Pass):
    """Gives each new call and each open wait a stand-in: a stored result of the same name, or None.

    Attributes:
        adopted: The keys of the entries that calls have taken under another key, by the call's own key.
        new: The calls without an entry, by key.
    """

    def __init__(self, real: Pass) -> None:
        history = real.history
        super().__init__(real.name, real.id, real.build, FlowCursor(history.head, history.steps.values(), real.build))
        self.adopted: dict[str, str] = {}
        self.new: dict[str, Call] = {}
        self._results = {(it.kind, it.name): it.packed for it in history.steps.values() if it.state == "succeeded"}
        self._unreached = set(history.unmatched)  # by the real pass
        self._heirs: dict[str, str] = {}  # the reverse of `adopted`
        self._inserted: set[str] = set()
        self._pending: list[str] = []  # the new calls since the last match
        self._certain: list[Call] = []  # the new calls before the first stand-in that may differ from the truth
        self._is_certain = True
        self._trouble = ""

    async def run(self, body: Body) -> None:
        """Play the code until it has matched the whole history, or goes no further."""
        task = self._begin(body)
        try:
            await self._settle()
            error = task.exception() if task.done() and not task.cancelled() else None
            if error is not None or self._parking:
                self._inserted.update(self._pending if self.history.unmatched else ())
                self._trouble = self._parking or self._bug(error)
            elif task.done() or self._restart is not None:
                self._trouble = self.history.cut_short(restarts=self._restart is not None)
        finally:
            await self._unload(task)

    def is_inserted(self, call: Call) -> bool:
        """Return whether the code goes on to entries of the history after a new call, or may do so."""
        return call.row.key in self._inserted

    def misfit(self, call: Call) -> str:
        """Return why a new call may repeat a stored one."""
        return self.history.misfit(call, is_inserted=self.is_inserted(call))

    def certain_misfit(self) -> str:
        """Return why the code will not fit its history, whatever its new steps return."""
        found = (self.misfit(it) for it in self._certain if it.row.key in self.new)
        return next(filter(None, found), self._trouble if self._is_certain else "")

    def find(self, call: Call) -> StepRow | None:
        history, key = self.history, call.row.key
        if key in self._heirs:  # the entry's own call has come after all
            del self.adopted[former := self._heirs.pop(key)]
            self.new[former] = history.calls[former]
            self.new[former].row.key = former
            self._inserted.add(former)
            self._is_certain = False
        elif key not in history.steps and (predecessor := history.predecessor(call)) is not None:
            self.adopted[key], self._heirs[predecessor.key] = predecessor.key, key
        known = history.match(call, self.adopted.get(key, key))
        if known is None:
            self.new[key] = call
            self._pending.append(key)
            self._certain += [call] * self._is_certain
        elif known.key in self._unreached:
            self._inserted.update(self._pending)
            self._pending.clear()
        return known

    async def admit(self, call: Call) -> StepRow | None:
        if not (self.history.unmatched or self._heirs) or len(self.new) >= _STAND_INS_MAX:
            await self.stall()
        self.history.place(call, "inserted")
        if call.row.kind != "race":
            await self.turn(msgspec.structs.replace(call.row, sequence=-len(self.new)))
        return self._stand_in(call)

    async def wait(self, call: Call) -> StepRow:
        if not self.history.unmatched:
            await self.stall()
        await self._take_turn(math.inf, self.history.steps[call.row.key].sequence)
        return msgspec.structs.replace(self._stand_in(call), sequence=self.history.head.sequence + 1)

    def _stand_in(self, call: Call) -> StepRow:
        row = call.row
        self._is_certain &= call.returns_nothing and "/" not in row.key
        packed = _FALSE if row.key.startswith(MARKER) else self._results.get((row.kind, row.name), b"")
        return msgspec.structs.replace(row, state="succeeded", packed=packed)
