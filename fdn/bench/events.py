"""The event benchmark: one publisher, and few or many subscribers that read by iterator or by handler.

All cases take turns within one run. An `EventContestant` has one publishing process and several subscribing processes,
over which a round's subscribers are spread evenly.
"""

import contextlib
import dataclasses
import itertools
import statistics
import sys
import time
from collections.abc import Iterator, Sequence
from typing import Any

from fdn.bench.event_nodes import FORMS
from fdn.bench.nodes import BURST
from fdn.bench.plan import REPLY_TIMEOUT_S, ROUNDS, Plan, announced_rounds, rotated, start_cluster
from fdn.bench.round_statistics import median_of
from fdn.bench.worker import BenchProcess

__all__ = ("EventContestant", "EventPlan", "EventRound", "contestant", "measure_events", "one_round", "report", "rows")


@dataclasses.dataclass(frozen=True, slots=True)
class EventContestant:
    """The connected worker processes of one library.

    Attributes:
        publisher: Executes the command `publish`.
        subscribers: Execute the commands `subscribe`, `tally` and `unsubscribe` of `fdn.bench.event_nodes`.
        burst: The limit on deliveries between two tallies, for subscribers that exert no back-pressure; 0 for no limit.
    """

    publisher: BenchProcess
    subscribers: Sequence[BenchProcess]
    burst: int = 0


@dataclasses.dataclass(frozen=True, slots=True)
class EventPlan(Plan):
    """The options of one run of the event benchmark.

    Attributes:
        subscribers: The numbers of subscribers to measure.
        forms: How subscribers read: `iterator`, `callback` (an `async def` handler) or `function` (a `def` handler).
        processes: The number of processes over which the subscribers are spread.
    """

    subscribers: tuple[int, ...] = (1, 5, 50)
    forms: tuple[str, ...] = FORMS
    processes: int = 2


@dataclasses.dataclass(frozen=True, slots=True)
class EventRound:
    """The result of one round of one form with one number of subscribers.

    Attributes:
        sent: Events published.
        received: Events received, summed over all subscribers.
        events_per_s: `received` divided by the time from the first publish to the last arrival.
        publisher_us: CPU time of the publishing process per published event.
        subscriber_us: CPU time of the subscribing processes per received event.
    """

    sent: int
    received: int
    events_per_s: float
    publisher_us: float
    subscriber_us: float


@contextlib.contextmanager
def contestant(
    transport: str, processes: int, clients: str = "none", *, has_keys: bool = False
) -> Iterator[EventContestant]:
    """Start fdn's publisher and subscribers, each a node or client in its own process. Stop them on exit."""
    subscribers = {f"subscriber{number}": "event-subscriber" for number in range(processes)}
    roles = {"publisher": "event-publisher", **subscribers}
    # The names of the processes that run as clients.
    names = {"none": [], "sender": ["publisher"], "both": [*roles]}[clients]
    with contextlib.ExitStack() as stack:
        started = start_cluster(stack, transport, roles, names, has_keys=has_keys)
        burst = BURST if clients == "both" else 0
        yield EventContestant(started["publisher"], [started[name] for name in subscribers], burst)


def measure_events(plan: EventPlan) -> dict[str, Any]:
    """Measure in rounds, and return the `report`. The report of nodes with keys is under `keys`, if requested."""
    cases = [(n, form) for n in plan.subscribers for form in plan.forms]
    with contextlib.ExitStack() as stack:
        sides = [
            stack.enter_context(contestant(plan.transport, plan.processes, plan.clients, has_keys=has_keys))
            # The first side has no keys. A second side with keys follows only if `plan.keys` is set.
            for has_keys in sorted({False, plan.keys})
        ]
        figures: list[dict[tuple[int, str], list[EventRound]]] = [{case: [] for case in cases} for _ in sides]
        plan.say("warming up")
        for side, case in itertools.product(sides, cases):
            one_round(side, *case, plan.warm_up())
        for number in announced_rounds(ROUNDS, plan.say):
            for case in rotated(cases, number):
                for side, found in zip(sides, figures, strict=True):
                    found[case].append(one_round(side, *case, plan.round()))
    shape = {"transport": plan.transport, "size": plan.size, "processes": plan.processes, "clients": plan.clients}
    return report(figures[0]) | shape | ({"keys": report(figures[1])} if plan.keys else {})


