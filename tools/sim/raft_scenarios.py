"""Raft scenarios under every kind of fault: no acknowledged write is lost, and the history is linearizable.

Clients put, get and compare-and-set while the nemesis injects faults. The safety properties of the dissertation's
figure 3.2 are checked at every step. Afterwards the group must serve again, all stores must be equal, and the clients'
history must be linearizable.
"""

import dataclasses
import functools
import itertools
import math
from collections.abc import Sequence
from typing import Final

import msgspec

from fdn.consensus.raft.settings import RaftSettings
from tools.sim import faults, linearizability
from tools.sim.faults import KINDS, ClockFault, Crash, Cut, Fault, Pause
from tools.sim.history import History, Outcome, write_gap_s
from tools.sim.kv import KvClient, KvClientSettings
from tools.sim.raft_changes import changes
from tools.sim.raft_member import RaftMember, RaftMemberSettings
from tools.sim.raft_watch import RaftWatch
from tools.sim.report import Figures, Scenario, Violation
from tools.sim.simulation import Simulation

__all__ = ("SCENARIOS",)

_LOOSE_S: Final = 20.0
_SERVES_AGAIN_S: Final = 10.0
_SETTLES_S: Final = 5.0
_WORKED_OFF_S: Final = 60.0  # for a slow disk's backlog: simulated members do not batch their pending writes
_CLIENTS: Final = 4

# Small limits make frequent what production's limits make rare.
_SETTINGS: Final = RaftSettings(
    defer_s=0.005,
    defer_after_commits=0,
    append_bytes_max=512,
    append_entries_max=2,
    inflight_messages_max=4,
    apply_bytes_max=64,
    snapshot_after_entries=40,
    trailing_entries=5,
    snapshot_chunk_bytes=64,
)
# No drift: a voter with a fast clock ends its promise early, so no lease holds beyond `clock_drift_max`. The hardest
# cases are a leader that resumes after a pause, and clocks that jump (`_plan_leases`).
_LEASE_SETTINGS: Final = msgspec.structs.replace(_SETTINGS, lease_s=0.25)
_LEASE_KINDS: Final = (*(kind for kind in KINDS if kind != "drift"), *("pause",) * 12)
_JUMPS: Final = 12
_IDLE_SETTINGS: Final = msgspec.structs.replace(_SETTINGS, quiescent_round_s=1.0)
# Two rounds in a second, so that the group quiesces between faults and between lease reads.
_IDLE_LEASE_SETTINGS: Final = msgspec.structs.replace(_LEASE_SETTINGS, quiescent_round_s=0.5, lease_idle_s=0.2)
_LATENCY_S: Final = 0.1  # allowed for the messages and writes of an election


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class _Group:
    """The configuration of a scenario's Raft group.

    Attributes:
        raft: Settings of the core.
        lease_reads: Whether reads may be served under the leader's lease.
        spares_count: The number of extra nodes that membership changes may add.
        has_witness: Whether the last initial voter holds no data.
        write_gap_max_s: The longest allowed time without an acknowledged write.
    """

    raft: RaftSettings = _SETTINGS
    lease_reads: bool = False
    spares_count: int = 0
    has_witness: bool = False
    write_gap_max_s: float = math.inf

    def members(self, count: int) -> RaftMemberSettings:
        """Return the settings of all members, with `count` initial voters."""
        voters = tuple(f"n{number}" for number in range(count))
        return RaftMemberSettings(
            raft=self.raft,
            voters=voters,
            spares=tuple(f"s{number}" for number in range(self.spares_count)),
            witnesses=voters[-1:] if self.has_witness else (),
            lease_reads=self.lease_reads,
        )


_CHANGING: Final = _Group(spares_count=2)
_IDLE: Final = _Group(raft=_IDLE_SETTINGS, spares_count=2)
_IDLE_LEASE: Final = _Group(raft=_IDLE_LEASE_SETTINGS, lease_reads=True, has_witness=True)


def _plan(kinds: Sequence[str], simulation: Simulation, count: int) -> tuple[Fault, ...]:
    names = _Group().members(count).voters
    return faults.plan(simulation.world.rng("faults"), names, _LOOSE_S, kinds, per_minute=60.0)


def _plan_changes(simulation: Simulation, count: int) -> tuple[Fault, ...]:
    members = _CHANGING.members(count)
    names = (*members.voters, *members.spares)
    schedule = faults.plan(simulation.world.rng("faults"), names, _LOOSE_S, KINDS, per_minute=60.0)
    return (*schedule, *changes(simulation.world.rng("changes"), names, _LOOSE_S, per_minute=30.0))


def _plan_elections(simulation: Simulation, count: int) -> tuple[Fault, ...]:
    rng, names = simulation.world.rng("faults"), _Group().members(count).voters
    kinds = ("crash", "kill", "partition", "slow", "loss", "slow-disk")
    return faults.plan(rng, names, _LOOSE_S, kinds, per_minute=400.0, lasts_s=(0.01, 0.5))


