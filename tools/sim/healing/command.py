"""The command `sim healing`: plays seeds, adds their verdicts up, and prints how to replay a failure."""

import argparse
import collections
import concurrent.futures
import json
import math
import os
import statistics
import sys
import tempfile
from collections.abc import Iterator, Sequence
from typing import Any, Final

from tools.sim.healing.oracle import HEALED_WITHIN_S, RARE
from tools.sim.healing.run import Played, play

__all__ = ("SUMMARY", "main", "misses", "summarize")

SUMMARY: Final = "the healer on real nodes, among guilty faults and innocent look-alikes"
_HEALED_SHARE_MIN: Final = 0.9
_RARE_FROM_SEEDS: Final = 500  # a shorter run may miss a rare state by chance
_MEMORY_FOLDER: Final = "/dev/shm"


def main(arguments: Sequence[str]) -> int:
    """Play, and return 1 if the healer has missed a target."""
    options = _parse(arguments)
    if "PYTHONHASHSEED" not in os.environ:  # the order of a set of strings
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    if os.access(_MEMORY_FOLDER, os.W_OK):
        tempfile.tempdir = _MEMORY_FOLDER
    runs = []
    for done in _played(range(options.seed, options.seed + options.seeds), options.jobs):
        runs.append(done)
        violations = done.verdict.violations
        if violations or options.story:
            lines = [*done.lines, *(f"FAILED: {it}" for it in violations), f"replay: {_command(done)}\n"]
            print("\n".join(lines), file=sys.stderr, flush=True)
        if violations and not options.keep_going:
            break
        if len(runs) % 50 == 0:
            print(f"healing: {len(runs)} of {options.seeds} seeds", file=sys.stderr, flush=True)
    summary = summarize(runs)
    print(json.dumps(summary, indent=2) if options.json else _table(summary))
    for miss in (missed := misses(summary)):
        print(f"missed: {miss}", file=sys.stderr)
    return 1 if missed else 0


def summarize(runs: Sequence[Played]) -> dict[str, Any]:
    """Return the figures of some runs."""
    times_s = {it.story.seed: it.verdict.healed_after_s for it in runs if it.verdict.healed_after_s is not None}
    healed_s = [it for it in times_s.values() if it <= HEALED_WITHIN_S]
    reached = collections.Counter(state for it in runs for state in it.verdict.reached)
    return {
        "scenario": "healing",
        "simulated": True,
        "played": len(runs),
        "failed": sum(bool(it.verdict.violations) for it in runs),
        "lasting_wrong_actions": sum(len(it.verdict.lasting_wrong_actions) for it in runs),
        "revoked_values_in_force": sum(len(it.verdict.revoked_values_in_force) for it in runs),
        "wrongly_praised": sum(len(it.verdict.wrongly_praised) for it in runs),
        "other_breaches": sum(len(it.verdict.breaches) for it in runs),
        "faults_with_a_remedy": len(times_s),
        "healed_within_60_s": len(healed_s),
        "healed_share": len(healed_s) / len(times_s) if times_s else None,
        "healed_s_p50": round(statistics.median(healed_s), 1) if healed_s else None,
        **{name: sum(it.verdict.counts[name] for it in runs) for name in runs[0].verdict.counts},
        "calls": sum(it.calls for it in runs),
        "virtual_s": round(sum(it.virtual_s for it in runs)),
        "processor_s": round(sum(it.processor_s for it in runs), 1),
        "reached": dict(sorted(reached.items())),
        "unreached_states": [it for it in RARE if not reached[it]],
        "unhealed": [
            {"seed": it.story.seed, "guilty": it.story.guilt, "after_s": None if math.isinf(late_s) else round(late_s)}
            for it in runs
            if (late_s := times_s.get(it.story.seed, 0.0)) > HEALED_WITHIN_S
        ],
        "failures": [
            {"seed": it.story.seed, "reason": it.verdict.violations[0], "command": _command(it)}
            for it in runs
            if it.verdict.violations
        ],
        "seeds": [it.story.seed for it in runs],
        "digests": [it.digest for it in runs],
    }


def misses(summary: dict[str, Any]) -> list[str]:
    """Name the targets that a summary misses."""
    counts = ("lasting_wrong_actions", "revoked_values_in_force", "wrongly_praised", "other_breaches")
    missed = [f"{name} is {summary[name]}; expected 0" for name in counts if summary[name]]
    if (share := summary["healed_share"]) is not None and share < _HEALED_SHARE_MIN:
        missed.append(f"healed_share is {share:.3f}; expected at least {_HEALED_SHARE_MIN}")
    if summary["played"] >= _RARE_FROM_SEEDS:
        missed += [f"never reached: {state}" for state in summary["unreached_states"]]
    return missed


def _played(seeds: range, jobs: int) -> Iterator[Played]:
    if min(jobs, len(seeds)) == 1:
        yield from map(play, seeds)
        return
    with concurrent.futures.ProcessPoolExecutor(jobs) as pool:
        try:
            yield from pool.map(play, seeds)
        finally:
            pool.shutdown(cancel_futures=True)


def _command(run: Played) -> str:
    return f"python3 -m tools sim healing --seed {run.story.seed} --story"


def _table(summary: dict[str, Any]) -> str:
    figures = {name: it for name, it in summary.items() if type(it) in (int, float)} | summary["reached"]
    lines = ["healing, simulated:", *(f"  {name:<46}{round(it, 3):>10,}" for name, it in figures.items())]
    return "\n".join(
        [*lines, *(f"  not healed in time: seed {it['seed']}, {it['guilty']}" for it in summary["unhealed"])]
    )


def _parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python3 -m tools sim healing", description=f"Simulates {SUMMARY}.")
    add = parser.add_argument
    add("--seeds", type=int, metavar="N", help="the number of seeds (10, or 1 with --seed)")
    add("--seed", type=int, metavar="S", help="the first seed (0)")
    add("--story", action="store_true", help="print what each seed draws, and what the operator and the healer do")
    add("--patch", metavar="FILE", help="plant a bug first, in a scratch copy of the source")
    add("--jobs", type=int, default=os.cpu_count() or 1, metavar="N", help="the seeds that run at once")
    add("--keep-going", action="store_true", help="play the other seeds after a failure")
    add("--no-shrink", action="store_true", help=argparse.SUPPRESS)  # `sim mutants` passes it; no story is shrunk
    add("--json", action="store_true", help="print a summary for programs")
    options = parser.parse_args(arguments)
    if options.seeds is None:
        options.seeds = 10 if options.seed is None else 1
    if min(options.seeds, options.jobs) < 1:
        parser.error("--seeds and --jobs expect a positive number")
    options.seed = options.seed or 0
    return options
