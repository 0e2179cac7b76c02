"""Events from one publisher to few and to many subscribers, read by iterators and by handlers, in turns within one run.

An `EventContestant` is a process that publishes and some that subscribe, over which the subscribers of a
round are spread evenly. `tools/benches/peers` puts other libraries in fdn's place.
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
from fdn.bench.plan import ANSWER_S, ROUNDS, Plan, announced_rounds, in_turn, start_cluster
from fdn.bench.worker import BenchProcess

__all__ = ("EventContestant", "EventPlan", "Figure", "contestant", "measure_events", "one_round", "report", "rows")


@dataclasses.dataclass(frozen=True, slots=True)
class EventContestant:
    """Connected processes of one library.

    Attributes:
        publisher: Carries out `publish`.
        subscribers: Carry out `subscribe`, `tally` and `unsubscribe`: see `fdn.bench.event_nodes`.
        burst: The deliveries between two tallies, for subscribers that slow no publisher; 0 for no limit.
    """

    publisher: BenchProcess
    subscribers: Sequence[BenchProcess]
    burst: int = 0


@dataclasses.dataclass(frozen=True, slots=True)
class EventPlan(Plan):
    """One run.

    Attributes:
        subscribers: How many there are, in turn.
        forms: How they read: `iterator`, `callback` (an `async def` handler), `function` (a plain one).
        processes: How many processes the subscribers are spread over.
    """

    subscribers: tuple[int, ...] = (1, 5, 50)
    forms: tuple[str, ...] = FORMS
    processes: int = 2


@dataclasses.dataclass(frozen=True, slots=True)
class Figure:
    """One round of one form with one number of subscribers.

    Attributes:
        sent: Events published.
        received: Over all subscribers.
        events_per_s: `received`, by the time from the first publish to the last arrival.
        publisher_us: Processor time of the publishing process for one event published.
        subscriber_us: Processor time of the subscribing processes for one event received.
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
    """Nodes or clients of fdn, one a process; ended with the block."""
    subscribers = {f"subscriber{number}": "event-subscriber" for number in range(processes)}
    roles = {"publisher": "event-publisher", **subscribers}
    names = {"none": [], "sender": ["publisher"], "both": [*roles]}[clients]
    with contextlib.ExitStack() as stack:
        started = start_cluster(stack, transport, roles, names, has_keys=has_keys)
        burst = BURST if clients == "both" else 0
        yield EventContestant(started["publisher"], [started[name] for name in subscribers], burst)


def measure_events(plan: EventPlan) -> dict[str, Any]:
    """Start the processes, measure in rounds, and end them. Return the `report`, and under `keys` that with keys."""
    cases = [(n, form) for n in plan.subscribers for form in plan.forms]
    with contextlib.ExitStack() as stack:
        sides = [
            stack.enter_context(contestant(plan.transport, plan.processes, plan.clients, has_keys=has_keys))
            for has_keys in sorted({False, plan.keys})
        ]
        figures: list[dict[tuple[int, str], list[Figure]]] = [{case: [] for case in cases} for _ in sides]
        plan.say("warming up")
        for side, case in itertools.product(sides, cases):
            one_round(side, *case, plan.warm_up())
        for number in announced_rounds(ROUNDS, plan.say):
            for case in in_turn(cases, number):
                for side, found in zip(sides, figures, strict=True):
                    found[case].append(one_round(side, *case, plan.round()))
    shape = {"transport": plan.transport, "size": plan.size, "processes": plan.processes, "clients": plan.clients}
    return report(figures[0]) | shape | ({"keys": report(figures[1])} if plan.keys else {})


def one_round(who: EventContestant, n: int, form: str, amount: dict[str, Any]) -> Figure:
    """Subscribe, publish for a while, count what arrives, and unsubscribe."""
    crowd = [
        (worker, share)
        for worker, share in zip(who.subscribers, _shares(n, len(who.subscribers)), strict=True)
        if share
    ]
    for worker, share in crowd:
        worker.ask("subscribe", ANSWER_S, form=form, count=share)
    published: dict[str, Any] = {"sent": 0, "used_s": 0.0}
    limit = amount.get("count") or sys.maxsize
    while True:
        if who.burst:
            amount = amount | {"count": min(who.burst // n, limit - published["sent"])}
        burst = who.publisher.ask("publish", ANSWER_S, **amount)
        published = burst | published | {key: published[key] + burst[key] for key in ("sent", "used_s")}
        for worker, share in crowd:
            worker.tell("tally", expected=share * published["sent"])
        tallies = [worker.answer(ANSWER_S) for worker, _ in crowd]
        if (
            not who.burst
            or published["sent"] >= limit
            or time.monotonic() - published["started_at"] >= amount["seconds"]
        ):
            break
    for worker, _ in crowd:
        worker.ask("unsubscribe", ANSWER_S)
    received = sum(tally["received"] for tally in tallies)
    elapsed_s = max(tally["ended_at"] for tally in tallies) - published["started_at"]
    return Figure(
        published["sent"],
        received,
        received / elapsed_s,
        published["used_s"] / published["sent"] * 1e6,
        sum(tally["used_s"] for tally in tallies) / max(received, 1) * 1e6,
    )


def report(figures: dict[tuple[int, str], list[Figure]]) -> dict[str, Any]:
    """What is told of a run.

    Returns:
        For each form `events_per_s` by number of subscribers, the median of the rounds; `iterator_to_callback` and
        `iterator_to_function`, the same way, medians of the ratios within each round; `sent`, `received` and `lost`
        over all rounds; `rows`, and `rounds`, every figure.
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
        "sent": sent,  # to each subscriber one
        "received": received,
        "lost": sent - received,
        "rows": rows(figures),
        "rounds": [
            {"subscribers": n, "form": form, "round": number, **dataclasses.asdict(figure)}
            for (n, form), rounds in figures.items()
            for number, figure in enumerate(rounds)
        ],
    }


def rows(figures: dict[tuple[int, str], list[Figure]]) -> list[dict[str, Any]]:
    """One row for each form with each number of subscribers: medians, and the lowest and highest round."""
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


def _ratios(figures: dict[tuple[int, str], list[Figure]], other: str) -> dict[str, float]:
    """The iterator's rates to those of another form, by number of subscribers; empty if one was not measured."""
    return {
        str(n): round(statistics.median(a.events_per_s / b.events_per_s for a, b in pairs), 3)
        for n in dict.fromkeys(n for n, _ in figures)
        if (pairs := list(zip(figures.get((n, "iterator"), ()), figures.get((n, other), ()), strict=False)))
    }


def _median(rounds: Sequence[Figure], name: str, digits: int | None = None) -> float:
    middle: float = statistics.median(getattr(figure, name) for figure in rounds)
    return round(middle, digits)


def _shares(n: int, processes: int) -> list[int]:
    """Split `n` into the given number of parts, as evenly as possible."""
    return [n // processes + (number < n % processes) for number in range(processes)]
