"""The command `sim cluster`: plays seeds in processes of their own, shrinks a failure, and prints how to replay it."""

import argparse
import collections
import dataclasses
import functools
import gc
import importlib
import json
import multiprocessing
import multiprocessing.connection
import os
import pkgutil
import re
import signal
import sys
import tempfile
from collections.abc import Callable, Collection, Iterator, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

import fdn
from fdn.testing.nemesis import KINDS, PlannedFault
from fdn.testing.trials import shrink
from tools.sim.cluster.restores.plan import RESTORE
from tools.sim.cluster.restores.story import RARE_RESTORES
from tools.sim.cluster.run import RARE, WORKLOADS, Played, Recipe, play
from tools.sim.cluster.shapes import SHAPE_KINDS
from tools.sim.cluster.stops.plan import ORDERLY
from tools.sim.cluster.stops.story import RARE_STOPS

__all__ = ("DEFAULT_KINDS", "SUMMARY", "main", "summarize")

SUMMARY: Final = "real nodes with drawn features, shapes and faults, judged by the manual"
_ALL_KINDS: Final = (*KINDS, *SHAPE_KINDS, RESTORE, ORDERLY)
DEFAULT_KINDS: Final = (*KINDS, *SHAPE_KINDS, RESTORE, ORDERLY)
_SHRINK_RUNS_MAX: Final = 25
_LINES_SHOWN: Final = 30
_RARE_FROM_SEEDS: Final = 500  # a shorter run may miss a rare state by chance
_IMPORTED: Final = re.compile(
    r"fdn\.(calls|client|consensus|coordination|events|forwarding|handlers|messages|registry|runtime"
    r"|topologies|workers"
    r"|services\.(actors|alerts|backup|config|journal|log|metrics|partitions|streams|supervision|tasks|timers|workflows))"
)
_LEFT_OUT: Final = re.compile(r"\.(commands|page|__main__)")
_MEMORY_FOLDER: Final = "/dev/shm"


def main(arguments: Sequence[str]) -> int:
    """Play, and return 1 if a seed has failed or a long run has missed a rare state."""
    options = _parse(arguments)
    if "PYTHONHASHSEED" not in os.environ:  # a replay needs the same iteration order of sets of strings
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    if os.access(_MEMORY_FOLDER, os.W_OK):
        tempfile.tempdir = _MEMORY_FOLDER
    first = Recipe(
        seed=options.seed,
        features=options.features,
        kinds=options.kinds,
        nodes=options.nodes,
        only=options.faults,
        is_plain=options.plain,
    )
    recipes = [dataclasses.replace(first, seed=first.seed + number) for number in range(options.seeds)]
    runs: list[Played] = []
    for done in _played(recipes, options.jobs, options.trace is not None):
        if done.violations and not options.no_shrink and options.faults is None:
            done = _shrunk(done)
        if options.trace is not None:
            options.trace.write_text("\n".join(done.trace) + "\n", encoding="utf-8")
        runs.append(dataclasses.replace(done, trace=()))
        _show_progress(runs, len(recipes))
        if done.violations:
            print(_report(done), file=sys.stderr, flush=True)
            if not options.keep_going:
                break
    summary = summarize(runs)
    print(json.dumps(summary, indent=2) if options.json else _table(summary))
    return (
        1 if summary["failed"] or (summary["unreached"] and len(runs) >= _RARE_FROM_SEEDS and not options.plain) else 0
    )


