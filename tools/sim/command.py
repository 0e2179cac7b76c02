"""The command `sim`: runs a scenario with many seeds, and prints how to replay a failed seed.

Subcommands such as `cluster` and `options` are dispatched to their own modules.
"""

import argparse
import concurrent.futures
import contextlib
import functools
import json
import os
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from tools.sim import Run, Scenario, lines_real, mutants, raft_real, run
from tools.sim.cluster import command as cluster
from tools.sim.cost import command as cost
from tools.sim.healing import command as healing
from tools.sim.options import command as options_command
from tools.sim.readers import command as readers
from tools.sim.scenarios import SCENARIOS

__all__ = ("play",)

_SEEDS_PER_JOB: Final = 10
_WHOLE: Final = {"cluster": cluster.main, "cost": cost.main, "healing": healing.main, "readers": readers.play}
_MUTANTS: Final = "`mutants` instead of a scenario plants each bug of tests/mutants, and checks that its drill fails."
_REAL: Final = (
    "`options` compares tasks with a model of their options. "
    "`raft-real` is no simulation: it kills, stops and cuts off real nodes while clients use their store; `lines-real` "
    "does so while they use locks and all that is like them, registers and what converges. `values` sends values of "
    "generated types through each carrier, a real gateway, a real Node.js process and storage. `readers` runs "
    "generated reader programs on events, durable groups and job queues."
)


def play(arguments: Sequence[str]) -> int:
    """Play, and return 1 if a seed failed."""
    if arguments[:1] == ["mutants"]:
        return _hunt(arguments[1:])
    if arguments[:1] == ["options"]:
        return options_command.play(arguments[1:])
    if arguments[:1] == ["raft-real"]:
        return raft_real.play(arguments[1:])
    if arguments[:1] == ["lines-real"]:
        return lines_real.play(arguments[1:])
    if arguments and arguments[0] in _WHOLE:
        if (patch := _patch_of(arguments)) is not None:
            return _play_patched(patch, arguments)
        return _WHOLE[arguments[0]](arguments[1:])
    if arguments[:1] == ["values"]:
        if (patch := _patch_of(arguments)) is not None:
            return _play_patched(patch, arguments)
        from tools.sim.values import command as values  # needs pydantic and Node.js

        return values.play(arguments[1:])
    options = _parse(arguments)
    if options.patch is not None:
        return _play_patched(options.patch, arguments)
    scenario = SCENARIOS[options.scenario]
    failed = 0
    runs = []
    for done in _runs(scenario, options):
        runs.append(done)
        if done.failure is not None:
            failed += 1
            print(f"{done}\n", file=sys.stderr, flush=True)
            if not options.keep_going:
                break
    if options.json:
        print(json.dumps(_summary(scenario, runs), indent=2))
    else:
        print("\n".join(_table(scenario, runs)))
    return 1 if failed else 0


