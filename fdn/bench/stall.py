"""The stall benchmark: the effect on a cluster of a node whose user code blocks its loop or holds the GIL.

The victim, node `n1`, blocks in `time.sleep`, in a Python loop, in C code that holds the GIL (sorting floats), or in
the garbage collector. Meanwhile a driver node calls a service that all nodes offer, pings the victim's coordination
channel, and counts suspicions.
"""

import asyncio
import contextlib
import dataclasses
import gc
import math
import random
import time
from collections.abc import Callable, Sequence
from typing import Any

from fdn.app import App
from fdn.calls.retry import Retry
from fdn.errors import Error, Unreachable
from fdn.node import Node
from fdn.scopes.background import cancel
from fdn.scopes.context import Context

__all__ = ("SCENARIOS", "ScenarioResult", "app", "measure")

app = App("stall")
_CALL_INTERVAL_S = 0.01
_PING_INTERVAL_S = 0.02
_CALL_TIMEOUT_S = 1.0
_BLOCK_TIMEOUT_S = 120.0
_QUIET_S = 1.0  # measuring continues this long after the victim is back, so that late effects count

# name -> (method of the service below, argument)
SCENARIOS: dict[str, tuple[str, float]] = {
    "idle": ("sleep", 0.0),
    "sleep": ("sleep", 5.0),
    "python_loop": ("loop", 5.0),
    "c_sort": ("sort", 4_000_000),
    "gc_collect": ("collect", 3_000_000),
}


@app.service("stall")
class Stall:
    """Handlers that block. They are plain `def` methods, so they run on the node's event loop."""

    def sleep(self, seconds: float) -> float:
        """Block without the GIL."""
        return _timed(lambda: time.sleep(seconds))

    def loop(self, seconds: float) -> float:
        """Block in Python code, which releases the GIL every few milliseconds."""

        def spin() -> None:
            ends_at = time.monotonic() + seconds
            while time.monotonic() < ends_at:
                math.sqrt(2.0)

        return _timed(spin)

    def sort(self, count: float) -> float:
        """Block in C code that never releases the GIL. Building the list is not timed."""
        rng = random.Random(1)
        floats = [rng.random() for _ in range(int(count))]
        return _timed(floats.sort)

    def collect(self, count: float) -> float:
        """Block in the garbage collector, over `count` objects. Creating them is not timed."""
        gc.disable()
        try:
            objects: list[list[Any]] = [[] for _ in range(int(count))]
            return _timed(gc.collect)
        finally:
            objects.clear()
            gc.enable()

    def where(self, context: Context) -> str:
        """Return the node that handles the call."""
        return context.node


@dataclasses.dataclass
class ScenarioResult:
    """The measurements of one scenario.

    Attributes:
        blocked_s: How long the handler blocked, by its own clock. None if the victim was declared dead meanwhile.
        suspicions: Suspicions raised by any node during the scenario.
        deaths: Deaths declared by any node during the scenario.
        avoided_after_ms: The time from the blocking call until the driver saw the victim as `stalled`, or None.
        calls: The calls to a service that all nodes offer, one about every 10 ms.
        calls_failed: The calls that raised an error.
        calls_to_victim: The calls that the victim handled.
        call_p50_ms: The median duration of the calls.
        call_p99_ms: The 99th percentile of the calls' durations.
        call_max_ms: The longest call.
        control_p50_ms: The median round trip to the victim's control plane.
        control_p99_ms: The 99th percentile of those round trips.
        control_max_ms: The longest of those round trips.
    """

    blocked_s: float | None = 0.0
    suspicions: int = 0
    deaths: int = 0
    avoided_after_ms: float | None = None
    calls: int = 0
    calls_failed: int = 0
    calls_to_victim: int = 0
    call_p50_ms: float = 0.0
    call_p99_ms: float = 0.0
    call_max_ms: float = 0.0
    control_p50_ms: float = 0.0
    control_p99_ms: float = 0.0
    control_max_ms: float = 0.0


