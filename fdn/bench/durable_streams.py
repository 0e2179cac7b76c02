"""`fdn bench streams`: durable streams on three node processes, beside JetStream on the same disk."""

import contextlib
import dataclasses
import statistics
import tempfile
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

import psutil

from fdn.bench import jetstream
from fdn.bench.worker import BenchProcess
from fdn.errors import Error

__all__ = ("DurablePlan", "measure_scale", "measure_streams", "ratios")

_ENDPOINT: Final = "tcp://127.0.0.1:0"
_ROUNDS: Final = 5
_REPLY_TIMEOUT_S: Final = 900.0
# The events that one command stores, and the streams that one command creates. Progress is reported in between.
_FILL_STEP: Final = 1_000_000
_CREATE_STEP: Final = 200
_BURST_EVENTS: Final = 50  # events for each stream in the burst
_SETTLE_S: Final = 3.0
_MIB: Final = 1024 * 1024


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class DurablePlan:
    """The options of one run. `fdn bench streams --help` describes the fields."""

    size: int = 100
    in_flight: int = 256
    duration_s: float = 5.0
    events: int = 10_000_000
    streams: int = 200
    peer: bool = True
    folder: Path | None = None
    say: Callable[[str], None] = lambda text: None


class _Processes:
    """Three storing nodes and one publishing member."""

    def __init__(self, stack: contextlib.ExitStack, plan: DurablePlan) -> None:
        plan.say("three nodes start")
        self._stack = stack
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="fdn-bench-", dir=plan.folder)))
        self.nodes = [self.start(0, "")]
        join = self.nodes[0].ready["endpoint"]
        self.nodes += [self.start(number, join) for number in (1, 2)]
        self.publisher = stack.enter_context(BenchProcess("durable-publisher", endpoint=_ENDPOINT, join=join, voters=3))

    def start(self, number: int, join: str) -> BenchProcess:
        place: dict[str, Any] = {"endpoint": _ENDPOINT, "join": join, "data_dir": str(self.folder / f"n{number}")}
        return self._stack.enter_context(BenchProcess("kv-voter", voters=3, **place))

    def request(self, command: str, **arguments: Any) -> dict[str, Any]:
        return self.publisher.request(command, _REPLY_TIMEOUT_S, **arguments)


def measure_streams(plan: DurablePlan) -> dict[str, Any]:
    """Publish to fdn and JetStream in turns. Then replay a long fdn stream, and restart its only replica.

    In the report, `r1` and `r3` are streams with one and three replicas, and `alone` means one publish in flight.
    """
    # The Python interpreter for JetStream's publisher, and the server program; None if they are missing.
    peer = jetstream.find() if plan.peer else None
    with contextlib.ExitStack() as stack:
        ours = _Processes(stack, plan)
        ours.request("create", names=["r1", "long"], copies=1)
        ours.request("create", names=["r3"], copies=3)
        sides = {"fdn": (ours.publisher, "publish"), "fdn_client": (ours.publisher, "publish_as_client")}
        with contextlib.ExitStack() as theirs:
            if peer is not None:
                plan.say("three JetStream servers start")
                urls = theirs.enter_context(jetstream.servers(peer[1], ours.folder))
                worker = BenchProcess("jetstream-publisher", (peer[0], "-P", jetstream.__file__), urls=urls)
                sides["jetstream"] = theirs.enter_context(worker), "publish"
            figures = _publish_rounds(plan, sides)
        return {
            "size": plan.size,
            "in_flight": plan.in_flight,
            **ratios(figures["fdn"], figures.get("jetstream")),
            "client_ratio_r3": ratios(figures["fdn_client"], figures.get("jetstream"))["ratio_r3"],
            **_long_stream(plan, ours),
            # `figures` overrides this if JetStream was measured.
            "jetstream": None,
            **figures,
            "jetstream_version": worker.ready["version"] if peer else None,
            "skipped": {"jetstream": jetstream.MISSING} if plan.peer and not peer else {},
        }


def ratios(ours: Mapping[str, float], theirs: Mapping[str, float] | None) -> dict[str, float | None]:
    """Divide fdn's rates by JetStream's. Above 1, fdn is faster."""
    keys = {"ratio_r1": "r1", "ratio_r3": "r3", "alone_r1": "alone_r1", "alone_r3": "alone_r3"}
    return {name: ours[f"{key}_per_s"] / theirs[f"{key}_per_s"] if theirs else None for name, key in keys.items()}


def measure_scale(plan: DurablePlan) -> dict[str, Any]:
    """Measure memory and time with `plan.streams` streams of three replicas, and with ten times as many."""
    return {"usual": _at_scale(plan, plan.streams), "tenfold": _at_scale(plan, 10 * plan.streams)}


