"""Runs calls, streams, tasks, workflows, actors, keys, configuration, alerts and healing at once, under faults.

Each lap kills and freezes nodes, cuts one off, fills a disk, steps clocks, slows a disk and a worker, takes a backup,
and restarts nodes in turn.
The slopes come from one point for each lap after the warm-up, which is the first half.
The run fails if anything is lost or doubled, if copies diverge, if fewer than 99.9 % of the client's first attempts
succeed, or if a slope's 95 % interval lies wholly above zero.
A run with fewer than three laps after the warm-up has no slopes, and fails too.

With `--operations`, the traffic is up to 20 times as fast, and waits while 256 requests are unanswered. Two censuses
replace the slopes and the availability. From the half to the end, no kind of object may grow by 2 % and 1,000
instances, and no node's memory by 3 %.
"""

import contextlib
import random
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from tools.runs import NONE, SOME, RunParser, Targets, at_least, at_most, report
from tools.soaks.everything.real import run_real
from tools.soaks.everything.virtual import run_virtual

__all__ = ("census_verdict", "run", "verdict")

_VIRTUAL_SCALE: Final = 0.01
_FULL_SCALE: Final = 20.0  # it fills two cores
_MEMORY_GROWTH_MAX: Final = 0.03
_CORRECT: Final = {
    "operations": SOME,
    "faults": SOME,
    "lost": NONE,
    "doubled": NONE,
    "unfinished": NONE,
    "errors": NONE,
    "diverged": NONE,
}

verdict: Final = Targets(_CORRECT | {"availability": at_least(0.999), "slopes.*.low": at_most(0)})
census_verdict: Final = Targets(
    _CORRECT | {"census.nodes.*.grown": NONE, "census.nodes.*.memory_growth": at_most(_MEMORY_GROWTH_MAX)}
)


def run(arguments: Sequence[str]) -> int:
    """Run the soak and print its figures. Returns 1 if a target was missed."""
    parser = RunParser("soak everything", __doc__)
    parser.option("--minutes", 30.0, "of real traffic, rounded up to whole laps")
    parser.option("--operations", 0, "run at least so many operations instead, at a high rate", least=0)
    parser.add_argument("--virtual-hours", type=float, help="play this many hours in virtual time instead")
    parser.add_argument("--scale", type=float, help=f"the factor for all rates (1, or {_VIRTUAL_SCALE} if virtual)")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="selects the victims")
    parser.add_argument("--no-keys", action="store_true", help="run without keys; a cut then goes both ways")
    parser.new_folder()
    options = parser.parse_args(arguments)
    with contextlib.ExitStack() as stack:
        folder = options.folder or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="fdn-soak-")))
        folder.mkdir(parents=True, exist_ok=True)
        stack.enter_context(contextlib.chdir(folder))
        if hours := options.virtual_hours:
            result = run_virtual(hours, options.scale or _VIRTUAL_SCALE, hours / 2, options.seed)
        else:
            scale = options.scale or (_FULL_SCALE if options.operations else 1.0)
            minutes = 0 if options.operations else options.minutes
            result = run_real(minutes, options.operations, scale, options.seed, has_keys=not options.no_keys)
    result["seed"] = options.seed
    return report(options.json, result, (census_verdict if options.operations else verdict)(result))
