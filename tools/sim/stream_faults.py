"""The faults of the scenario `streams` that depend on the stream's row."""

import dataclasses
from collections.abc import Callable
from typing import Any

import msgspec

from fdn.consensus.storage.mark import Trust
from fdn.services.log.records import node_of
from tools.sim.faults import KINDS, Crash, Cut, Fault, Pause, plan
from tools.sim.simulation import Simulation
from tools.sim.stream_watch import FAULTS_S, PUBLISHERS, READER, REGISTER, UID, StreamRun, store_names

__all__ = ("plan_faults",)

_End = Callable[[], object]


@dataclasses.dataclass(frozen=True, slots=True)
class _StreamFault:
    """The fault that the method with the name `kind` begins. `choice` selects its victim or its size."""

    at_s: float
    lasts_s: float
    kind: str
    choice: int

    def begin(self, simulation: Simulation) -> _End:
        register: Any = simulation.processes[REGISTER].program
        end: _End | None = getattr(self, self.kind)(register.run)
        return end or (lambda: None)

    def resize(self, run: StreamRun) -> None:
        copies = min(len(run.names), 3 + self.choice % 3)
        run.set_row(run.row.changed(policy=msgspec.structs.replace(run.row.policy, copies=copies)))

    def leader(self, run: StreamRun) -> _End:
        """A power cut on the leader."""
        return Crash(0.0, 0.0, node_of(run.row.leader or self._victim(run))).begin(run.simulation)

    def depose(self, run: StreamRun) -> _End:
        """The leader keeps hearing only the copy that is the last to start a seal, so it misses the new epoch."""
        if not (row := run.row).leader:
            return self.leader(run)
        others = [node_of(copy) for copy in row.copies if copy != row.leader]
        heal = Cut(0.0, 0.0, (REGISTER, *others[:-1]), (node_of(row.leader),)).begin(run.simulation)
        run.set_row(row.changed(epoch=row.epoch + 1, leader="", boot=0))
        return heal

    def wipe(self, run: StreamRun) -> _End:
        start = Crash(0.0, 0.0, name := node_of(self._victim(run))).begin(run.simulation)
        if run.may_lose_a_disk:
            run.figures["lost_copies"] += 1
            run.new_disk(name)
        return start

    def flip(self, run: StreamRun) -> _End | None:
        """A damaged frame costs a follower the end of its write-ahead log, while the leader is down."""
        if not run.may_lose_a_disk:
            return None
        victim = self._follower(run)
        records = run.simulation.processes[node_of(victim)].disk.records()
        run.figures["flipped_bits"] += 1
        return self._go_back(run, victim, records[: max(0, len(records) - 1 - self.choice % 12)])

    def restore(self, run: StreamRun) -> _End:
        """A follower's directory is backed up now. The backup replaces it at the end, while the leader is down."""
        victim = self._follower(run)
        backup = run.simulation.processes[node_of(victim)].disk.records()

        def put_back() -> None:
            if run.may_lose_a_disk and victim in run.copy_of.values():
                run.figures["restores"] += 1
                run.marks[victim] = (0, 0), Trust.COPIED
                run.simulation.world.after(1.0, self._go_back(run, victim, backup))

        return put_back

    def snapshot(self, run: StreamRun) -> _End:
        """A follower's machine goes back to a snapshot, which leaves no trace on it. Another follower was down.

        The stream survives this if the leader has noted its last commit in the row, so the publishers pause in time.
        """
        simulation, before, victim = run.simulation, run.row, self._follower(run)
        backup = simulation.processes[node_of(victim)].disk.records()
        absent = [node_of(copy) for copy in before.copies if copy not in (victim, before.leader)][:1]
        ends = [Crash(0.0, 0.0, name).begin(simulation) for name in absent]
        simulation.world.after(0.6, lambda: ends.append(Cut(0.0, 0.0, PUBLISHERS, tuple(run.names)).begin(simulation)))

        def go_back() -> None:
            is_noted = run.row.committed[1] == len(run.committed) == max(run.made, default=(0, 0))[1]
            if run.may_lose_a_disk and is_noted and victim in run.copy_of.values() and run.row.epoch == before.epoch:
                run.figures["snapshots"] += 1
                run.marks[victim] = (0, 0), Trust.CURRENT
                simulation.world.after(2.0, self._go_back(run, victim, backup))
            for end in ends:
                end()

        return go_back

    def hang(self, run: StreamRun) -> _End:
        """The leader's disk finishes no write."""
        run.figures["hangs"] += 1
        run.stuck[name := node_of(run.row.leader or self._victim(run))] = "disk"
        return lambda: run.stuck.pop(name, None)

    def block(self, run: StreamRun) -> _End:
        """The leader's events port drops everything."""
        run.stuck[name := node_of(run.row.leader or self._victim(run))] = "port"
        heal = Cut(0.0, 0.0, (*run.names, *PUBLISHERS, READER), (name,), one_way=True).begin(run.simulation)
        return lambda: (heal(), run.stuck.pop(name, None))

    def replace(self, run: StreamRun) -> None:
        """All machines retire, one at a time."""
        if run.may_lose_a_disk:
            run.to_replace = list(run.names)

    def _victim(self, run: StreamRun) -> str:
        return run.row.copies[self.choice % len(run.row.copies)]

    def _follower(self, run: StreamRun) -> str:
        """Return the follower with the longest log, whose loss hurts most."""
        followers = [copy for copy in run.row.copies if copy != run.row.leader and copy in run.stores]
        return max(followers or run.row.copies, key=lambda it: run.stores[it].progress[1] if it in run.stores else 0)

    def _go_back(self, run: StreamRun, victim: str, records: list[bytes]) -> _End:
        """Restart a copy with an older disk, and crash the leader. Returns what starts the leader."""
        process = run.simulation.processes[node_of(victim)]
        run.forgot[victim] = min(len(run.committed), run.stores[victim].load(UID)[1].index)
        start_leader = self.leader(run)
        process.crash()
        process.disk.restore(records)
        process.start()
        return start_leader