def summarize(runs: Sequence[Played]) -> dict[str, Any]:
    """Return the figures of some runs of one command."""
    recipe, failures = runs[0].recipe, [it for it in runs if it.violations]
    faults = sum((collections.Counter(it.fault_kinds) for it in runs), collections.Counter[str]())
    reached = sum((collections.Counter(it.reached) for it in runs), collections.Counter[str]())
    wanted = [state for name in recipe.features for state in WORKLOADS[name].RARE]
    wanted += RARE if {*DEFAULT_KINDS} <= {*recipe.kinds} else ()
    if {*recipe.kinds} == {RESTORE}:
        wanted = [*RARE_RESTORES]
    elif {*recipe.kinds} == {ORDERLY}:
        wanted = [*RARE_STOPS]
    kinds = [it for it in recipe.kinds if it not in (RESTORE, ORDERLY)]  # the seed's number chooses these two
    unreached = [it for it in wanted if not reached[it]] + [f"fault: {it}" for it in kinds if not faults[it]]
    virtual_s, processor_s = sum(it.virtual_s for it in runs), sum(it.processor_s for it in runs)
    return {
        "scenario": "cluster",
        "simulated": True,
        "played": len(runs),
        "failed": len(failures),
        "unreached": len(unreached),
        "acknowledged": sum(it.acknowledged for it in runs),
        "virtual_s": round(virtual_s),
        "processor_s": round(processor_s, 1),
        "virtual_s_per_processor_s": round(virtual_s / processor_s, 1),
        "faults": dict(sorted(faults.items())),
        "reached": dict(sorted(reached.items())),
        "unreached_states": unreached,
        "failures": [
            {"seed": it.recipe.seed, "reason": it.violations[0], "command": _command(it.recipe)} for it in failures
        ],
        "seeds": [it.recipe.seed for it in runs],
        "digests": [it.digest for it in runs],
    }


def _played(recipes: Sequence[Recipe], jobs: int, keeps_trace: bool = False) -> Iterator[Played]:
    """Play each recipe in a fork of this process. Every run thus begins in the same state, as its replay does."""
    _import_product()
    context = multiprocessing.get_context("fork")
    running: collections.deque[tuple[Recipe, Any, Any]] = collections.deque()
    waiting = collections.deque(recipes)
    results: dict[int, Played] = {}
    try:
        for wanted in recipes:
            while wanted.seed not in results:
                while waiting and len(running) < jobs:
                    reader, writer = context.Pipe(duplex=False)
                    child = context.Process(target=_play_and_send, args=(waiting[0], keeps_trace, writer))
                    child.start()
                    writer.close()
                    running.append((waiting.popleft(), child, reader))
                ready = multiprocessing.connection.wait([reader for _, _, reader in running])
                for entry in [it for it in running if it[2] in ready]:
                    running.remove(entry)
                    results[entry[0].seed] = _receive(*entry)
            yield results.pop(wanted.seed)
    finally:
        for _, child, _ in running:
            child.kill()
            child.join()


def _play_and_send(recipe: Recipe, keeps_trace: bool, writer: Connection) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent ends its children
    gc.disable()
    writer.send(play(recipe, keeps_trace=keeps_trace))
    os._exit(0)


def _receive(recipe: Recipe, child: multiprocessing.Process, reader: Connection) -> Played:
    try:
        played: Played = reader.recv()
    except EOFError:
        raise RuntimeError(f"the process of seed {recipe.seed} has died; replay: {_command(recipe)}") from None
    finally:
        reader.close()
        child.join()
    return played


@functools.cache
def _import_product() -> None:
    """Import what a node loads on first use, so that no seed pays for it."""
    for module in pkgutil.walk_packages(fdn.__path__, "fdn."):
        if _IMPORTED.match(module.name) and not _LEFT_OUT.search(module.name):
            importlib.import_module(module.name)
    gc.freeze()


def _shrunk(failed: Played) -> Played:
    """Return the run with the fewest faults that breaks the same promise."""
    promise, smallest = failed.violations[0].partition("\n")[0], failed

    def fails(faults: Sequence[PlannedFault]) -> bool:
        nonlocal smallest
        (done,) = _played([dataclasses.replace(failed.recipe, only=[it.number for it in faults])], 1)
        if done.violations and done.violations[0].partition("\n")[0] == promise:
            smallest = done
        return smallest is done

    shrink(failed.recipe.faults(), fails, _SHRINK_RUNS_MAX)
    return smallest


def _report(run: Played) -> str:
    last = next((at for at, line in enumerate(run.trace) if "VIOLATED" in line), len(run.trace))
    lines = [
        f"seed {run.recipe.seed} FAILED; {', '.join(run.recipe.workloads())}; {run.shape}",
        *list(dict.fromkeys(run.violations))[:3],
        "faults:",
        *(run.faults or ["  none"]),
        "what happened before (--trace FILE writes all):",
        *(line[:200] for line in run.trace[max(0, last - _LINES_SHOWN) : last]),
        f"replay: {_command(run.recipe)}",
    ]
    return "\n".join(lines) + "\n"


