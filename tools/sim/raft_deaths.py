"""A study of the autopilot: how fast may voters fail permanently, one by one, while the group stays writable?

Raft alone stops when a majority of its voters is dead, whether they died at once or over a year. The autopilot removes
dead voters, so the live ones remain a majority. Between two deaths it needs time to confirm the failure and to change
the configuration. The study searches for the shortest interval at which no second passes without an acknowledged write.
"""

import functools
from collections.abc import Mapping
from typing import Any, Final

from fdn.consensus.autopilot import Autopilot, AutopilotSettings, Candidate
from fdn.consensus.identity import NodeId
from fdn.consensus.raft import ChangeMembers, RaftSettings
from tools.sim.history import History, write_gap_s
from tools.sim.kv import KvClient, KvClientSettings
from tools.sim.process import Process
from tools.sim.raft_member import RaftMember, RaftMemberSettings
from tools.sim.raft_watch import RaftWatch
from tools.sim.simulation import Simulation
from tools.sim.study import Study, StudyRequest

__all__ = ("RAFT_DEATHS",)

_SETTLES_S: Final = 3.0
_DECIDES_S: Final = 0.25
_GAP_MAX_S: Final = 1.0
_STEP_S: Final = 0.25  # intervals are multiples of this
_STEPS_MAX: Final = 16
_SETTINGS: Final = {"as it comes": AutopilotSettings(), "eager": AutopilotSettings(dead_after_s=1.0)}


def _measure(request: StudyRequest) -> Mapping[str, Any]:
    rows = []
    for name, settings in _SETTINGS.items():
        low, high = 0, _STEPS_MAX  # binary search, in steps: `low` is too short, and `high` is long enough
        gaps: dict[int, float] = {}
        while high - low > 1:
            middle = (low + high) // 2
            request.progress(f"{name}, a death every {middle * _STEP_S:g} s")
            gaps[middle] = _worst_gap_s(request, settings, middle * _STEP_S)
            low, high = (low, middle) if gaps[middle] <= _GAP_MAX_S else (middle, high)
        rows.append(
            {
                "autopilot": name,
                "dead_after_s": settings.dead_after_s,
                "interval_s": high * _STEP_S,
                "write_gap_max_s": gaps.get(high),
            }
        )
    return {"deaths": _deaths(request.nodes), "rows": rows}


def _deaths(nodes: int) -> int:
    """Return the number of voters to kill: a majority."""
    return nodes // 2 + 1


def _worst_gap_s(request: StudyRequest, settings: AutopilotSettings, interval_s: float) -> float:
    worst = 0.0
    for seed in range(request.seed, request.seed + request.messages):
        worst = max(worst, _gap_s(seed, request.nodes, settings, interval_s))
        if worst > _GAP_MAX_S:
            break
    return worst


def _gap_s(seed: int, nodes: int, settings: AutopilotSettings, interval_s: float) -> float:
    """Return the longest time without an acknowledged write, until shortly after the last death."""
    simulation, watch = Simulation(seed), RaftWatch()
    names = [f"n{number}" for number in range(nodes)]
    members = RaftMemberSettings(raft=RaftSettings(defer_s=0.005), voters=tuple(names))
    pilots = {name: Autopilot(settings) for name in names}
    for name in names:
        simulation.add(name, functools.partial(RaftMember, members, watch))
    history = History(simulation.world)
    ends_at_s = _SETTLES_S + interval_s * _deaths(nodes) + _SETTLES_S
    clients = KvClientSettings(servers=names, ends_at_s=ends_at_s, pause_s=0.1, repeat_s=0.1)
    for number in range(2):
        simulation.add(f"c{number}", functools.partial(KvClient, clients, history, number))

    def decide() -> None:
        candidates = {NodeId(it.name): Candidate(it.up) for it in simulation.processes.values() if it.name in pilots}
        for process in simulation.running():
            if process.name in pilots:
                process.call(_decide, process, pilots[process.name], candidates)
        simulation.world.after(_DECIDES_S, decide)

    simulation.world.after(_DECIDES_S, decide)
    dying = simulation.world.rng("deaths").sample(names, _deaths(nodes))
    for number, name in enumerate(dying):
        simulation.world.after(_SETTLES_S + number * interval_s, simulation.processes[name].crash)
    simulation.run(ends_at_s)
    return write_gap_s(history.operations, until_s=ends_at_s)


def _decide(process: Process, pilot: Autopilot, candidates: Mapping[NodeId, Candidate]) -> None:
    member = process.program
    assert isinstance(member, RaftMember)
    if member.raft is None:
        return
    plan = pilot.decide(member.raft.status(), candidates, process.now)
    if plan is not None:
        process.note("autopilot", plan.reason)
        member.ask(lambda request: ChangeMembers(request, plan.voters, plan.learners))


def _table(result: Mapping[str, Any]) -> list[str]:
    return [
        f"  {row['autopilot']:<12} holds the dead for dead after {row['dead_after_s']:g} s: one may die every "
        f"{row['interval_s']:g} s (no write for {row['write_gap_max_s']:.2f} s at most)"
        for row in result["rows"]
    ]


RAFT_DEATHS: Final = Study(
    name="raft-deaths",
    summary="voters die one after the other until most are dead: the shortest interval that autopilot keeps up with",
    nodes=9,
    messages=5,
    cycles=1,
    measure=_measure,
    table=_table,
)
