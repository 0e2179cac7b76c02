"""The observer of the scenario `streams`: it knows every disk and every commit, and checks the guarantees."""

from typing import Any, Final

import msgspec

from fdn.consensus.storage.mark import Trust
from fdn.services.log.placement import is_majority
from fdn.services.log.records import FOLDED, EventBatch, StreamPolicy, StreamRow, apply_changes, events_of, node_of
from fdn.services.log.store import StreamStore
from tools.sim.report import Violation
from tools.sim.simulation import Simulation

__all__ = ("FAULTS_S", "PUBLISHERS", "READER", "REGISTER", "UID", "StreamRun", "store_names")

FAULTS_S: Final = 12.0
UID: Final = "u"
REGISTER: Final = "consensus"
PUBLISHERS: Final = ("p1", "p2")
READER: Final = "reader"
_FIGURES: Final = "repairs torn_writes lost_copies flipped_bits restores snapshots hangs replaced compactions read"


def store_names(count: int) -> list[str]:
    """Return the names of the storing nodes."""
    return [f"n{number + 1}" for number in range(count)]


class StreamRun:
    """The register's row, and all that an observer knows.

    Attributes:
        transactions: The writes of all transactions. A disk's record is a position in this list.
        stores: By copy. Each store holds only what is synced.
        marks: The mark file of each copy: its progress and its trust.
        forgot: The copy that has gone back in time and has not caught up, with the index that it had.
        stuck: The nodes whose disk hangs, or whose events port is blocked.
        to_replace: The machines that are still to be replaced. The first one retires.
    """

    def __init__(self, simulation: Simulation, count: int) -> None:
        self.simulation = simulation
        self.names = store_names(count)
        self.copy_of = {name: f"{name}/0" for name in self.names}
        limit = [{}, {"events_max": 20}, {"bytes_max": 1500}][simulation.world.seed % 3]
        policy = StreamPolicy(copies=min(3, count), **limit)  # type: ignore[arg-type]
        self.row = StreamRow("s", UID, 1, policy, epoch=1, copies=tuple(self.copy_of.values())[:3])
        self.transactions: list[list[Any]] = []
        self.stores: dict[str, StreamStore] = {}
        self.marks: dict[str, tuple[tuple[int, int], Trust]] = {}
        self.forgot: dict[str, int] = {}
        self.stuck: dict[str, str] = {}
        self.to_replace: list[str] = []
        self.made: dict[tuple[int, int], tuple[EventBatch, int]] = {}  # by epoch and index, with the previous epoch
        self.committed: list[EventBatch] = []
        self.acknowledged: list[str] = []
        self.figures = dict.fromkeys(_FIGURES.split(), 0)
        self._disks = 0

    @property
    def is_calm(self) -> bool:
        return self.simulation.world.elapsed_s > FAULTS_S

    @property
    def may_lose_a_disk(self) -> bool:
        """Whether the loss of one more copy's data would still be the loss of a minority."""
        row = self.row
        is_whole = set(row.holders) <= set(self.copy_of.values()) and not self.forgot
        return is_whole and len(row.copies) > 2 and len(row.moving_to or row.copies) > 2 and not self.to_replace

    def set_row(self, row: StreamRow) -> None:
        """Store the next version of the row, and tell the nodes."""
        if row.version == self.row.version + 1:
            register = self.simulation.processes[REGISTER]
            register.note("row", row.epoch, row.leader, row.sealed, row.copies, row.moving_to, row.committed)
            self.figures["repairs"] += row.copies != self.row.copies
            self.row = row
            self.check_majority()
            for name in self.names:
                register.send(name, row)

    def new_disk(self, name: str) -> None:
        """Give a crashed machine an empty disk, and thereby a new copy."""
        self._disks += 1
        self.forgot.pop(self.copy_of[name], None)
        self.copy_of[name] = f"{name}/{self._disks}"
        self.simulation.processes[name].disk.wipe()

    def on_commit(self, epoch: int, index: int) -> None:
        """Check that a commit extends the one history, and is on a majority of disks."""
        new = []
        while index > len(self.committed):
            batch, epoch = self.made[epoch, index]
            new.append(batch)
            index -= 1
        if index and self.committed[index - 1].epoch != epoch:
            raise Violation(f"lost: epoch {epoch} replaced the committed batch {index}")
        self.committed += reversed(new)
        self.check_majority()

    def check_majority(self) -> None:
        if self.committed:
            last, living = self.committed[-1], self.copy_of.values()
            # The loss of a minority of disks is allowed.
            holders = [it for it in self.row.copies if it not in living or it in self.forgot or self.holds(it, last)]
            if not is_majority(holders, self.row.copies):
                raise Violation(f"committed batch {len(self.committed)} is only on {holders} of {self.row.copies}")

    def holds(self, copy: str, batch: EventBatch) -> bool:
        """Return whether a copy's disk has a batch, or has had it before retention."""
        base, batches = self.stores[copy].fetch(UID, batch.index - 1, batch.index)
        return base is not None or (bool(batches) and _is_same(batches[0], batch))

    def check_read(self, batches: list[EventBatch]) -> None:
        """Check that a reader has got committed batches."""
        self.figures["read"] += len(batches)
        for batch in batches:
            if batch.index > len(self.committed) or not _is_same(batch, self.committed[batch.index - 1]):
                raise Violation(f"diverged: a reader got batch {batch.index} of epoch {batch.epoch}")

    def is_done(self) -> bool:
        programs: dict[str, Any] = {name: it.program for name, it in self.simulation.processes.items()}
        if any(programs[name].open for name in PUBLISHERS) or self.row.moving_to or self.to_replace or self.forgot:
            return False
        copies = [programs[node_of(copy)].copy for copy in self.row.copies if copy in self.copy_of.values()]
        is_whole = len(copies) == len(self.row.copies) == self.row.policy.copies
        return is_whole and all(copy and copy.settled == copy.last == len(self.committed) for copy in copies)

    def check_end(self) -> None:
        """Compare what the publishers were told with the history, and the history with each copy's store."""
        events = [event for batch in self.committed for event in events_of(batch)]
        subjects = [event.subject for event in events]
        if missing := set(self.acknowledged) - set(subjects):
            raise Violation(f"lost: the acknowledged events {sorted(missing)}")
        if len(set(subjects)) < len(subjects):
            raise Violation(f"duplicated: {sorted({it for it in subjects if subjects.count(it) > 1})}")
        for process in {it.split(".")[0] for it in subjects} - {"shared"}:
            if (own := [it for it in subjects if it.startswith(f"{process}.")]) != sorted(own):
                raise Violation(f"out of order: {own}")
        if [event.sequence for event in events] != list(range(1, len(events) + 1)):
            raise Violation("out of order: the sequence numbers have a gap")
        state: dict[str, bytes] = {}
        for batch in self.committed:
            apply_changes(state, msgspec.msgpack.decode(batch.changes or FOLDED))
        policy, tip = self.row.policy, self.committed[-1]
        for copy in self.row.copies:
            base, _, found = self.stores[copy].load(UID)
            stored, wanted = self.stores[copy].fetch(UID, 0)[1], self.committed[base.index :]
            self.figures["compactions"] += any(it.changes == FOLDED for it in stored)
            keeps_enough = tip.last - base.last >= (policy.events_max or tip.last + 1) or not base.last
            keeps_enough |= 0 < policy.bytes_max <= tip.total_bytes - base.total_bytes
            if len(stored) != len(wanted) or not all(map(_is_same, stored, wanted)) or not keeps_enough:
                raise Violation(f"lost: the log of {copy} differs from the committed history")
            if found != state:
                raise Violation(f"lost: the state of {copy} differs from the committed history")


def _is_same(stored: EventBatch, made: EventBatch) -> bool:
    if stored.changes == FOLDED:
        made = msgspec.structs.replace(made, changes=FOLDED, time=made.time if made.events else stored.time)
    return stored == made