def one_round(side: EventContestant, n: int, form: str, workload: dict[str, Any]) -> EventRound:
    """Start `n` subscribers, publish the workload `workload`, count the arrivals, and unsubscribe."""
    assignments = [
        (worker, share)
        for worker, share in zip(side.subscribers, _shares(n, len(side.subscribers)), strict=True)
        if share
    ]
    for worker, share in assignments:
        worker.request("subscribe", REPLY_TIMEOUT_S, form=form, count=share)
    published: dict[str, Any] = {"sent": 0, "used_s": 0.0}
    limit = workload.get("count") or sys.maxsize
    # Each pass publishes one burst and waits for its tally. Without `side.burst`, one pass is the whole round.
    while True:
        if side.burst:
            # `side.burst` counts deliveries, and each event is delivered `n` times.
            workload = workload | {"count": min(side.burst // n, limit - published["sent"])}
        burst = side.publisher.request("publish", REPLY_TIMEOUT_S, **workload)
        # Sum the counts over all bursts, and keep `started_at` of the first burst.
        published = burst | published | {key: published[key] + burst[key] for key in ("sent", "used_s")}
        for worker, share in assignments:
            worker.send("tally", expected=share * published["sent"])
        tallies = [worker.read_reply(REPLY_TIMEOUT_S) for worker, _ in assignments]
        if (
            not side.burst
            or published["sent"] >= limit
            or time.monotonic() - published["started_at"] >= workload["seconds"]
        ):
            break
    for worker, _ in assignments:
        worker.request("unsubscribe", REPLY_TIMEOUT_S)
    received = sum(tally["received"] for tally in tallies)
    elapsed_s = max(tally["ended_at"] for tally in tallies) - published["started_at"]
    return EventRound(
        published["sent"],
        received,
        received / elapsed_s,
        published["used_s"] / published["sent"] * 1e6,
        sum(tally["used_s"] for tally in tallies) / max(received, 1) * 1e6,
    )


def report(figures: dict[tuple[int, str], list[EventRound]]) -> dict[str, Any]:
    """Build the report from the rounds of each number of subscribers and form.

    Returns:
        For each form, `events_per_s` by number of subscribers: the median of the rounds. `iterator_to_callback` and
        `iterator_to_function` are the medians of each round's ratio, also by number of subscribers. `sent`, `received`
        and `lost` are totals over all rounds. `rows` summarises each case, and `rounds` has every figure.
    """
    result: dict[str, Any] = {}
    for form in dict.fromkeys(form for _, form in figures):
        rates = {str(n): _median(rounds, "events_per_s") for (n, of), rounds in figures.items() if of == form}
        result[form] = {"events_per_s": rates}
    every = [figure for rounds in figures.values() for figure in rounds]
    sent = sum(n * figure.sent for (n, _), rounds in figures.items() for figure in rounds)
    received = sum(figure.received for figure in every)
    return {
        # The first form's figure is repeated at the top level, as the headline number.
        "events_per_s": next(iter(result.values()))["events_per_s"],
        "iterator_to_callback": _ratios(figures, "callback"),
        "iterator_to_function": _ratios(figures, "function"),
        **result,
        "sent": sent,  # an event counts once per subscriber
        "received": received,
        "lost": sent - received,
        "rows": rows(figures),
        "rounds": [
            {"subscribers": n, "form": form, "round": number, **dataclasses.asdict(figure)}
            for (n, form), rounds in figures.items()
            for number, figure in enumerate(rounds)
        ],
    }


def rows(figures: dict[tuple[int, str], list[EventRound]]) -> list[dict[str, Any]]:
    """Return one row for each form and number of subscribers: medians, and the lowest and highest round."""
    return [
        {
            "subscribers": n,
            "form": form,
            "events_per_s": _median(rounds, "events_per_s"),
            "lowest": round(min(figure.events_per_s for figure in rounds)),
            "highest": round(max(figure.events_per_s for figure in rounds)),
            "publisher_us": _median(rounds, "publisher_us", 2),
            "subscriber_us": _median(rounds, "subscriber_us", 2),
            "lost": sum(n * figure.sent - figure.received for figure in rounds),
        }
        for (n, form), rounds in figures.items()
    ]


def _ratios(figures: dict[tuple[int, str], list[EventRound]], other: str) -> dict[str, float]:
    """Return the iterator's rate divided by that of the form `other`, by number of subscribers.

    The result is empty if either form was not measured.
    """
    return {
        str(n): round(statistics.median(a.events_per_s / b.events_per_s for a, b in pairs), 3)
        for n in dict.fromkeys(n for n, _ in figures)
        if (pairs := list(zip(figures.get((n, "iterator"), ()), figures.get((n, other), ()), strict=False)))
    }


def _median(rounds: Sequence[EventRound], name: str, digits: int = 0) -> float:
    return median_of(map(dataclasses.asdict, rounds), name, digits)


def _shares(n: int, processes: int) -> list[int]:
    """Split `n` into the given number of parts, as evenly as possible."""
    return [n // processes + (number < n % processes) for number in range(processes)]
