"""The oracle for absent waiters. It follows the verdicts in the log, and checks the wait queues after each entry."""

from typing import Any

from fdn.consensus.claims import ClaimKind
from fdn.consensus.claims.wait_queue import ClaimQueue
from fdn.consensus.machine import SetAbsentWaiters, decode_command
from fdn.consensus.raft.messages import Entry, EntryKind
from tools.sim.machine_store import MachineStore
from tools.sim.report import Violation

__all__ = ("PresenceCheckingStore",)


class PresenceCheckingStore(MachineStore):
    """A `MachineStore` that raises `Violation` if an absent waiter holds, blocks another waiter, or loses its place."""

    def __init__(self, data: bytes = b"") -> None:
        super().__init__(data)
        self._absent = {(it.kind, it.name): set(it.absent) for it in self.machine.wait_queues}

    def on_entry(self, entry: Entry, now: float) -> Any:
        table = self.machine.wait_queues
        command = decode_command(entry.data) if entry.kind is EntryKind.COMMAND else None
        kept: set[int] = set()
        if isinstance(command, SetAbsentWaiters) and (judged := table.get(command.kind, command.name)) is not None:
            self._absent[command.kind, command.name] = set(command.claims) - {it.number for it in judged.holders}
            kept = {it.number for it in judged.claims()}
        result = super().on_entry(entry, now)
        if ended := kept - {claim.number for queue in table for claim in queue.claims()}:
            raise Violation(f"the verdict at index {entry.index} has ended the claims {sorted(ended)}")
        for queue in table:
            if fault := _fault_of(queue, self._absent.get((queue.kind, queue.name), set())):
                raise Violation(f"{fault} after index {entry.index}: {queue}")
        return result


def _fault_of(queue: ClaimQueue, absent: set[int]) -> str:
    waiting = [it.number for it in queue.waiting]
    if any(it.number in absent for it in queue.holders):
        return "an absent waiter was admitted"
    if waiting != sorted(waiting):
        return "a waiter has lost its place"
    needed = queue.size if queue.kind is ClaimKind.BARRIER else 1
    is_free = bool(queue.items) if queue.kind is ClaimKind.QUEUE else not queue.holders
    return "a present waiter was not admitted" if is_free and len(set(waiting) - absent) >= needed else ""