def _command(recipe: Recipe) -> str:
    words = [f"python3 -m tools sim cluster --seed {recipe.seed}"]
    if [*recipe.features] != [*WORKLOADS]:
        words.append(f"--features {','.join(recipe.features)}")
    if tuple(recipe.kinds) != DEFAULT_KINDS:
        words.append(f"--kinds {'all' if tuple(recipe.kinds) == _ALL_KINDS else ','.join(recipe.kinds)}")
    if recipe.nodes is not None:
        words.append(f"--nodes {recipe.nodes}")
    if recipe.is_plain:
        words.append("--plain")
    if recipe.only is not None:
        words.append(f"--faults {','.join(map(str, recipe.only)) or 'none'}")
    return " ".join(words)


def _show_progress(runs: Sequence[Played], total: int) -> None:
    text = f"cluster: {len(runs)} of {total} seeds, {sum(bool(it.violations) for it in runs)} failed"
    if sys.stderr.isatty():
        print(f"\r\x1b[K{text}", end="\r" if len(runs) < total else "\r\x1b[K", file=sys.stderr, flush=True)
    elif len(runs) % 25 == 0:
        print(text, file=sys.stderr, flush=True)


def _table(summary: dict[str, Any]) -> str:
    head = (
        f"cluster, simulated: {summary['played']} seeds, {summary['failed']} failed; "
        f"{summary['acknowledged']:,} acknowledged requests, {sum(summary['faults'].values()):,} faults; "
        f"{summary['virtual_s']:,} virtual seconds in {summary['processor_s']:,} processor seconds"
    )
    unreached = summary["unreached_states"] if summary["played"] >= _RARE_FROM_SEEDS else ()
    return "\n".join([head, *(f"  never reached: {state}" for state in unreached)])


def _parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python3 -m tools sim cluster", description=f"Simulates {SUMMARY}.")
    add = parser.add_argument
    add("--seeds", type=_positive, metavar="N", help="the number of seeds (10, or 1 with --seed)")
    add("--seed", type=int, metavar="S", help="the first seed (0)")
    add("--features", type=_names(WORKLOADS), default=[*WORKLOADS], metavar="A,B", help=", ".join(WORKLOADS))
    add("--kinds", type=_names(_ALL_KINDS), default=DEFAULT_KINDS, metavar="A,B", help=f"all, {', '.join(_ALL_KINDS)}")
    add("--nodes", type=_positive, metavar="N", help="the first number of state nodes (drawn from 1 to 7)")
    add("--faults", type=_numbers, metavar="I,J", help="only these faults of the seed's schedule, or `none`")
    add("--plain", action="store_true", help="draw few clients, short handlers, no failing undo, and always faults")
    add("--trace", type=Path, metavar="FILE", help="write the last seed's requests, faults and logs")
    add("--patch", metavar="FILE", help="plant a bug first, in a scratch copy of the source")
    add("--jobs", type=_positive, default=os.cpu_count() or 1, metavar="N", help="the seeds that run at once")
    add("--no-shrink", action="store_true", help="do not look for the faults that a failure takes")
    add("--keep-going", action="store_true", help="play the other seeds after a failure")
    add("--json", action="store_true", help="print a summary for programs")
    options = parser.parse_args(arguments)
    options.seeds = options.seeds or (10 if options.seed is None else 1)
    options.seed = options.seed or 0
    if options.faults is not None and options.seeds != 1:
        parser.error("--faults names the faults of one seed; pass --seed S without --seeds")
    return options


def _names(known: Collection[str]) -> Callable[[str], list[str]]:
    def read(text: str) -> list[str]:
        names = [*known] if text == "all" else text.replace(",", " ").split()
        if unknown := [name for name in names if name not in known]:
            raise argparse.ArgumentTypeError(f"{unknown[0]!r} is unknown; expected {', '.join(known)}")
        return names

    return read


def _positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text} is not a positive number")
    return int(text)


def _numbers(text: str) -> list[int]:
    return [] if text == "none" else [*map(int, text.replace(",", " ").split())]
