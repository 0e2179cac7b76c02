"""`sim readers`: runs generated reader programs on the four classes, with events, durable groups and job queues.

The asyncio classes run in virtual time, and the blocking classes on real threads. Up to 50 seeds share one cluster.
"""

import argparse
import asyncio
import collections
import contextlib
import json
import logging
import multiprocessing
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from fdn.testing import virtual
from tools.sim.readers.forms import FORMS
from tools.sim.readers.ledger import KINDS
from tools.sim.readers.parties import CLASSES
from tools.sim.readers.plan import ENDINGS, SOURCES, draw_plan
from tools.sim.readers.run import Run, play_together

__all__ = ("play", "play_seeds")

_TOGETHER: Final = 50  # the seeds that share a cluster
_RUNS_FOR_ALL: Final = 1000  # from which the runs must reach each form and each ending
_FAULTS_SHOWN: Final = 30
_PACKAGES: Final = ("fdn", "transports", "topologies", "consensus")


def play(arguments: Sequence[str]) -> int:
    """Play, and return 1 after any fault."""
    parser = argparse.ArgumentParser(prog="python3 -m tools sim readers", description=__doc__, allow_abbrev=False)
    parser.add_argument("--seeds", type=int, metavar="N", help="how many seeds in each combination (50)")
    parser.add_argument("--seed", type=int, metavar="S", help="the first; alone: print its story too")
    parser.add_argument("--classes", nargs="+", choices=CLASSES, default=CLASSES, help="the classes that read")
    parser.add_argument("--sources", nargs="+", choices=SOURCES, default=SOURCES, help="what they read")
    parser.add_argument("--jobs", type=int, default=2 * (os.cpu_count() or 1), metavar="N", help="how many processes")
    parser.add_argument("--against", metavar="COMMIT", help="play on that commit's product, with the forms that it has")
    parser.add_argument("--story", action="store_true", help="print the plan and the steps of each failed run")
    parser.add_argument("--no-shrink", action="store_true", help="no effect; `sim mutants` passes it to each generator")
    parser.add_argument("--json", action="store_true", help="a summary for programs")
    options = parser.parse_args(arguments)
    if options.against:
        return _play_against(options.against, [*arguments, "--against="])
    first = options.seed or 0
    seeds = range(first, first + (options.seeds or (_TOGETHER if options.seed is None else 1)))
    summary = play_seeds(seeds, classes=options.classes, sources=options.sources, jobs=options.jobs)
    if options.json:
        print(json.dumps(summary, indent=2))
    else:
        for fault in summary["faults"][:_FAULTS_SHOWN]:
            print("--classes {class} --sources {source} --seed {seed}: {kind}: {reason}".format(**fault))
            if options.story or len(seeds) == 1:
                print(*fault["story"], "", sep="\n")
        print(f"{'':20}", *(f"{it:>6}" for it in ("runs", "failed", *KINDS)))
        for name, counts in summary["combinations"].items():
            print(f"{name:20}", *(f"{counts.get(it, 0):{max(6, len(it))}}" for it in ("runs", "failed", *KINDS)))
        if summary["never_reached"]:
            print("never reached:", *summary["never_reached"])
    return 1 if summary["faults"] or summary["never_reached"] else 0


def play_seeds(
    seeds: range, *, classes: Sequence[str] = CLASSES, sources: Sequence[str] = SOURCES, jobs: int = 1
) -> dict[str, Any]:
    """Return the summary of these seeds in each combination of a class and a source."""
    shares = [(it, sources, seeds[at : at + _TOGETHER]) for at in range(0, len(seeds), _TOGETHER) for it in classes]
    # The pool's end also ends the threads of hung programs.
    with (
        multiprocessing.get_context("spawn").Pool(min(jobs, len(shares)))
        if jobs > 1
        else contextlib.nullcontext() as pool
    ):
        results = [it for share in (map if pool is None else pool.imap)(_play_share, shares) for it in share]
    combinations = {f"{kind} {source}": collections.Counter[str]() for kind in classes for source in sources}
    faults = []
    for result in results:
        found = result.pop("faults")
        combinations["{class} {source}".format(**result)].update(["runs", *found, *["failed"] * bool(found)])
        faults += [{"kind": kind, "reason": reason, **result} for kind, reason in found.items()]
    reached = collections.Counter(it for result in results for it in result["reached"])
    is_whole = len(results) >= _RUNS_FOR_ALL and len(combinations) == len(CLASSES) * len(SOURCES)
    return {
        "combinations": combinations,
        "reached": dict(sorted(reached.items())),
        "never_reached": [it for it in ("handler", *FORMS, *ENDINGS) if is_whole and not reached[it]],
        "faults": faults,
    }


def _play_share(share: tuple[str, Sequence[str], range]) -> list[dict[str, Any]]:
    kind, sources, seeds = share
    runs: list[Run] = []

    async def play_all() -> None:
        runs.extend(await play_together(kind, [draw_plan(source, seed) for seed in seeds for source in sources]))

    logging.disable(logging.CRITICAL)  # the programs fail on purpose
    try:
        if kind.startswith("sync."):
            asyncio.run(play_all())
        else:
            virtual(play_all)()
    finally:
        logging.disable(logging.NOTSET)
    failed = sum(bool(it.ledger.faults) for it in runs)
    print(f"readers: {kind}, seeds {seeds[0]} to {seeds[-1]}, {failed} failed", file=sys.stderr)
    return [_result(kind, it) for it in runs]


def _result(kind: str, run: Run) -> dict[str, Any]:
    names = [it.__name__ for it in run.readers] or ["handler"]
    return {
        "class": kind,
        "source": run.plan.source,
        "seed": run.plan.seed,
        "reached": [*names, run.plan.ending],
        "faults": run.ledger.faults,
        "story": [f"{' and '.join(names)}: {run.plan}", *run.ledger.story] if run.ledger.faults else [],
    }


def _play_against(commit: str, arguments: Sequence[str]) -> int:
    """Play in a folder that holds the commit's product and this generator."""
    here = Path(__file__).parent
    archive = subprocess.run(
        ["git", "archive", commit, *_PACKAGES], cwd=here.parents[2], check=True, stdout=subprocess.PIPE
    )
    with tempfile.TemporaryDirectory(prefix="fdn-readers-") as folder:
        subprocess.run(["tar", "-x"], cwd=folder, input=archive.stdout, check=True)
        shutil.copytree(here, Path(folder, "tools/sim/readers"))
        Path(folder, "tools/__init__.py").touch()
        command = [sys.executable, "-m", "tools.sim.readers.command", *arguments]
        return subprocess.run(command, cwd=folder, check=False).returncode


if __name__ == "__main__":  # for another interpreter than that of `.venv`
    sys.exit(play(sys.argv[1:]))
