"""Scenarios for quorum registers on N replicas: each choice of R and W must give its consistency guarantee.

The seeds cycle through all R and W. With `R + W > N`, the clients' history must be linearizable under all faults. With
smaller or sloppy quorums, a read may be stale. But it must return a value that was written, acknowledged writes must
survive, and all replicas must converge.
"""

import functools
import itertools
from collections.abc import Sequence
from typing import Final

from fdn.consensus.registers.quorum import Quorum
from fdn.consensus.registers.register_store import NEVER, RegisterStore
from tools.sim import faults, linearizability
from tools.sim.faults import Fault
from tools.sim.history import History, Operation, Outcome
from tools.sim.process import Process
from tools.sim.register_processes import RegisterClient, RegisterClientSettings, RegisterReplica
from tools.sim.report import Figures, Scenario, Violation
from tools.sim.simulation import Simulation

__all__ = ("SCENARIOS",)

_LOOSE_S: Final = 15.0
_CALM_S: Final = 10.0
_CLIENTS: Final = 3
_SPARES: Final = 2  # nodes beside the replicas that may stand in
_KINDS: Final = ("kill", "crash", "pause", "partition", "one-way", "loss", "slow", "duplication", "reordering")


def _quorums(count: int, strict: bool) -> list[tuple[int, int]]:
    """Return each R and W for this number of replicas, either the strict ones or the others."""
    each = range(1, count + 1)
    return [(r, w) for r, w in itertools.product(each, each) if (r + w > count) == strict]


def _replicas(count: int) -> tuple[str, ...]:
    return tuple(f"n{number}" for number in range(count))


def _clients() -> list[str]:
    return [f"c{number}" for number in range(_CLIENTS)]


def _plan(simulation: Simulation, count: int) -> tuple[Fault, ...]:
    rng = simulation.world.rng("faults")
    among_all = faults.plan(rng, (*_replicas(count), *_clients()), _LOOSE_S, _KINDS, per_minute=60.0)
    return (*among_all, *faults.plan(rng, _clients(), _LOOSE_S, ("pause", "kill"), per_minute=30.0))


def _play(strict: bool, sloppy: bool, simulation: Simulation, count: int, schedule: Sequence[Fault]) -> Figures:
    pairs = _quorums(count, strict)
    r, w = pairs[simulation.world.seed % len(pairs)]
    quorum, history = Quorum(_replicas(count), r, w), History(simulation.world)
    spares = tuple(f"s{number}" for number in range(_SPARES)) if sloppy else ()
    nodes = [simulation.add(name, RegisterReplica) for name in (*quorum.replicas, *spares)]
    settings = RegisterClientSettings(
        quorum=quorum, stand_ins=spares if sloppy else None, ends_at_s=_LOOSE_S + _CALM_S / 2
    )
    lives: list[RegisterClient] = []

    def client(number: int, process: Process) -> RegisterClient:
        lives.append(RegisterClient(settings, history, number, process))
        return lives[-1]

    clients = [simulation.add(name, functools.partial(client, number)) for number, name in enumerate(_clients())]
    faults.unleash(simulation, schedule)
    simulation.run(_LOOSE_S + 1e-6)
    calm = simulation.world.now
    simulation.run(_CALM_S)
    if not all(_answered_at(it) > calm for it in clients):
        raise Violation(f"not all clients were served within {_CALM_S:g} s after the last fault")
    verdict = linearizability.check(history.operations)
    if strict and not sloppy and not verdict.linearizable:
        raise Violation(f"R={r}, W={w} of {count}: {verdict}")
    _check_reads(history.operations)
    _check_copies([_copies(it) for it in nodes], len(quorum.replicas), lives)
    return {
        "operations": len(history.operations),
        "ok": sum(it.outcome is Outcome.OK for it in history.operations),
        "linearizable": bool(verdict.linearizable),
        "faults": len(schedule),
        "checker_steps": verdict.steps,
    }


def _check_reads(operations: Sequence[Operation]) -> None:
    """Check that each read returned a written value, or nothing."""
    written = {(it.key, it.input) for it in operations if it.op == "put"}
    for it in operations:
        if it.op == "get" and it.output is not None and (it.key, it.output) not in written:
            raise Violation(f"nobody has written what was read: {it}")


def _check_copies(nodes: Sequence[RegisterStore], replicas: int, clients: Sequence[RegisterClient]) -> None:
    """Check that all replicas are equal, that none is older than an acknowledged write, and that no hint is left."""
    for key in {key for client in clients for key in client.answered}:
        stamps = {copies.load(key).stamp for copies in nodes[:replicas]}
        answered = max(client.answered.get(key, NEVER.stamp) for client in clients)
        if len(stamps) > 1 or min(stamps) < answered:
            raise Violation(f"of {key!r} the replicas hold {sorted(stamps)} in the end, and {answered} was answered")
    if any(copies.hint_count for copies in nodes):
        raise Violation("copies for others were not handed over")


def _copies(node: Process) -> RegisterStore:
    assert isinstance(node.program, RegisterReplica)
    return node.program.copies


def _answered_at(client: Process) -> float:
    assert isinstance(client.program, RegisterClient)
    return client.program.answered_at


SCENARIOS: Final = (
    Scenario(
        name="registers",
        summary="registers on N replicas with every R + W > N: linearizable, nothing answered is lost",
        nodes=5,
        plan=_plan,
        play=functools.partial(_play, True, False),
    ),
    Scenario(
        name="registers-weak",
        summary="the same with every R + W <= N: reads may be behind; in the end all hold what was answered last",
        nodes=5,
        plan=_plan,
        play=functools.partial(_play, False, False),
    ),
    Scenario(
        name="registers-sloppy",
        summary="the same with stand-ins for replicas that cannot be reached, which hand over what they keep",
        nodes=3,
        plan=_plan,
        play=functools.partial(_play, True, True),
    ),
)