def _publish_rounds(plan: DurablePlan, sides: Mapping[str, tuple[BenchProcess, str]]) -> dict[str, dict[str, float]]:
    """Return each contestant's median rates and latencies. `sides` gives its worker and its publish command."""
    rounds: dict[str, dict[str, list[float]]] = {side: {} for side in sides}
    for number in range(_ROUNDS):
        plan.say(f"round {number + 1} of {_ROUNDS}")
        for key in ("r1", "r3", "alone_r1", "alone_r3"):
            # A key ends in the name of its stream, `r1` or `r3`.
            load = {"subject": key[-2:], "size": plan.size, "in_flight": 1 if "alone" in key else plan.in_flight}
            # Reverse the order in every second round, so that no contestant always runs first.
            for side, (worker, command) in list(sides.items())[:: -1 if number % 2 else 1]:
                reply = worker.request(command, _REPLY_TIMEOUT_S, seconds=plan.duration_s / _ROUNDS, **load)
                for figure in ("per_s", "p50_ms"):
                    rounds[side].setdefault(f"{key}_{figure}", []).append(reply[figure])
    return {side: {key: statistics.median(values) for key, values in own.items()} for side, own in rounds.items()}


def _long_stream(plan: DurablePlan, ours: _Processes) -> dict[str, Any]:
    """Fill a stream of one replica, time its replay, and time its recovery after SIGKILL of its node."""
    for start in range(0, plan.events, _FILL_STEP):
        plan.say(f"{start:,} of {plan.events:,} events are stored")
        ours.request("fill", name="long", start=start, stop=min(plan.events, start + _FILL_STEP), size=plan.size)
    plan.say("replay, then SIGKILL and restart")
    replayed = ours.request("replay", name="long", seconds=plan.duration_s)
    number = [node.pid for node in ours.nodes].index(ours.request("info", name="long")["pid"])
    ours.nodes[number].close(at_once=True)
    started = time.perf_counter()
    restarted = ours.start(number, ours.publisher.ready["endpoint"])
    # The restart ends when one more event is stored. The count below leaves that event out.
    ours.request("burst", names=["long"], each=1, size=plan.size)
    restart_s = time.perf_counter() - started
    if (found := ours.request("info", name="long")["events"] - 1) != plan.events:
        raise Error(f"the stream has {found} of {plan.events} events after the restart")
    return {
        "replayed_per_s": replayed["events"] / replayed["seconds"],
        "restart_events": found,
        "restart_s": restart_s,
        "restart_rss_mib": _rss_mib(restarted),
    }


def _at_scale(plan: DurablePlan, count: int) -> dict[str, float]:
    """Create `count` streams, and measure a burst, the idle cost, and the failover after SIGKILL of one node."""
    names, create_s = [f"s{number}" for number in range(count)], 0.0
    with contextlib.ExitStack() as stack:
        ours = _Processes(stack, plan)
        for start in range(0, count, _CREATE_STEP):
            plan.say(f"{start:,} of {count:,} streams are created")
            create_s += ours.request("create", names=names[start : start + _CREATE_STEP], copies=3)["seconds"]
        plan.say("burst, rest, then SIGKILL of one node")
        burst_s = ours.request("burst", names=names, each=_BURST_EVENTS, size=plan.size)["seconds"]
        time.sleep(_SETTLE_S)
        sent, cpu_s = ours.request("messages")["sent"], _cpu_s(ours.nodes)
        time.sleep(plan.duration_s)
        figures = {
            "streams": count,
            "create_ms": create_s / count * 1e3,
            "waiting_events": count * _BURST_EVENTS,
            "burst_s": burst_s,
            "idle_cpu_percent": (_cpu_s(ours.nodes) - cpu_s) / plan.duration_s * 100,
            "idle_messages": ours.request("messages")["sent"] - sent,
            "node_rss_mib": max(map(_rss_mib, ours.nodes)),
            "publisher_rss_mib": _rss_mib(ours.publisher),
        }
        ours.nodes[0].close(at_once=True)
        return {**figures, "failover_s": ours.request("burst", names=names, each=1, size=plan.size)["seconds"]}


def _rss_mib(process: BenchProcess) -> float:
    return float(psutil.Process(process.pid).memory_info().rss / _MIB)


def _cpu_s(processes: list[BenchProcess]) -> float:
    # User plus system seconds, averaged over the processes.
    return statistics.fmean(sum(psutil.Process(each.pid).cpu_times()[:2]) for each in processes)
