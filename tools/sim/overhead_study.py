"""A study of coordination overhead: the messages and bytes that a node sends per second, in virtual time.

It runs whole members (SWIM, overlay, healer) with the `lan` settings, first idle, then under churn of kills and
restarts. As in production, the overlay is a full mesh up to fifty members, and HyParView above.
"""

import functools
from collections.abc import Mapping
from typing import Any, Final

from fdn.topologies import swim, switching
from fdn.topologies.overlay import OverlayMessage
from tools.sim.branches import play_branches
from tools.sim.membership import Member
from tools.sim.partition_study import settings_for
from tools.sim.simulation import Simulation
from tools.sim.study import Study, StudyRequest

__all__ = ("OVERHEAD",)

_SIZES: Final = (10, 30, 100, 300, 1000)  # sizes below the requested one are measured too
_SETTLES_S: Final = 15.0
_CHURN_PERCENT: Final = 1.0  # the percentage of members killed per second
_DOWN_S: Final = 10.0


def _measure(request: StudyRequest) -> Mapping[str, Any]:
    sizes = sorted({request.nodes, *(size for size in _SIZES if size < request.nodes)}, reverse=True)
    rows = play_branches(functools.partial(_row, request, count) for count in sizes)
    return {"rows": rows[::-1], "churn_percent_a_second": _CHURN_PERCENT}


def _row(request: StudyRequest, count: int) -> dict[str, Any]:
    seconds = float(request.cycles)
    simulation = Simulation(request.seed)
    simulation.world.is_noted = False
    simulation.network.weigh = _bytes
    for number in range(count):
        simulation.add(f"n{number}", functools.partial(Member, settings_for(count)))
    programs = [process.program for process in simulation.processes.values()]
    claims = {program.swim.me.subject: program.swim.me for program in programs if isinstance(program, Member)}
    for process, program in zip(simulation.processes.values(), programs, strict=True):
        assert isinstance(program, Member)
        process.call(program.learn, claims)
    simulation.run(_SETTLES_S)
    request.progress(f"{count} nodes: idle")
    idle = _sent(simulation, count, seconds)
    request.progress(f"{count} nodes: churn")
    rng = simulation.world.rng("churn")

    def churn() -> None:
        running = simulation.running()
        if len(running) > 2:
            process = rng.choice(running[2:])  # the first two are the seeds, through which the others come back
            process.crash(power=False)
            simulation.world.after(_DOWN_S, process.start)
        simulation.world.after(rng.expovariate(count * _CHURN_PERCENT / 100.0), churn)

    churn()
    return {"nodes": count, "idle": idle, "churn": _sent(simulation, count, seconds)}


def _sent(simulation: Simulation, count: int, seconds: float) -> dict[str, float]:
    before = simulation.network.stats()
    simulation.run(seconds)
    after = simulation.network.stats()
    node_seconds = count * seconds
    return {
        "messages_a_node_second": (after.sent - before.sent) / node_seconds,
        "bytes_a_node_second": (after.bytes - before.bytes) / node_seconds,
        "dials_a_node_second": (after.dials - before.dials) / node_seconds,
    }


def _bytes(message: Any) -> int:
    return len(switching.encode(message) if isinstance(message, OverlayMessage) else swim.encode(message))


def _table(result: Mapping[str, Any]) -> list[str]:
    lines = [f"  {'a node and second':<20}{'idle':>10}{'':>10}{'':>10}{'churn':>10}"]
    lines.append(f"  {'nodes':>20}" + 2 * f"{'messages':>10}{'bytes':>10}{'dials':>10}")
    for row in result["rows"]:
        figures = "".join(
            f"{row[state]['messages_a_node_second']:>10.2f}{row[state]['bytes_a_node_second']:>10,.0f}"
            f"{row[state]['dials_a_node_second']:>10.2f}"
            for state in ("idle", "churn")
        )
        lines.append(f"  {row['nodes']:>20,}{figures}")
    return [
        *lines,
        f"  churn: {result['churn_percent_a_second']:g} % of the members are killed in a second, and come back",
    ]


OVERHEAD: Final = Study(
    name="overhead",
    summary="messages and bytes of coordination that a node sends in a second, idle and under churn",
    nodes=100,
    messages=1,
    cycles=20,
    measure=_measure,
    table=_table,
)