def _plan_leases(simulation: Simulation, count: int) -> tuple[Fault, ...]:
    """Add faults that test leases: one member is isolated, and the clocks of all others jump just then."""
    rng, names = simulation.world.rng("jumps"), _Group().members(count).voters
    made = [*_plan(_LEASE_KINDS, simulation, count)]
    for at_s in (rng.uniform(0.0, _LOOSE_S - 1.0) for _ in range(_JUMPS)):
        alone = rng.choice(names)
        others = tuple(name for name in names if name != alone)
        made.append(Cut(at_s, 0.3, (alone,), others))
        made += [ClockFault(at_s + 0.005, 0.0, name, jump_s=1.0) for name in others]
    return tuple(made)


def _plan_idle(group: _Group, kinds: Sequence[str], simulation: Simulation, count: int) -> tuple[Fault, ...]:
    """Plan faults and membership changes that are rare enough for the group to quiesce between them."""
    members = group.members(count)
    names = (*members.voters, *members.spares)
    schedule = faults.plan(simulation.world.rng("faults"), names, _LOOSE_S, kinds, per_minute=20.0, lasts_s=(0.05, 2.0))
    if not members.spares:
        return schedule
    return (*schedule, *changes(simulation.world.rng("changes"), names, _LOOSE_S, per_minute=9.0))


def _idle_periods(simulation: Simulation) -> list[tuple[float, float]]:
    """Draw the periods without requests. Short bursts of requests separate them."""
    rng, periods, at_s = simulation.world.rng("idle"), [], 0.0
    while (start := at_s + rng.uniform(0.02, 0.6)) < _LOOSE_S:
        at_s = min(start + rng.uniform(0.5, 5.0), _LOOSE_S)
        periods.append((start, at_s))
    return periods


