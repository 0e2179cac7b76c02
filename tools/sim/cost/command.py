"""The command `sim cost`: measures each dimension at N and at 10 N, and names the functions whose work has grown."""

import argparse
import asyncio
import concurrent.futures
import json
import logging
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from fdn.scopes.context import clock_var
from fdn.testing import Cluster
from fdn.testing.clock import VirtualLoop
from tools.sim.cost.dimensions import DIMENSIONS, Dimension
from tools.sim.cost.meter import Work, WorkMeter
from tools.sim.cost.values import VALUE_SIZE, compare_value_sizes

__all__ = ("SUMMARY", "compare", "main", "mark_regressions")

SUMMARY: Final = "the work of an idle minute, an operation and a failover, beside N and 10 N idle things"
_TIMES: Final = 10
_CONSTANT: Final = 3  # the factor by which a function's work may grow from N to 10 N
_LINEAR: Final = 2 * _TIMES
_IDLE_LINES: Final = 1000  # the noise in a function's lines per idle minute
_SHARE: Final = 0.02  # the noise in a function's other work, as a share of the total
_REGRESSION: Final = 1.1  # times the earlier work
_OPERATIONS: Final = 5
_STATE_NODES: Final = 3
_CALM_S: Final = 45.0  # in which the work of the filling ends
_FAILOVER_S: Final = 30.0
_BUSY_S_MAX: Final = 600.0
_CULPRITS: Final = 5
_NAMES: Final = (*DIMENSIONS, VALUE_SIZE)
PHASES: Final = ("idle", "operation", "failover", "memory")


def main(arguments: Sequence[str]) -> int:
    """Measure, and return 1 if some work grows faster than it may, or has grown since an earlier run."""
    parser = argparse.ArgumentParser(prog="python3 -m tools sim cost", description=f"Counts {SUMMARY}.")
    parser.add_argument("names", nargs="*", metavar="DIMENSION", help=f"only these, of {', '.join(_NAMES)}")
    parser.add_argument("--phases", nargs="+", choices=PHASES, default=PHASES, help="only these measurements")
    parser.add_argument("--json", action="store_true", help="a summary for programs instead of the table")
    parser.add_argument("--against", type=Path, metavar="FILE", help="an earlier --json; 10 %% more work fails")
    options = parser.parse_args(arguments)
    if unknown := [name for name in options.names if name not in _NAMES]:
        parser.error(f"no dimension is named {unknown[0]!r}")
    names, rows = options.names or list(_NAMES), []
    try:
        earlier = json.loads(options.against.read_text(encoding="utf-8"))["rows"] if options.against else []
    except (OSError, ValueError, KeyError, TypeError) as error:
        parser.error(f"{options.against} is no output of `sim cost --json`: {error!r}")
    with concurrent.futures.ProcessPoolExecutor(os.cpu_count()) as pool:
        for found in pool.map(compare, names, [options.phases] * len(names)):
            mark_regressions(found, earlier)
            rows += found
            for row in found:
                print(_line(row), file=sys.stderr if options.json else sys.stdout, flush=True)
    kinds = ("superlinear", "idle_growing", "unbounded", "regressed")
    totals = {kind: sum(row["verdict"] == kind for row in rows) for kind in kinds}
    if options.json:
        print(json.dumps({"scenario": "cost", "simulated": True, **totals, "rows": rows}, indent=2))
    else:
        print(
            "cost, simulated, in executed lines, and memory in bytes:",
            ", ".join(f"{kind} {count}" for kind, count in totals.items()),
        )
    return 1 if any(totals.values()) else 0


def compare(name: str, phases: Sequence[str] = PHASES, size: int = 0) -> list[dict[str, Any]]:
    """Return one row for each phase of a dimension. `size` replaces the dimension's N."""
    if name == VALUE_SIZE:
        return compare_value_sizes(size) if "memory" in phases else []
    dimension = DIMENSIONS[name]
    phases = [it for it in phases if it != "memory"]
    if not phases:
        return []
    size = size or dimension.size
    small, large = (_measure(dimension, count, phases) for count in (size, _TIMES * size))
    rows = []
    for phase in phases:
        grown = _grown(dimension, phase, small[phase], large[phase])
        verdict = "idle_growing" if phase == "idle" else "superlinear"
        rows.append(
            {
                "dimension": name,
                "phase": phase,
                "n": size,
                "at_n": small[phase].total(),
                "at_10n": large[phase].total(),
                "ratio": round(large[phase].total() / small[phase].total(), 2),
                "verdict": verdict if grown else "",
                "grown": dict(grown.most_common(_CULPRITS)),
            }
        )
    return rows


def mark_regressions(rows: Sequence[dict[str, Any]], earlier: Sequence[dict[str, Any]]) -> None:
    """Give the verdict `regressed` to each row whose work at N exceeds that of its earlier row by a tenth."""
    before = {(row["dimension"], row["phase"], row["n"]): row["at_n"] for row in earlier}
    for row in rows:
        lines = before.get((row["dimension"], row["phase"], row["n"]))
        if lines is not None and row["at_n"] >= _REGRESSION * lines:
            row["verdict"] = row["verdict"] or "regressed"


def _grown(dimension: Dimension, phase: str, small: Work, large: Work) -> Work:
    """Return the growth of each function that grows faster than it may.

    Functions are compared singly, because heartbeats would hide a scan in the totals. An operation whose cost grows
    with the number of objects counts as superlinear: running it once per object would be.
    """
    is_linear = {"idle": dimension.connects, "operation": dimension.visits_all, "failover": True}[phase]
    factor = _LINEAR if is_linear else _CONSTANT
    floor = _IDLE_LINES if phase == "idle" and not is_linear else _SHARE * (large if is_linear else small).total()
    return Work({name: it - small[name] for name, it in large.items() if it > factor * small[name] + floor})


def _measure(dimension: Dimension, count: int, phases: Sequence[str]) -> dict[str, Work]:
    meter, found = WorkMeter(), {phase: Work() for phase in phases}

    async def run() -> None:
        clock_var.set(asyncio.get_running_loop().time)
        async with Cluster(_STATE_NODES, topology="hyparview", preset="wan") as cluster:
            operate = await dimension.fill(cluster, count)
            await cluster.advance(_CALM_S)
            await operate()
            await cluster.advance(_CALM_S)
            if "idle" in found:
                with meter.count() as found["idle"]:
                    await cluster.advance(60)
            if "operation" in found:
                with meter.count() as found["operation"]:
                    for _ in range(_OPERATIONS):
                        await operate()
            for index in range(_STATE_NODES * ("failover" in found)):  # each of them may lead
                with meter.count() as work:
                    cluster.kill(index)
                    await asyncio.sleep(_FAILOVER_S)
                    await operate()
                found["failover"] += work
                await cluster.recover()
                await cluster.advance(10)

    logging.disable(logging.CRITICAL)
    try:
        with meter.watch_databases(), asyncio.Runner(loop_factory=lambda: VirtualLoop(_BUSY_S_MAX)) as runner:
            runner.run(run())
    finally:
        logging.disable(logging.NOTSET)
    return found


def _line(row: dict[str, Any]) -> str:
    figures = f"{row['dimension']:<26} {row['phase']:<10} {row['at_n']:>11,} {row['at_10n']:>11,} {row['ratio']:>6.2f}"
    culprits = [f"\n    +{count:,} in {function}" for function, count in row["grown"].items()]
    return f"{figures}  {row['verdict']}{''.join(culprits)}".rstrip()
