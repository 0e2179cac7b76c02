"""The overload benchmark: goodput, memory and losses when a node is offered twice its capacity.

Each round first measures the capacity in a closed loop. Then an open loop offers a multiple of that rate, as calls with
a deadline. The goodput is the rate of replies that arrive in time. Finally the same rate is offered as casts, and every
cast that fdn accepted must be handled.
"""

import contextlib
import dataclasses
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from fdn.bench.memory import MemoryWatch
from fdn.bench.plan import REPLY_TIMEOUT_S
from fdn.bench.round_statistics import tail, total_outcomes
from fdn.bench.worker import BenchProcess

__all__ = ("OverloadPlan", "measure_overload")

_IN_FLIGHT: Final = 64  # concurrent calls of all clients together, in the measurement of the capacity
_ROUNDS: Final = 3
# The warm-up's rate relative to a round's. Deadlines bound the backlog, so it grows with the rate.
_WARM_UP_FACTOR: Final = 1.5
_RATES: Final = ("capacity_per_s", "offered_per_s", "goodput_per_s")
# A count that is never reached, so that a wait for it ends only when the count stops growing.
_NEVER: Final = 1 << 62


@dataclasses.dataclass(frozen=True, slots=True)
class OverloadPlan:
    """The options of one run of the overload benchmark.

    Attributes:
        duration_s: Seconds of measured calls, summed over all rounds. Each round begins with an unmeasured
            `deadline_s`.
        factor: The offered rate as a multiple of the capacity.
        work_s: CPU seconds that the handler spends on a request.
        deadline_s: The deadline of a call.
        clients: The number of calling processes.
        handlers: Any of `def`, `async` and `actor`; the first is reported at the top level.
        say: Called with a progress message when a step begins.
    """

    duration_s: float = 6.0
    factor: float = 2.0
    work_s: float = 200e-6
    deadline_s: float = 1.0
    clients: int = 2
    handlers: tuple[str, ...] = ("def", "async")
    say: Callable[[str], None] = lambda text: None


def measure_overload(plan: OverloadPlan) -> dict[str, Any]:
    """Start the processes, measure each kind of handler, and stop the processes.

    Returns:
        The first kind's figures at the top level, and each further kind's under its name. They are `capacity_per_s`,
        `offered_per_s`, `goodput_per_s` (replies in time), `goodput_to_capacity`, the `outcomes` of all offered calls,
        the latencies of the replies, and each process's `memory`. `wasted` counts the requests that ran after their
        caller had given up. `casts` has the counts `offered`, `accepted`, `handled` and `lost`, and `memory`; it is
        missing for actors, which take no casts.
    """
    reports = {}
    with _cluster(plan) as (server, clients):
        for handler in plan.handlers:
            reports[handler] = _measure(handler, plan, server, clients)
    first, *rest = plan.handlers
    return {
        "handler": first,
        **reports[first],
        **{handler: reports[handler] for handler in rest},
        "factor": plan.factor,
        "work_us": round(plan.work_s * 1e6, 1),
        "deadline_s": plan.deadline_s,
        "clients": plan.clients,
    }


def _measure(handler: str, plan: OverloadPlan, server: BenchProcess, clients: Sequence[BenchProcess]) -> dict[str, Any]:
    run = _Run(handler, plan, clients)
    processes = {"server": server.pid} | {f"client {number}": one.pid for number, one in enumerate(clients, 1)}
    seconds = plan.duration_s / _ROUNDS
    run.fill(seconds)
    rounds: list[dict[str, Any]] = []
    before = run.settled()
    replied = 0
    with MemoryWatch(processes) as watch:
        started = time.monotonic()
        for number in range(1, _ROUNDS + 1):
            plan.say(f"{handler}: capacity, then {plan.factor:g} times that; round {number} of {_ROUNDS}")
            rounds.append(run.round(seconds))
            replied += rounds[-1]["answered"]
    executed = run.settled() - before

    report = {
        **{key: round(statistics.median(one[key] for one in rounds)) for key in _RATES},
        "goodput_to_capacity": round(
            statistics.median(one["goodput_per_s"] / one["capacity_per_s"] for one in rounds), 3
        ),
        "outcomes": dict(total_outcomes(rounds)),
        **tail([duration_s for one in rounds for duration_s in one["durations_s"]]),
        "wasted": max(0, executed - replied),
        "memory": watch.report(started + plan.deadline_s),
        "rounds": [{key: round(one[key]) for key in _RATES} for one in rounds],
    }
    if handler == "actor":
        return report

    plan.say(f"{handler}: casts at {plan.factor:g} times that")
    rate = plan.factor * rounds[-1]["capacity_per_s"]
    before = run.settled()
    with MemoryWatch(processes) as casting:
        cast_at = time.monotonic()
        # Run twice as long, and report memory for the second half only: by then every queue on the path is full.
        outcomes = total_outcomes(run.request_all("casts", rate=rate / len(clients), seconds=2 * plan.duration_s))
    # For a cast, "answered" means that fdn accepted it.
    accepted = outcomes.get("answered", 0)
    handled = run.executed(before + accepted) - before
    report["casts"] = {
        "offered": sum(outcomes.values()),
        "accepted": accepted,
        "handled": handled,
        "lost": accepted - handled,
        "memory": casting.report(cast_at + plan.duration_s),
    }
    return report