def _plan_half(simulation: Simulation, count: int) -> tuple[Fault, ...]:
    """Fail half of the voters with data at once. Successive seeds cover each half with each kind of fault."""
    data = _Group().members(count).voters[:-1]
    halves = [*itertools.combinations(data, len(data) // 2)]
    way, place = divmod(simulation.world.seed, len(halves))
    at_s, lasts_s = 3.0 + simulation.world.rng("faults").random(), 8.0
    match way % 4:
        case 0:
            return tuple(Crash(at_s, lasts_s, name, power=False) for name in halves[place])
        case 1:
            return tuple(Crash(at_s, lasts_s, name) for name in halves[place])
        case 2:
            return tuple(Pause(at_s, lasts_s, name) for name in halves[place])
        case _:
            names = (*_Group().members(count).voters, *_client_names())
            return (Cut(at_s, lasts_s, halves[place], tuple(it for it in names if it not in halves[place])),)


def _client_names() -> list[str]:
    return [f"c{number}" for number in range(_CLIENTS)]


def _play(group: _Group, simulation: Simulation, count: int, schedule: Sequence[Fault]) -> Figures:
    watch, history = RaftWatch(), History(simulation.world)
    members = group.members(count)
    names = (*members.voters, *members.spares)
    for name in names:
        simulation.add(name, functools.partial(RaftMember, members, watch))
    clients = KvClientSettings(
        servers=names,
        ends_at_s=_LOOSE_S + _SERVES_AGAIN_S,
        pause_s=0.1,
        repeat_s=0.05,
        idle_periods=_idle_periods(simulation) if group.raft.quiescent_round_s else (),
    )
    for number, name in enumerate(_client_names()):
        simulation.add(name, functools.partial(KvClient, clients, history, number))
    faults.unleash(simulation, schedule)
    simulation.run(_LOOSE_S + 1e-6)
    calm = simulation.world.now
    if simulation.run(_SERVES_AGAIN_S, lambda: all(it.answered_at > calm for it in _clients(simulation))) is None:
        raise Violation(f"not all clients were served within {_SERVES_AGAIN_S:g} s after the last fault")
    recovery_s = simulation.world.now - calm
    for name in _client_names():
        simulation.processes[name].crash()
    if simulation.run(_WORKED_OFF_S, lambda: _disks_are_idle(watch)) is None:
        raise Violation(f"a disk is still behind {_WORKED_OFF_S:g} s after the last write")
    simulation.run(_SETTLES_S)
    _same_stores(simulation, watch)
    operations = history.operations
    gap_s = write_gap_s(operations)
    if gap_s > group.write_gap_max_s:
        raise Violation(f"nobody could write for {gap_s:.3f} s; expected {group.write_gap_max_s:g} s at most")
    verdict = linearizability.check(operations)
    if not verdict.linearizable:
        raise Violation(str(verdict))
    quiescence = _isolate_quiescent_leader(group.raft, simulation, watch) if group.raft.quiescent_round_s else {}
    return {
        **quiescence,
        "operations": len(operations),
        "ok": sum(it.outcome is Outcome.OK for it in operations),
        "unknown": sum(it.outcome is Outcome.UNKNOWN for it in operations),
        "terms": max(watch.leaders, default=0),
        "faults": len(schedule),
        "recovery_s": recovery_s,
        "write_gap_s": gap_s,
        "checker_steps": verdict.steps,
    }


def _isolate_quiescent_leader(settings: RaftSettings, simulation: Simulation, watch: RaftWatch) -> Figures:
    """Cut the idle leader off, with a random minority. It must be replaced, and step down, without any request."""
    keep_alives, term = watch.keep_alives, max(watch.leaders)
    leader = watch.leaders[term]
    configuration = watch.cores[leader].configuration
    if len(configuration.voters) < 3:
        return {"keep_alives": keep_alives}
    if simulation.run(_SETTLES_S, lambda: all(watch.cores[it].is_quiescent for it in configuration.members)) is None:
        raise Violation(f"the group of {leader} is not quiescent after {2 * _SETTLES_S:g} s of quiet")
    rng = simulation.world.rng("isolation")
    simulation.run(rng.uniform(0.0, settings.quiescent_round_s))
    others = sorted(set(configuration.voters) - {leader, *configuration.witnesses})
    minority = (leader, *rng.sample(others, (len(configuration.voters) - 3) // 2))
    majority = tuple(sorted(configuration.members - {*minority}))
    began = simulation.world.now
    faults.unleash(simulation, [Cut(0.0, _SETTLES_S, minority, majority)])
    if simulation.run(2 * settings.election_timeout_s + _LATENCY_S, lambda: max(watch.leaders) > term) is None:
        raise Violation(f"the quiescent leader {leader} was cut off, and not replaced within two election timeouts")
    failover_s = simulation.world.now - began
    limit_s = settings.quiescent_round_s + settings.election_timeout_s
    if simulation.run(limit_s, lambda: watch.cores[leader].leader != leader) is None:
        raise Violation(f"the quiescent leader {leader} still leads {limit_s:g} s after its replacement")
    return {"keep_alives": keep_alives, "failover_s": failover_s}


def _clients(simulation: Simulation) -> list[KvClient]:
    programs = (process.program for process in simulation.processes.values())
    return [program for program in programs if isinstance(program, KvClient)]


def _disks_are_idle(watch: RaftWatch) -> bool:
    return all(it.stable_index == it.last_index for it in (core.status() for core in watch.cores.values()))


def _same_stores(simulation: Simulation, watch: RaftWatch) -> None:
    """Check that all members have the same state, and that no membership change is left half done."""
    configuration = watch.cores[watch.leaders[max(watch.leaders)]].status().configuration
    if configuration.is_joint:
        raise Violation(f"{configuration} is still joint after {_SETTLES_S:g} s of quiet")
    dumps = {}
    for name in sorted(configuration.members - {*configuration.witnesses}):
        member = simulation.processes[name].program
        assert isinstance(member, RaftMember)
        dumps[name] = member.store.dump()
    first = min(dumps)
    for name, dump in dumps.items():
        if dump != dumps[first]:
            raise Violation(f"the stores of {first} and {name} differ after {_SETTLES_S:g} s of quiet")


SCENARIOS: Final = (
    Scenario(
        name="raft",
        summary="twenty seconds of every fault, disks included: linearizable, served again, all stores equal",
        nodes=3,
        plan=functools.partial(_plan, tuple(KINDS)),
        play=functools.partial(_play, _Group()),
    ),
    Scenario(
        name="raft-elections",
        summary="seven faults a second, all short, so that elections and crashes meet",
        nodes=3,
        plan=_plan_elections,
        play=functools.partial(_play, _Group()),
    ),
    Scenario(
        name="raft-members",
        summary="every fault while members come and go, and leadership is handed over; two spares beside them",
        nodes=3,
        plan=_plan_changes,
        play=functools.partial(_play, _CHANGING),
    ),
    Scenario(
        name="raft-witness",
        summary="every fault on four voters and a witness",
        nodes=5,
        plan=functools.partial(_plan, tuple(KINDS)),
        play=functools.partial(_play, _Group(has_witness=True)),
    ),
    Scenario(
        name="raft-half",
        summary="half of the voters with data go at once, in four ways; with a witness writes resume within a second",
        nodes=5,
        plan=_plan_half,
        play=functools.partial(_play, _Group(has_witness=True, write_gap_max_s=1.0)),
    ),
    Scenario(
        name="raft-lease",
        summary="every fault but clocks that drift past the bound, with lease reads",
        nodes=3,
        plan=_plan_leases,
        play=functools.partial(_play, _Group(raft=_LEASE_SETTINGS, lease_reads=True)),
    ),
    Scenario(
        name="raft-idle",
        summary="idle periods between requests, faults and membership changes; a quiescent leader is replaced in time",
        nodes=3,
        plan=functools.partial(_plan_idle, _IDLE, tuple(KINDS)),
        play=functools.partial(_play, _IDLE),
    ),
    Scenario(
        name="raft-idle-lease",
        summary="idle periods between writes and lease reads, on four voters and a witness",
        nodes=5,
        plan=functools.partial(_plan_idle, _IDLE_LEASE, _LEASE_KINDS),
        play=functools.partial(_play, _IDLE_LEASE),
    ),
)
