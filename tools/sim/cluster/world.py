"""A workload's view of a run: its processes, its record of requests, and the base class `Workload`.

A run has three phases. While the faults last, `Workload.drive` runs in every process. Then all faults heal, and
`Workload.unfinished` is polled until no work is left. At last, `Workload.judge` compares the cluster with the record.
"""

import asyncio
import collections
import dataclasses
import random
import traceback
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any, ClassVar, Final, Generic, Literal, TypeVar

import fdn
from fdn.testing.clock import STARTS_AT
from fdn.testing.nemesis import InjectedFault
from tools.sim.history import History, Outcome

__all__ = (
    "DRAIN_S",
    "FINISH_S",
    "FOUNDED_AT",
    "PASSING",
    "RESTARTS",
    "SEVERING",
    "STOPS",
    "Answer",
    "InjectedFault",
    "Process",
    "Workload",
    "World",
)

_T = TypeVar("_T")
FINISH_S: Final = 180.0  # for the work that is left after the healing, such as suspects that begin one at a time
STOPS: Final = ("restart", "retire", "crash_stopping")
RESTARTS: Final = (*STOPS, "full_disk", "failing_disk")  # the operator stops a node with a broken disk too
SEVERING: Final = ("partition", "cut", "one_way_cut", "loss", "slow_link", "pause", "late_answers")
FOUNDED_AT: Final = STARTS_AT + 5.0  # by then, a cluster without faults has its leaders
DRAIN_S: Final = 10.0  # the default of `drain_timeout_s`
# Any request may raise these errors while faults last.
PASSING: Final = (fdn.DeadlineExceeded, fdn.Unreachable, fdn.NoQuorum, fdn.NotLeader, fdn.Overloaded)


@dataclasses.dataclass(eq=False, kw_only=True)
class Process:
    """One process of a node or a client. A restart makes a new `Process` with the same name.

    Attributes:
        name: Such as `n1` for a state node, `w1` for a worker, and `c1` for a client.
        id: Unique in the run, such as `n1/2`.
        kind: A state node stores data, and a worker stores none. Both run the app.
        rng: The source of this process's random choices.
        wipes: How often the node's directory was emptied before this start.
        api: The node or the client. A handler that runs during the start may already use it.
        started_at: The time at which its start returned.
        stops_at: The time at which its orderly stop began.
        ended_at: The time at which the process crashed or finished its stop.
    """

    name: str
    id: str
    kind: Literal["state", "worker", "client"]
    rng: random.Random
    wipes: int = 0
    api: "fdn.Node | fdn.Client" = dataclasses.field(init=False, repr=False)
    started_at: float | None = None
    stops_at: float | None = None
    ended_at: float | None = None

    @property
    def is_alive(self) -> bool:
        """False from the crash on. Code of a crashed process still gets `CancelledError`, but must have no effect."""
        return self.ended_at is None

    @property
    def is_serving(self) -> bool:
        """False from the crash on, and from the beginning of an orderly stop."""
        return self.is_alive and self.stops_at is None

    @property
    def host(self) -> str:
        """The name of its machine, by which faults name it. Each process of a client has a new machine."""
        return self.id if self.kind == "client" else self.name


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Answer(Generic[_T]):
    """The end of one request.

    Attributes:
        outcome: `FAIL` means an error that promises no effect: an expected one, or a retryable one.
        value: The result, if the outcome is `OK`.
        error: The error, if there was one.
    """

    outcome: Outcome
    value: _T | None = None
    error: Exception | None = None
    began_at: float
    ended_at: float

    @property
    def is_ok(self) -> bool:
        return self.outcome is Outcome.OK