def plan_faults(simulation: Simulation, count: int) -> tuple[Fault, ...]:
    """Draw the faults of one run."""
    rng, names = simulation.world.rng("faults"), store_names(count)
    is_gentle = rng.random() < 0.3  # a snapshot needs a leader that lasts
    faults = [
        *plan(rng, names, FAULTS_S, KINDS, per_minute=8.0 if is_gentle else 50.0, lasts_s=(0.1, 2.0)),
        *plan(rng, [*names, *PUBLISHERS, REGISTER], FAULTS_S, ("partition", "one-way", "slow"), lasts_s=(0.1, 2.0)),
        Crash(rng.uniform(1.0, FAULTS_S - 1), rng.uniform(0.01, 0.5), PUBLISHERS[0]),  # a publisher has no disk
        Pause(rng.uniform(1.0, FAULTS_S - 4), rng.uniform(1.0, 4.0), READER),
    ]
    kinds = ["flip", "restore", "hang", "block", *["replace"] * (rng.random() < 0.3)]
    if is_gentle:
        faults += [_StreamFault(at_s, 2.5, "snapshot", 0) for at_s in (1.5, 7.0)]
    else:
        kinds += ["wipe", "wipe", "leader", "leader", "depose", "resize"]
    for kind in kinds[is_gentle * 3 :]:
        faults.append(_StreamFault(rng.uniform(1.0, FAULTS_S - 2.5), rng.uniform(0.01, 1.5), kind, rng.randrange(60)))
    if rng.random() < 0.3:
        at_s = rng.uniform(1.0, FAULTS_S - 1)
        faults += [Crash(at_s, rng.uniform(0.1, 1.0), name) for name in names]
    return tuple(sorted(faults, key=lambda fault: fault.at_s))
