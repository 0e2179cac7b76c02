"""The command `sim options`."""

import argparse
import itertools
import json
import logging
import sys
import time
from collections.abc import Sequence
from typing import Final, NamedTuple

import fdn
from fdn.testing import virtual
from tools.runs import Targets, equal, exit_status
from tools.sim.options.draws import FEATURES
from tools.sim.options.model import Difference
from tools.sim.options.story import Story
from tools.sim.options.worlds import direct_world, grant_numbers, node_world

__all__ = ("Played", "play", "play_seed")

_NODES_EVERY: Final = 16  # each of these seeds runs on real nodes
_PROGRESS_EVERY: Final = 250
_ALL_PAIRS_FROM: Final = 1000  # seeds, from which every pair must occur


class Played(NamedTuple):
    """One seed. `difference` is empty if the product and the model agree."""

    difference: str
    story: Story


def play_seed(seed: int) -> Played:
    """Play one seed in virtual time."""
    played: list[Played] = []

    @virtual
    async def run(grants: dict[tuple[str, str], int]) -> None:
        async with (direct_world if seed % _NODES_EVERY else node_world)(seed) as world:
            story = Story(seed, world, grants)
            try:
                await story.play()
                played.append(Played("", story))
            except (Difference, fdn.Error) as difference:
                played.append(Played(str(difference), story))

    logging.disable(logging.CRITICAL)
    try:
        with grant_numbers() as grants:
            run(grants)
    finally:
        logging.disable(logging.NOTSET)
    return played[0]


def play(arguments: Sequence[str]) -> int:
    """Play the seeds, and return 1 if one differs, or if a long run has missed a pair of features."""
    parser = argparse.ArgumentParser(
        prog="python3 -m tools sim options", description="Compare task options with a model."
    )
    parser.add_argument("--seed", type=int, default=None, metavar="S", help="the first seed; alone: only this one")
    parser.add_argument("--seeds", type=int, default=None, metavar="N", help="the number of seeds (100)")
    parser.add_argument("--keep-going", action="store_true", help="play the other seeds after a difference")
    parser.add_argument("--no-shrink", action="store_true", help="omit the steps of a seed that differs")
    parser.add_argument("--json", action="store_true", help="print a summary for programs")
    options = parser.parse_args(arguments)
    first, count = options.seed or 0, options.seeds or (100 if options.seed is None else 1)
    unreached = set(itertools.combinations(sorted(FEATURES), 2))
    seeds, failures, starts = [], [], 0
    for seed in range(first, first + count):
        difference, story = play_seed(seed)
        seeds.append(seed)
        starts += story.starts
        if len(seeds) % _PROGRESS_EVERY == 0:
            print(f"options: {len(seeds)} of {count}, {len(unreached)} pairs unreached", file=sys.stderr, flush=True)
        for features in story.reached.values():
            unreached.difference_update(itertools.combinations(sorted(features), 2))
        if difference:
            failures.append({"seed": seed, "reason": difference, "command": f"{parser.prog} --seed {seed}"})
            print(*([] if options.no_shrink else story.lines), f"seed {seed}: {difference}", sep="\n", file=sys.stderr)
            if not options.keep_going:
                break
    figures = {
        "differed": len(failures),
        "pairs": len(FEATURES) * (len(FEATURES) - 1) // 2,
        "pairs_unreached": len(unreached),
        "seeds_on_nodes": sum(it % _NODES_EVERY == 0 for it in seeds),
        "starts": starts,
        "cpu_s": round(time.process_time(), 1),
    }
    if options.json:
        details = {"unreached": sorted(unreached)[:20], "failures": failures, "seeds": seeds}
        print(json.dumps({"scenario": "options", "simulated": True, **figures, **details}))
    else:
        print(
            f"options, simulated: {len(seeds)} seeds", *(f"{key} {value}" for key, value in figures.items()), sep="; "
        )
    demanded = ("differed", "pairs_unreached") if len(seeds) >= _ALL_PAIRS_FROM else ("differed",)
    return exit_status(Targets(dict.fromkeys(demanded, equal(0)))(figures))