class World:
    """The record of one run. All its times are seconds of the loop's clock, which no fault changes.

    Attributes:
        rng: The source of the workloads' shapes. Use `Process.rng` while the run lasts.
        folder: A directory that all processes share, and that no fault touches.
        state_nodes: The initial number of state nodes.
        workers: The number of workers.
        processes: Every process so far.
        faults: Every fault so far. A graceful stop, a new node and a retirement are faults too. An oracle may excuse
            a result with a fault only where the manual states that limit.
        is_faultless: True in a seed that has no fault at any time.
        is_plain: True if the workloads must draw only short handlers, undos that succeed, and few uses of clients.
        muted_at: The machines whose messages reach no other node now, each with the beginning of that state.
        round_trip_s: The longest round trip between the seed's regions; 0 for one site.
        ttl_s_min: The shortest `ttl` that the manual advises for the seed's round trips.
        holders: The processes that hold a lease now, each with its `ttl`. A fault may aim at them.
        is_busy: True until the faults heal.
        history: A record for `tools.sim.linearizability`.
        wall: Returns the true wall clock, in seconds since 1970.
    """

    def __init__(
        self,
        seed: int,
        folder: Path,
        state_nodes: int,
        workers: int,
        loop: asyncio.AbstractEventLoop,
        wall: Callable[[asyncio.AbstractEventLoop], float],
    ) -> None:
        self.seed = seed
        self.rng = random.Random(f"{seed} workloads")
        self.folder = folder
        self.state_nodes = state_nodes
        self.workers = workers
        self.wall: Callable[[], float] = lambda: wall(loop)
        self.processes: list[Process] = []
        self.faults: list[InjectedFault] = []
        self.is_faultless = False
        self.round_trip_s = 0.0
        self.ttl_s_min = 0.0
        self.is_plain = False
        self.muted_at: dict[str, float] = {}
        self.holders: list[tuple[Process, float]] = []
        self.is_busy = True
        self.history = History(self)
        self.acknowledged = 0
        self.reached: collections.Counter[str] = collections.Counter()
        self.violations: list[str] = []
        self.trace: list[tuple[float, str]] = []
        self._loop = loop
        self._used_nodes: collections.defaultdict[Process, dict[Process, None]] = collections.defaultdict(dict)

    @property
    def now(self) -> float:
        return self._loop.time()

    def draws(self, rng: random.Random, share: float) -> bool:
        """Draw whether to try a case that a plain run leaves out. A plain run uses no random number for it."""
        return not self.is_plain and rng.random() < share

    def node_of(self, process: Process) -> Process:
        """Return the latest process of a client's present node. A node, or a client without one, stands for itself."""
        if process.kind != "client" or not isinstance(process.api, fdn.Client):
            return process
        node = next((it for it in reversed(self.processes) if it.name == process.api.node_name), process)
        used = self._used_nodes[process]
        if node not in used and (former := next(reversed(used), process)) is not process and node is not process:
            self._note_move(former)
        used[node] = None
        return node

    def _note_move(self, former: Process) -> None:
        kinds = {it.kind for it in self.faults if former.name in it.names and it.ended_at is None}
        if former.stops_at is not None:
            self.reach("cluster: a client left a stopping node")
        elif not former.is_alive:
            self.reach("cluster: a client left a killed node")
        elif "pause" in kinds:
            self.reach("cluster: a client left a frozen node")
        elif kinds & {"partition", "one_way_cut"}:
            self.reach("cluster: a client left a cut-off node")

    def nodes_used_by(self, process: Process) -> list[Process]:
        """Return the nodes at which the run has seen a client so far."""
        return [self.node_of(process), *self._used_nodes[process]]

    def note(self, text: str) -> None:
        """Add a line to the trace. It must hold no address of an object and no path."""
        self.trace.append((self.now, text))

    def reach(self, state: str) -> None:
        """Count a state of `Workload.RARE`."""
        self.reached[state] += 1

    def require(self, condition: object, promise: str, evidence: object = "") -> None:
        """Fail the run unless `condition` holds. The run goes on.

        Args:
            condition: The observation.
            promise: A fixed text that names the kind of failure, such as `locks: two holders were safe at once`.
            evidence: The names and values of this case.
        """
        if not condition:
            self.violations.append(f"{promise}\n  {evidence}")
            self.note(f"VIOLATED {promise}")

    def report(self, promise: str, error: BaseException, evidence: str = "") -> None:
        """Fail the run because of an error that nothing expects."""
        where = "".join(traceback.format_exception(error, limit=-6))
        self.violations.append(f"{promise}: {type(error).__name__}\n  {evidence}\n{where}")
        self.note(f"VIOLATED {promise}: {type(error).__name__}")

    async def ask(
        self, process: Process, what: str, request: Awaitable[_T], expected: tuple[type[Exception], ...] = ()
    ) -> Answer[_T]:
        """Await a request and record its end. An error that is neither passing nor expected fails the run.

        If the process ends meanwhile, the call raises `CancelledError`. So record an attempt before you call.

        Args:
            process: The caller.
            what: The request, for the trace. Its first word names the kind, such as `kv.put`.
            request: The call of the public interface.
            expected: The errors by which the manual lets this request refuse.
        """
        began_at = self.now
        self.note(f"{process.id} asks {what}")
        try:
            value = await request
        except Exception as error:
            self._check_alive(process)
            self.note(f"{process.id} {what} raised {type(error).__name__}")
            # reference/api.md, `fdn.Kv`: an outage has outlasted the session, so the outcome is unknown.
            is_forgotten = isinstance(error, fdn.Conflict) and error.facts.get("maybe_carried_out") and self.faults
            if isinstance(error, fdn.Error) and (is_forgotten or self._met_a_stop(error, began_at)):
                unknown = fdn.Unreachable(error.message, maybe_carried_out=True)
                unknown.__cause__ = error
                return Answer(outcome=Outcome.UNKNOWN, error=unknown, began_at=began_at, ended_at=self.now)
            self.require(
                isinstance(error, PASSING + expected),
                f"hygiene: {what.split()[0]} raised an undocumented {type(error).__name__}",
                f"{process.id} {what}: {error}",
            )
            is_outage = isinstance(error, fdn.Unreachable | fdn.NoQuorum | fdn.NotLeader)
            self.require(
                not (is_outage and self.is_faultless and began_at > FOUNDED_AT),
                f"liveness: {what.split()[0]} met an outage without a fault",
                f"{process.id} {what}: {error}",
            )
            has_no_effect = error.retryable if isinstance(error, PASSING) else isinstance(error, expected)
            outcome = Outcome.FAIL if has_no_effect else Outcome.UNKNOWN
            return Answer(outcome=outcome, error=error, began_at=began_at, ended_at=self.now)
        self._check_alive(process)
        self.node_of(process)  # for `nodes_used_by`
        self.acknowledged += 1
        self.note(f"{process.id} {what} ok{f' {value!r:.80}' if isinstance(value, int | str) else ''}")
        return Answer(outcome=Outcome.OK, value=value, began_at=began_at, ended_at=self.now)

    def _met_a_stop(self, error: fdn.Error, began_at: float) -> bool:
        """reference/api.md, `Node.drain`: a stop cancels a call that has come after the drain, or outlasts it."""
        cuts = [(it.began_at, it.ended_at or self.now) for it in self.faults if it.kind in (*SEVERING, "reset")]

        def may_precede(stop: InjectedFault) -> bool:  # a cut may hold an earlier call up
            return stop.began_at <= began_at or any(at <= stop.began_at and began_at <= end for at, end in cuts)

        stops = [it for it in self.faults if it.kind in RESTARTS and may_precede(it)]
        names = [name for it in stops if it.ended_at is None or it.ended_at >= began_at for name in it.names]
        for process in self.processes:
            ended_at = process.ended_at or self.now
            if process.stops_at is not None and ended_at >= max(began_at, process.stops_at + DRAIN_S):
                names.append(process.name)
        return isinstance(error, fdn.Cancelled) and error.message.endswith(tuple(f" on {name}" for name in names))

    def _check_alive(self, process: Process) -> None:
        if not process.is_alive:
            raise asyncio.CancelledError