class _Run:
    """The controller's commands to the clients for one kind of handler."""

    def __init__(self, handler: str, plan: OverloadPlan, clients: Sequence[BenchProcess]) -> None:
        self._handler = handler
        self._plan = plan
        self._clients = clients

    def request_all(self, command: str, **arguments: Any) -> list[dict[str, Any]]:
        for client in self._clients:
            client.send(command, handler=self._handler, **arguments)
        return [client.read_reply(2 * self._plan.duration_s + REPLY_TIMEOUT_S) for client in self._clients]

    def capacity(self, seconds: float) -> tuple[float, int]:
        """Run a closed loop, and return the replies a second and their number."""
        each = max(1, _IN_FLIGHT // len(self._clients))
        closed = self.request_all("capacity", seconds=seconds, in_flight=each)
        return sum(one["answered"] / one["elapsed_s"] for one in closed), sum(one["answered"] for one in closed)

    def fill(self, seconds: float) -> None:
        """Warm up with a larger backlog than any round builds, so that memory must stay flat afterwards."""
        capacity, _ = self.capacity(seconds)
        rate = _WARM_UP_FACTOR * self._plan.factor * capacity / len(self._clients)
        self.request_all("calls", rate=rate, seconds=seconds, deadline_s=self._plan.deadline_s)

    def round(self, seconds: float) -> dict[str, Any]:
        """Measure the capacity, then offer `factor` times that rate, and return the round's figures."""
        plan = self._plan
        self.settled()  # the last round's backlog still runs, although its callers are gone
        capacity, replied = self.capacity(max(0.2, seconds / 2))
        rate = plan.factor * capacity
        replies = self.request_all("calls", rate=rate / len(self._clients), seconds=seconds, deadline_s=plan.deadline_s)
        outcomes = total_outcomes(replies)
        durations_s = [duration_s for one in replies for duration_s in one["durations_s"]]
        return {
            "capacity_per_s": capacity,
            # The outcomes include the round's unmeasured first `deadline_s`.
            "offered_per_s": sum(outcomes.values()) / (plan.deadline_s + seconds),
            "goodput_per_s": sum(duration_s <= plan.deadline_s for duration_s in durations_s) / seconds,
            # The closed loop's replies count too, because `wasted` compares this with all executed requests.
            "answered": replied + outcomes.get("answered", 0),
            "outcomes": outcomes,
            "durations_s": durations_s,
        }

    def executed(self, expected: int) -> int:
        """Return the number of executed requests, once it has reached `expected` or stopped growing."""
        count: int = self._clients[0].request("done", REPLY_TIMEOUT_S, handler=self._handler, expected=expected)["done"]
        return count

    def settled(self) -> int:
        """Return the number of executed requests, once it has stopped growing."""
        return self.executed(_NEVER)


@contextlib.contextmanager
def _cluster(plan: OverloadPlan) -> Iterator[tuple[BenchProcess, list[BenchProcess]]]:
    with contextlib.ExitStack() as stack:
        endpoint = "tcp://127.0.0.1:0"
        server = stack.enter_context(BenchProcess("overload-server", endpoint=endpoint, work_s=plan.work_s))
        join = server.ready["endpoint"]
        clients = [
            stack.enter_context(BenchProcess("overload-client", endpoint=endpoint, join=join, seed=number))
            for number in range(plan.clients)
        ]
        yield server, clients
