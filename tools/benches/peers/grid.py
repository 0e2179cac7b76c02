"""`python3 -m tools bench --grid`: the benchmark grid of the Partisan paper, through a latency proxy.

Meiklejohn, Miller and Alvaro, "PARTISAN: Scaling the Distributed Actor Runtime" (USENIX ATC 2019), section 5: many
senders each have one request in flight and get a short reply, at 1 and 20 ms of round trip. Here it runs between two
processes on one machine. Every cell is published, including those where fdn is slower.
"""

import contextlib
import dataclasses
import json
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from fdn.bench import erlang
from fdn.bench.plan import REPLY_TIMEOUT_S, rotated
from fdn.bench.worker import BenchProcess
from fdn.hosting.processes.ports import free_port
from tools.benches.peers import environment, machine
from tools.progress import StepFailedError
from tools.runs import SOME, Targets, announce, exit_status

__all__ = ("GridPlan", "measure", "run", "table", "verdict")

_KIB: Final = 1024
_MIB: Final = 1024 * _KIB
_HOST: Final = "127.0.0.1"
_WARM_UP_S: Final = 0.2
_LANES: Final = 4
_TICKS: Final = 1.0  # round trips a second that B0's worker makes beside its bulk traffic
_CHANNELS: Final = ("coordination", "gossip", "data", "events")

Puts = Callable[[int, int, float], dict[str, Any]]  # size, senders, seconds -> received, elapsed_s


@dataclasses.dataclass(frozen=True, slots=True)
class GridPlan:
    """The parameters of one grid run.

    Attributes:
        round_trips_s: The round-trip delays that the proxy adds.
        sizes: Bytes of a payload.
        senders: The numbers of concurrent senders.
        seconds: How long each cell starts new messages; it ends with the last reply.
        rounds: Runs of each cell.
        say: Receives progress messages.
    """

    round_trips_s: tuple[float, ...] = (0.001, 0.020)
    sizes: tuple[int, ...] = (_KIB, 512 * _KIB, 8 * _MIB)
    senders: tuple[int, ...] = (1, 8, 32, 128)
    seconds: float = 0.8
    rounds: int = 2
    say: Callable[[str], None] = lambda text: None

    @classmethod
    def quick(cls, **fields: Any) -> "GridPlan":
        """Return a plan for rough figures: one short round, with the fewest and the most senders."""
        return cls(**{"senders": (1, 128), "seconds": 0.3, "rounds": 1, **fields})


verdict: Final = Targets({"cells.*.per_s": SOME})


