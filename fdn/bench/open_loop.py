"""An open-loop load generator: it makes requests on a fixed schedule, on the event loop that is measured.

Unlike `fdn.bench.metronome`, it uses the loop's own timers, which fire up to a millisecond late. In return it can make
tens of thousands of requests a second. A latency counts from the time at which the request was due, so the loop's own
delay is included (no coordinated omission).
"""

import asyncio
import collections
import dataclasses
import math
import random
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final

from fdn.errors import DeadlineExceeded, Error, Overloaded

__all__ = ("OpenLoopResult", "poisson", "run_open_loop")

_BURST_MAX: Final = 32  # a generator that is behind schedule yields to the loop after this many requests


@dataclasses.dataclass(slots=True)
class OpenLoopResult:
    """The latencies and outcomes of one open-loop run.

    Attributes:
        durations_s: The latency, from its due time, of each request whose reply arrived in the measured window.
        outcomes: The number of requests by outcome, inside the window or not. The outcomes are `answered`, `expired`
            (the deadline passed), `refused` (`Overloaded`), `failed`, and `turned_away` (never sent, because too many
            requests were in flight).
    """

    durations_s: list[float] = dataclasses.field(default_factory=list)
    outcomes: "collections.Counter[str]" = dataclasses.field(default_factory=collections.Counter)


def poisson(rate: float, seconds: float, rng: random.Random) -> Iterator[float]:
    """Return the due times of independent users: a Poisson process, with exponential gaps."""
    at = rng.expovariate(rate)
    while at < seconds:
        yield at
        at += rng.expovariate(rate)


async def run_open_loop(
    request: Callable[[], Awaitable[Any]],
    times: Iterator[float],
    in_flight_max: int = 1_000_000,
    window: tuple[float, float] = (0.0, math.inf),
) -> OpenLoopResult:
    """Start a request at each of `times`, without waiting for earlier requests. Return when all have finished.

    Args:
        request: Makes one request. An `fdn.Error` is counted; any other exception is a bug, and ends the run.
        times: The due times in ascending order, in seconds from now.
        in_flight_max: The limit on requests in flight. At the limit, a request is not sent, and counts as turned away.
        window: The start and end of the period in which latencies are recorded, in seconds from now. Choose it to begin
            after the queues have filled, and to end before they drain.
    """
    loop = asyncio.get_running_loop()
    result, in_flight = OpenLoopResult(), 0
    started = loop.time()
    begins_at, ends_at = started + window[0], started + window[1]

    async def one(due_at: float) -> None:
        nonlocal in_flight
        try:
            await request()
            replied_at = loop.time()
            if begins_at <= replied_at <= ends_at:
                result.durations_s.append(replied_at - due_at)
            outcome = "answered"
        except DeadlineExceeded:
            outcome = "expired"
        except Overloaded:
            outcome = "refused"
        except Error:
            outcome = "failed"
        finally:
            in_flight -= 1
        result.outcomes[outcome] += 1

    async with asyncio.TaskGroup() as group:
        for number, at in enumerate(times):
            if number % _BURST_MAX == 0:
                await asyncio.sleep(0)
            if (left_s := started + at - loop.time()) > 0:
                await asyncio.sleep(left_s)
            if in_flight >= in_flight_max:
                result.outcomes["turned_away"] += 1
                continue
            in_flight += 1
            group.create_task(one(started + at))
    return result
