"""Scenarios for locks, semaphores, elections and queues, with faults of both members and clients.

Processes are paused, killed and partitioned while clients compete for claims. Afterwards the history must be
linearizable under the models, with no lease expiring early. The counter that the lock protects must have lost no
update. Each member also checks that absent waiters are skipped, and keep their places.
"""

import functools
from collections.abc import Mapping, Sequence
from typing import Final

from fdn.consensus.claims import ClaimKind
from fdn.consensus.machine import Get
from fdn.consensus.raft.settings import RaftSettings
from tools.sim import faults, linearizability
from tools.sim.faults import KINDS, Fault
from tools.sim.history import History, Operation, Outcome
from tools.sim.line_client import BARRIER_SIZE, COUNTER, SEMAPHORE_SIZE, LineClient, LineClientSettings
from tools.sim.line_models import Holders, WorkQueue
from tools.sim.line_presence import PresenceCheckingStore
from tools.sim.machine_store import MachineStore
from tools.sim.process import Process
from tools.sim.raft_member import RaftMember, RaftMemberSettings
from tools.sim.raft_watch import RaftWatch
from tools.sim.report import Figures, Scenario, Violation
from tools.sim.simulation import Simulation

__all__ = ("MODELS", "SCENARIOS", "check_meetings")

_LOOSE_S: Final = 20.0
_SERVES_AGAIN_S: Final = 15.0
_CLIENTS: Final = 4
_SETTINGS: Final = RaftSettings(snapshot_after_entries=60, trailing_entries=10, snapshot_chunk_bytes=512)
MODELS: Final[Mapping[ClaimKind, linearizability.Model]] = {
    ClaimKind.LOCK: Holders(),
    ClaimKind.ELECTION: Holders(),
    ClaimKind.SEMAPHORE: Holders(SEMAPHORE_SIZE),
    ClaimKind.QUEUE: WorkQueue(),
}
_TRUE_CLOCKS: Final = tuple(kind for kind in KINDS if kind not in ("drift", "jump"))


def _members(count: int) -> list[str]:
    return [f"n{number}" for number in range(count)]


def _clients() -> list[str]:
    return [f"c{number}" for number in range(_CLIENTS)]


def _plan(kinds: Sequence[str], simulation: Simulation, count: int) -> tuple[Fault, ...]:
    rng = simulation.world.rng("faults")
    members = faults.plan(rng, _members(count), _LOOSE_S, kinds, per_minute=30.0)
    return (*members, *faults.plan(rng, _clients(), _LOOSE_S, ("pause", "pause", "kill"), per_minute=60.0))


def _play(guarded: bool, clocks_hold: bool, simulation: Simulation, count: int, schedule: Sequence[Fault]) -> Figures:
    names, watch, history = _members(count), RaftWatch(), History(simulation.world)
    members = RaftMemberSettings(raft=_SETTINGS, voters=tuple(names), store=PresenceCheckingStore)
    for name in names:
        simulation.add(name, functools.partial(RaftMember, members, watch))
    settings = LineClientSettings(
        servers=names,
        kinds=[*ClaimKind] if guarded else [ClaimKind.LOCK],
        guarded=guarded,
        clocks_hold=clocks_hold,
        ends_at_s=_LOOSE_S + _SERVES_AGAIN_S,
    )
    lives: list[LineClient] = []

    def client(number: int, process: Process) -> LineClient:
        lives.append(LineClient(settings, history, number, process))
        return lives[-1]

    clients = [simulation.add(name, functools.partial(client, number)) for number, name in enumerate(_clients())]
    faults.unleash(simulation, schedule)
    simulation.run(_LOOSE_S + 1e-6)
    calm = simulation.world.now
    if simulation.run(_SERVES_AGAIN_S, lambda: all(_served(it) > calm for it in clients)) is None:
        raise Violation(f"not all clients were served within {_SERVES_AGAIN_S:g} s after the last fault")
    simulation.run(2 * _SERVES_AGAIN_S)
    if leftovers := [claim for it in lives for claim in it.leftovers]:
        raise Violation(f"failed waits have left claims behind: {leftovers}")
    steps = 0
    for kind, model in MODELS.items():
        verdict = linearizability.check((it for it in history.operations if it.key == kind), model)
        if not verdict.linearizable:
            raise Violation(str(verdict))
        steps += verdict.steps
    meetings = check_meetings([it for it in history.operations if it.key == ClaimKind.BARRIER])
    counted, counter = sum(it.counted for it in lives), _counter(simulation)
    if guarded and counter < counted:
        raise Violation(f"{counted} writes were told to be done, and the counter says {counter}")
    operations = history.operations
    return {
        "operations": len(operations),
        "ok": sum(it.outcome is Outcome.OK for it in operations),
        "fenced": sum(it.op == "write" and it.output is False for it in operations),
        "meetings": meetings,
        "failed_waits": sum(it.failed_waits for it in lives),
        "absences": sum(it.absences for it in lives),
        "counted": counted,
        "lost": max(0, counted - counter),
        "faults": len(schedule),
        "checker_steps": steps,
    }


def check_meetings(operations: Sequence[Operation]) -> int:
    """Check that each barrier round has all its parties, and begins after the last round has left. Return the rounds.

    The time of leaving is not known exactly. It is no earlier than the request to leave, or the possible end of the
    lease.
    """
    left_after = dict[str, int]()
    for operation in operations:
        if operation.op in ("part", "expire"):
            left_after[operation.input] = min(operation.invoke_ns, left_after.get(operation.input, operation.invoke_ns))
    meetings: dict[int, list[Operation]] = {}
    for operation in operations:
        if operation.op == "meet" and operation.outcome is Outcome.OK:
            meetings.setdefault(operation.output, []).append(operation)
    over_ns = 0
    for token, met in sorted(meetings.items()):
        if len(met) > BARRIER_SIZE or min(it.return_ns or 0 for it in met) < over_ns:
            who = "\n".join(f"  {operation}" for operation in met)
            raise Violation(f"too many met, or before the last ones had left, in meeting {token}:\n{who}")
        over_ns = max(over_ns, *(left_after[it.input] for it in met))
    return len(meetings)


def _served(client: Process) -> float:
    assert isinstance(client.program, LineClient)
    return client.program.answered_at


def _counter(simulation: Simulation) -> int:
    """Return the counter's final value, after checking that all members have the same state."""
    stores = [it.program.store for it in simulation.processes.values() if isinstance(it.program, RaftMember)]
    if len({store.dump() for store in stores}) > 1:
        raise Violation(f"the state machines differ after {_SERVES_AGAIN_S:g} s of quiet")
    store = stores[0]
    assert isinstance(store, MachineStore)
    rows = store.machine.get(Get(COUNTER))
    return int(rows[0].value) if rows else 0


SCENARIOS: Final = (
    Scenario(
        name="locks",
        summary="locks, semaphores, elections, barriers, queues: linearizable, no lease too short, no write lost",
        nodes=3,
        plan=functools.partial(_plan, _TRUE_CLOCKS),
        play=functools.partial(_play, True, True),
    ),
    Scenario(
        name="locks-clocks",
        summary="the same while clocks jump and run wrong: leases may end early, and tokens save the writes",
        nodes=3,
        plan=functools.partial(_plan, (*KINDS,)),
        play=functools.partial(_play, True, False),
    ),
    Scenario(
        name="locks-unguarded",
        summary="a counter under a lock without tokens: how many updates are lost",
        nodes=3,
        plan=functools.partial(_plan, _TRUE_CLOCKS),
        play=functools.partial(_play, False, True),
    ),
)
