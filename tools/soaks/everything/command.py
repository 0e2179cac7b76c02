"""Runs calls, streams, tasks, workflows, actors, keys, configuration, alerts and healing at once, under faults.

The traffic has churn: short-lived clients, new subjects, new locks, and a large value that is rewritten. Each lap kills
and freezes nodes, cuts one off, fills a disk, steps clocks, slows a disk and a worker, takes a backup, starts a worker
with a new name, and restarts nodes in turn.

The run fails if anything is lost or doubled, if copies diverge, or if fewer than 99.9 % of the first attempts succeed.
It fails if a bounded table passes its limit. The first half is the warm-up. In the second half, the rest of a heap or
of a disk must grow by less than 40 bytes for each operation, and resident memory by less than 15 %. The 95 % interval
of the slope of descriptors and of latency must not lie wholly above zero. That needs three laps in the second half.

With `--operations`, the traffic is up to 20 times as fast, and waits while 256 requests are unanswered. Such a run
judges correctness, heaps and resident memory. Within 30 s after each fault, its rate must be back at 0.7 of the median.
"""

import contextlib
import random
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from tools.runs import NONE, SOME, RunParser, Targets, at_least, at_most, report
from tools.soaks.everything.growth import LEAK_BYTES_MAX
from tools.soaks.everything.real import run_real
from tools.soaks.everything.recovery import RECOVERY_S_MAX
from tools.soaks.everything.virtual import run_virtual

__all__ = ("busy_verdict", "run", "verdict")

_VIRTUAL_SCALE: Final = 0.01
_FULL_SCALE: Final = 20.0  # it fills two cores
# The census finds a leak in Python. This bound is for C code, and must leave room for the tables that may still fill,
# and for the allocator: after a failover's burst, it keeps about 15 MB of a node's 90 MB.
_RESIDENT_GROWTH_MAX: Final = 0.15
_CORRECT: Final = {
    "operations": SOME,
    "faults": SOME,
    "lost": NONE,
    "doubled": NONE,
    "unfinished": NONE,
    "errors": NONE,
    "diverged": NONE,
}

_HEAPS: Final = {"heaps.*.bytes_per_operation": at_most(LEAK_BYTES_MAX), "heaps.*.over_limit": NONE}
_STEADY: Final = {
    "availability": at_least(0.999),
    "disk.bytes_per_operation": at_most(LEAK_BYTES_MAX),
    "disk.over_limit": NONE,
    "resident_growth.*": at_most(_RESIDENT_GROWTH_MAX),
    "slopes.*.low": at_most(0),
}
_BUSY: Final = {
    "heaps.*.resident_growth": at_most(_RESIDENT_GROWTH_MAX),
    "rate.after.*.recovery_s": at_most(RECOVERY_S_MAX),
}

verdict: Final = Targets(_CORRECT | _HEAPS | _STEADY)
busy_verdict: Final = Targets(_CORRECT | _HEAPS | _BUSY)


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
    return report(options.json, result, (busy_verdict if options.operations else verdict)(result))