def run(root: Path, plan: GridPlan, out: Path | None) -> int:
    """Install Erlang where possible, measure, print the grid, and write it as JSON."""
    if out is not None and not out.resolve().parent.is_dir():
        raise StepFailedError(f"there is no folder {out.resolve().parent} for {out}")
    _, skipped = environment.ensure_all(root, ["erlang"])
    with machine.watched() as found:
        result = measure(plan, skipped)
    result = {"measured_at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()), "machine": found, **result}
    print("\n".join(table(result)))
    if out is not None:
        out.write_text(json.dumps(result, indent=1) + "\n", encoding="utf-8")
    return exit_status(verdict(result))


def measure(plan: GridPlan, skipped: Mapping[str, str]) -> dict[str, Any]:
    """Every cell, all contestants in turn.

    Returns:
        `cells`: for each `round_trip_ms`, `size`, `senders` and `who` the median `per_s`, `lowest`, `highest`, `mb_s`.
    """
    cells: list[dict[str, Any]] = []
    for round_trip_s in plan.round_trips_s:
        # New processes for each round trip: congestion control mistakes a rising delay for queueing.
        with contextlib.ExitStack() as stack:
            proxy = stack.enter_context(
                BenchProcess("proxy", (sys.executable, "-m", "tools.benches.peers.delay_proxy"))
            )
            proxy.request("delay", REPLY_TIMEOUT_S, seconds=round_trip_s / 2)
            who: dict[str, Puts] = {
                "fdn": stack.enter_context(_fdn(proxy, 1)),
                f"fdn, {_LANES} lanes": stack.enter_context(_fdn(proxy, _LANES)),
                "b0": stack.enter_context(_b0(proxy)),
            }
            if "erlang" not in skipped:
                who["erlang"] = stack.enter_context(_erlang(proxy))
            for size in plan.sizes:
                for senders in plan.senders:
                    plan.say(f"grid: {round_trip_s * 1000:g} ms, {_size(size)}, {senders} senders")
                    rates = _cell(who, plan, size, senders)
                    at = {"round_trip_ms": round_trip_s * 1000, "size": size, "senders": senders}
                    cells += [announce("cell", {**at, "who": name, **_figures(of, size)}) for name, of in rates.items()]
    return {
        "plan": {"seconds": plan.seconds, "rounds": plan.rounds},
        "skipped": dict(skipped),
        "cells": cells,
    }


def _cell(who: Mapping[str, Puts], plan: GridPlan, size: int, senders: int) -> dict[str, list[float]]:
    rates: dict[str, list[float]] = {name: [] for name in who}
    for puts in who.values():
        puts(size, senders, min(_WARM_UP_S, plan.seconds))
    for number in range(plan.rounds):
        for name in rotated(who, number):
            one = who[name](size, senders, plan.seconds)
            rates[name].append(one["received"] / one["elapsed_s"])
    return rates


def _figures(rates: Sequence[float], size: int) -> dict[str, float]:
    middle = statistics.median(rates)
    figures = {"per_s": middle, "lowest": min(rates), "highest": max(rates), "mb_s": middle * size / 1e6}
    return {name: float(f"{value:.4g}") for name, value in figures.items()}


def table(result: Mapping[str, Any]) -> list[str]:
    """The grid for people: messages a second, and fdn's defaults beside each of the others."""
    cells = {(cell["round_trip_ms"], cell["size"], cell["senders"], cell["who"]): cell for cell in result["cells"]}
    names = list(dict.fromkeys(cell["who"] for cell in result["cells"]))
    others = [name for name in names if not name.startswith("fdn")]
    lines = [
        f"{'round trip':<12}{'payload':<10}{'senders':<9}"
        + "".join(f"{name:>14}" for name in names)
        + "".join(f"{'to ' + name:>11}" for name in others)
    ]
    for at in dict.fromkeys(key[:3] for key in cells):
        of = {name: cells[*at, name]["per_s"] for name in names}
        lines.append(
            f"{f'{at[0]:g} ms':<12}{_size(at[1]):<10}{at[2]:<9}"
            + "".join(f"{rate:>14,.1f}" for rate in of.values())
            + "".join(f"{of['fdn'] / of[name]:>10.2f}x" for name in others)
        )
    lines += [f"{name} was not measured: {reason}" for name, reason in result["skipped"].items()]
    return lines


# -- the contestants, each with the proxy between its two processes


@contextlib.contextmanager
def _fdn(proxy: BenchProcess, lanes: int) -> Iterator[Puts]:
    def place() -> dict[str, Any]:
        base = free_port(len(_CHANNELS))
        targets = {channel: base + number for number, channel in enumerate(_CHANNELS)}
        there = proxy.request("listen", REPLY_TIMEOUT_S, targets=targets)
        advertise = ",".join(f"{channel}=tcp://{_HOST}:{port}" for channel, port in there.items())
        return {"endpoint": f"tcp://{_HOST}:{base}", "advertise": advertise, "lanes": lanes}

    place_of_receiver = place()
    join = place_of_receiver["advertise"].partition(",")[0].partition("=")[2]
    with (
        BenchProcess("large-receiver", **place_of_receiver),
        BenchProcess("large-sender", **place(), join=join) as sender,
    ):

        def puts(size: int, senders: int, seconds: float) -> dict[str, Any]:
            # With lanes, each sender has a key of its own, as the paper's had an affinity.
            amount = {"size": size, "seconds": seconds, "count": None, "in_flight": senders, "keyed": lanes > 1}
            return sender.request("call", REPLY_TIMEOUT_S, **amount)

        yield puts


@contextlib.contextmanager
def _b0(proxy: BenchProcess) -> Iterator[Puts]:
    with BenchProcess("b0-receiver", endpoint=f"tcp://{_HOST}:*") as receiver:
        port = int(receiver.ready["endpoint"].rpartition(":")[2])
        there = proxy.request("listen", REPLY_TIMEOUT_S, targets={"b0": port})["b0"]
        with BenchProcess("b0-sender", endpoint=f"tcp://{_HOST}:{there}") as sender:

            def puts(size: int, senders: int, seconds: float) -> dict[str, Any]:
                receiver.send("serve")
                # Each of its senders has one object under way, and sends the next when that was acknowledged.
                load = {"rate": max(_TICKS, 1 / seconds), "seconds": seconds, "senders": senders, "size": size}
                result = sender.request("saturated", REPLY_TIMEOUT_S, **load)
                receiver.read_reply(REPLY_TIMEOUT_S)
                return {
                    "received": result["received"],
                    "elapsed_s": result["received"] * size / result["bulk_mb_s"] / 1e6,
                }

            yield puts


@contextlib.contextmanager
def _erlang(proxy: BenchProcess) -> Iterator[Puts]:
    def through(name: str, port: int) -> int:
        there: int = proxy.request("listen", REPLY_TIMEOUT_S, targets={name: port})[name]
        return there

    with erlang.pair(through) as (_, sender):

        def puts(size: int, senders: int, seconds: float) -> dict[str, Any]:
            return sender.request("puts", REPLY_TIMEOUT_S, size=size, seconds=seconds, in_flight=senders)

        yield puts


def _size(size: int) -> str:
    return f"{size // _MIB} MiB" if size >= _MIB else f"{size // _KIB} KiB"