class Workload:
    """The use of one feature, and its oracle. Each run makes a new instance.

    Attributes:
        NAME: The feature, for the command line.
        RARE: The states that a long run must reach, each prefixed with `NAME`, such as `locks: lease expired`.
        PROBLEMS: The kinds of problem that the workload causes on purpose.
        IS_JUDGED_ALONE: Whether no other `judge` may run beside this workload's.
        IS_BASIC: Whether a plain seed may draw the workload.
    """

    NAME: ClassVar[str]
    RARE: ClassVar[tuple[str, ...]] = ()
    PROBLEMS: ClassVar[tuple[str, ...]] = ()
    IS_JUDGED_ALONE: ClassVar[bool] = False
    IS_BASIC: ClassVar[bool] = True

    def __init__(self, world: World) -> None:
        self.world = world

    def settings(self) -> Mapping[str, Any]:
        """Return the keyword arguments of `fdn.Node` that all nodes of this run get. Tables are merged."""
        return {}

    def declare(self, app: fdn.App, process: Process) -> None:
        """Declare handlers. Each process of a node has an app of its own, so a handler knows its `process`."""

    async def drive(self, process: Process) -> None:
        """Make requests while `world.is_busy`. This runs in every started process, and is cancelled at its end."""

    async def unfinished(self, process: Process) -> str:
        """Return the work that has not ended, or nothing. `process` is a client of the healed cluster."""
        return ""

    def lasting_problems(self) -> list[str]:
        """Return the ids of the problems that, by the manual, outlast this run."""
        return []

    async def judge(self, process: Process) -> None:
        """Compare the healed cluster with the record, through `world.require`. `process` is a client."""