def measure(names: Sequence[str], on_progress: Callable[[str], None]) -> dict[str, Any]:
    """Run the named `SCENARIOS` in sequence on a new cluster. Return each `ScenarioResult` as a dict, by name."""
    from fdn.testing import ProcessCluster  # here, because the child nodes import this module for its `app`

    async def drive(seeds: list[str]) -> dict[str, Any]:
        async with Node(name="driver", cluster=cluster.name, join=seeds) as driver:
            results = {}
            for name in names:
                on_progress(f"{name}: {SCENARIOS[name][0]}({SCENARIOS[name][1]:g})")
                results[name] = dataclasses.asdict(await _run(driver, *SCENARIOS[name]))
            return results

    with ProcessCluster(name="fdn-stall") as cluster:
        try:
            nodes = cluster.start(2, app="fdn.bench.stall:app")
        except AssertionError as error:
            raise Error(f"the benchmark's nodes have not started: {error}") from None
        return asyncio.run(drive([node.endpoint for node in nodes]))


async def _run(driver: Node, method: str, argument: float) -> ScenarioResult:
    outcome = ScenarioResult()
    before = await _failure_detector_counts(driver)
    call_s: list[float] = []
    ping_s: list[float] = []
    async with asyncio.TaskGroup() as group:
        # These tasks measure until they are cancelled below.
        side = [
            group.create_task(_call(driver, outcome, call_s)),
            group.create_task(_ping(driver, ping_s)),
            group.create_task(_watch(driver, outcome)),
        ]
        try:
            outcome.blocked_s = await driver.call(f"stall.{method}@n1", argument, timeout=_BLOCK_TIMEOUT_S)
        except Unreachable:  # the victim was declared dead while it blocked, so its reply cannot arrive
            outcome.blocked_s = None
        await _until_alive(driver)
        await asyncio.sleep(_QUIET_S)
        cancel(*side)
    after = await _failure_detector_counts(driver)
    outcome.suspicions, outcome.deaths = after[0] - before[0], after[1] - before[1]
    outcome.call_p50_ms, outcome.call_p99_ms, outcome.call_max_ms = _percentiles_ms(call_s)
    outcome.control_p50_ms, outcome.control_p99_ms, outcome.control_max_ms = _percentiles_ms(ping_s)
    return outcome


async def _call(driver: Node, outcome: ScenarioResult, durations_s: list[float]) -> None:
    loop = asyncio.get_running_loop()
    while True:
        started = loop.time()
        outcome.calls += 1
        try:
            node = await driver.call("stall.where", timeout=_CALL_TIMEOUT_S, retry=Retry(1))
            outcome.calls_to_victim += node == "n1"
        except Error:
            outcome.calls_failed += 1
        durations_s.append(loop.time() - started)
        await asyncio.sleep(_CALL_INTERVAL_S)


async def _ping(driver: Node, durations_s: list[float]) -> None:
    while True:
        started = asyncio.get_running_loop().time()
        with contextlib.suppress(Error):  # a failed ping counts with the time that it took
            await driver.ping("n1", "coordination", timeout=60.0)
        durations_s.append(asyncio.get_running_loop().time() - started)
        await asyncio.sleep(_PING_INTERVAL_S)


async def _watch(driver: Node, outcome: ScenarioResult) -> None:
    loop = asyncio.get_running_loop()
    started = loop.time()
    while outcome.avoided_after_ms is None:
        if any(member.name == "n1" and member.state == "stalled" for member in driver.members()):
            outcome.avoided_after_ms = (loop.time() - started) * 1000
        await asyncio.sleep(_PING_INTERVAL_S / 4)


async def _until_alive(driver: Node) -> None:
    while not any(member.name == "n1" and member.reachable for member in driver.members()):  # noqa: ASYNC110
        await asyncio.sleep(_PING_INTERVAL_S)


async def _failure_detector_counts(driver: Node) -> tuple[int, int]:
    """Return the totals of suspicions and declared deaths over all live members, the driver included."""
    suspicions = deaths = 0
    for member in driver.members():
        if member.status in ("alive", "suspect"):
            stats = await driver.ask(member.node, "fdn.node.stats")
            suspicions += stats["swim"]["suspicions"]
            deaths += stats["swim"]["deaths"]
    return suspicions, deaths


def _timed(work: Callable[[], object]) -> float:
    started = time.monotonic()
    work()
    return time.monotonic() - started


def _percentiles_ms(durations_s: list[float]) -> tuple[float, float, float]:
    """Return the median, the p99 and the maximum, in milliseconds."""
    ordered = sorted(durations_s)
    if not ordered:
        return 0.0, 0.0, 0.0
    return tuple(
        round(ordered[min(int(len(ordered) * share), len(ordered) - 1)] * 1000, 2) for share in (0.5, 0.99, 1.0)
    )  # type: ignore[return-value]