def _parse(arguments: Sequence[str]) -> argparse.Namespace:
    width = max(map(len, SCENARIOS))
    scenarios = "\n".join(f"  {name:<{width}}  {it.summary} ({it.nodes} nodes)" for name, it in SCENARIOS.items())
    parser = argparse.ArgumentParser(
        prog="python3 -m tools sim",
        description=f"All of it in virtual time. {_MUTANTS} {_REAL}\n\n"
        f"the whole product:\n  {'cluster':<{width}}  {cluster.SUMMARY}; see `sim cluster --help`\n"
        f"  {'cost':<{width}}  {cost.SUMMARY}\n"
        f"  {'healing':<{width}}  {healing.SUMMARY}\n\n"
        f"scenarios, for many seeds:\n{scenarios}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("scenario", choices=SCENARIOS, metavar="SCENARIO")
    parser.add_argument("--seeds", type=_positive, default=None, metavar="N", help="how many seeds (10)")
    parser.add_argument("--seed", type=int, default=0, metavar="S", help="the first of them; alone: only this one (0)")
    parser.add_argument("--nodes", type=_positive, default=None, metavar="N", help="how many processes")
    parser.add_argument(
        "--faults", type=_places, default=None, metavar="I,J", help="of the seed's schedule only these, or `none`"
    )
    parser.add_argument(
        "--patch", type=Path, default=None, metavar="FILE", help="plant a bug first, in a scratch copy of the source"
    )
    parser.add_argument("--no-shrink", action="store_true", help="do not look for the faults that a failure takes")
    parser.add_argument("--keep-going", action="store_true", help="play the other seeds, too, when one has failed")
    parser.add_argument("--json", action="store_true", help="a summary for programs instead of the table")
    options = parser.parse_args(arguments)
    if options.seeds is None:
        # `--seed` alone means one seed, as in the command that replays a failure.
        options.seeds = 1 if any(it == "--seed" or it.startswith("--seed=") for it in arguments) else 10
    if options.faults is not None and options.seeds != 1:
        parser.error("--faults names places in the schedule of one seed; say --seed S")
    return options


def _hunt(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python3 -m tools sim mutants", description=_MUTANTS)
    add = parser.add_argument
    add("names", nargs="*", metavar="NAME", help="only these, such as raft/vote-twice, or the folder raft")
    add("--search", action="store_true", help="play each bug's generator instead of its drill, which is slow")
    add("--seeds", type=_positive, default=100, metavar="N", help="the most seeds of one search (100)")
    add("--jobs", type=_positive, default=os.cpu_count() or 1, metavar="N", help="the mutants that run at once")
    add("--json", action="store_true", help="for programs instead of the table")
    options = parser.parse_args(arguments)
    try:
        return mutants.hunt(
            options.names, options.seeds, always_searches=options.search, jobs=options.jobs, as_json=options.json
        )
    except ValueError as error:
        parser.error(str(error))


def _patch_of(arguments: Sequence[str]) -> Path | None:
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--patch", type=Path)
    patch: Path | None = parser.parse_known_args(arguments)[0].patch
    return patch


def _play_patched(patch: Path, arguments: Sequence[str]) -> int:
    """Run this command, without its patch option, in a patched copy of the source."""
    rest, skip = [], False
    for argument in arguments:
        if skip or argument.startswith("--patch="):
            skip = False
        elif argument == "--patch":
            skip = True
        else:
            rest.append(argument)
    try:
        return mutants.play_patched(patch, rest)
    except (OSError, ValueError) as error:
        print(error, file=sys.stderr)
        return 2


def _runs(scenario: Scenario, options: argparse.Namespace) -> Iterator[Run]:
    """Yield the runs in the order of their seeds, even if they finish out of order."""
    begun = time.monotonic()
    live = sys.stderr.isatty()
    seeds = range(options.seed, options.seed + options.seeds)
    play_one = functools.partial(
        run, scenario, nodes=options.nodes, only=options.faults, shrink_runs_max=0 if options.no_shrink else 100
    )
    # Seeds are independent, so they run in parallel once there are enough to pay for a pool.
    jobs = min(os.cpu_count() or 1, options.seeds // _SEEDS_PER_JOB)
    with concurrent.futures.ProcessPoolExecutor(jobs) if jobs > 1 else contextlib.nullcontext() as pool:
        done = map(play_one, seeds) if pool is None else pool.map(play_one, seeds)
        try:
            for number, it in enumerate(done, start=1):
                if live:
                    text = f"{scenario.name}: {number} of {options.seeds}"
                    print(f"\r\x1b[K{text}", end="" if number < options.seeds else "\r\x1b[K", file=sys.stderr)
                elif number % 100 == 0:
                    took = time.monotonic() - begun
                    print(f"{scenario.name}: {number} of {options.seeds}, {took:.0f} s", file=sys.stderr)
                yield it
        finally:
            if pool is not None:
                pool.shutdown(cancel_futures=True)


def _summary(scenario: Scenario, runs: Sequence[Run]) -> dict[str, Any]:
    """Return the JSON summary of the runs. All its times are virtual."""
    good = [it for it in runs if it.failure is None]
    reasons = [it.failure.reason for it in runs if it.failure is not None]
    figures = {
        name: {"min": min(values), "mean": sum(values) / len(values), "max": max(values)}
        for name in (good[0].figures if good else ())
        if (values := [it.figures[name] for it in good])
    }
    return {
        "scenario": scenario.name,
        "simulated": True,
        "nodes": runs[0].nodes,
        "seeds": [it.seed for it in runs],
        "violations": len(runs) - len(good),
        **{key: sum(it.startswith(text) for it in reasons) for key, text in scenario.counted.items()},
        **{key: sum(it.figures[key] for it in good) for key in scenario.summed},
        "steps": sum(it.event_count for it in runs),
        "virtual_hours": sum(it.virtual_s for it in runs) / 3600.0,
        "figures_virtual": figures,
        "failures": [
            {"seed": it.seed, "reason": it.failure.reason, "command": it.failure.command}
            for it in runs
            if it.failure is not None
        ],
        "runs": [{"seed": it.seed, "digest": it.digest, "figures": dict(it.figures)} for it in runs],
    }


def _table(scenario: Scenario, runs: Sequence[Run]) -> list[str]:
    summary = _summary(scenario, runs)
    head = (
        f"{scenario.name}, {summary['nodes']} nodes: {len(runs)} seeds, {summary['violations']} failed; "
        f"{summary['steps']:,} events, {summary['virtual_hours']:.2f} virtual hours"
    )
    lines = [head]
    for name, figure in summary["figures_virtual"].items():
        lines.append(f"  {name:<16}{figure['min']:>14,.3f}{figure['mean']:>14,.3f}{figure['max']:>14,.3f}")
    if len(lines) > 1:
        lines.insert(1, f"  {'':<16}{'least':>14}{'mean':>14}{'most':>14}")
    return lines


def _positive(text: str) -> int:
    number = int(text)
    if number < 1:
        raise ValueError(text)
    return number


def _places(text: str) -> tuple[int, ...]:
    return () if text == "none" else tuple(int(place) for place in text.split(","))
