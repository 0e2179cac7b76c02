"""`soak stops`: real processes stop in order under steady traffic, and nothing may be lost.

Each seed starts three nodes, a sender and a receiver, and stops one process, or every node in turn.
In some seeds, the clients have left a frozen or cut-off node before. No fault meets the traffic.
The counters come from the processes' own record and logs:

  lost         accepted messages that were not handled, except the counted backlog of a close without a drain
  doubled      messages that were handled again
  reordered    messages that a receiver handled after a later message of their flow
  failed       sends, calls, streams, watches and locks that raised, and calls without a reply
  miscounted   the difference between the logged and the true discards
  dirty_exits  processes that hung, ended with a status other than 0, or logged a traceback through fdn
  broken       seeds that could not run, or that lack their traffic or their stop
"""

import collections
import contextlib
import dataclasses
import shutil
import tempfile
import time
from collections.abc import Generator, Sequence
from pathlib import Path
from typing import Any, Final

from fdn.hosting.processes.launcher import LaunchedProcess
from tools.benches.against import unpacked
from tools.runs import NONE, SOME, RunParser, Targets, at_least, report, say, table
from tools.soaks.flows.stage import Programs, build, for_tree
from tools.soaks.stops.judge import COUNTERS, coverage, judge, under_way
from tools.soaks.stops.plan import ROLLING, Plan, crowd, draw
from tools.soaks.stops.record import Record
from tools.soaks.stops.stage import can_cut_a_node, can_shape_a_link, read, start

__all__ = ("perform", "run", "verdict")

_HERE: Final = Path(__file__).parent
_ROOT: Final = _HERE.parents[2]
_POLL_S: Final = 0.1
_CROWD_MIN: Final = 8
_FINDINGS_SHOWN: Final = 40  # of one seed; `--json` has all

verdict: Final = Targets({**dict.fromkeys(COUNTERS, NONE), "sent": SOME, "handled": SOME, "stops": SOME})
_RATES: Final = Targets({"events_per_s": at_least(950), "calls_per_s": at_least(190)})


def run(arguments: Sequence[str]) -> int:
    """Run the seeds, and print their findings and figures. Returns 1 if a stop has broken the rule."""
    parser = RunParser("soak stops", __doc__)
    parser.option("--seeds", 20, "number of seeds", least=1)
    parser.option("--first", 0, "the first seed", least=0)
    parser.add_argument("--seed", type=int, action="append", help="run only this seed; repeatable")
    parser.option("--rolling", False, "only restart three nodes in turn, under 1,000 events and 200 calls a second")
    parser.option("--crowd", 0, "only restart three nodes in turn, under this many clients, such as 500", least=0)
    parser.option("--stream", 120.0, "seconds of each stream of a crowd")
    parser.option("--jobs", 1, "seeds at once", least=1)
    parser.add_argument("--against", metavar="COMMIT", help="judge the product of this commit instead")
    parser.new_folder()
    options = parser.parse_args(arguments)
    if 0 < options.crowd < _CROWD_MIN:
        parser.error(f"--crowd needs at least {_CROWD_MIN} clients")
    seeds = dict.fromkeys(options.seed or range(options.first, options.first + options.seeds))
    plans = [ROLLING] if options.rolling else [draw(seed) for seed in seeds]
    if options.crowd:
        plans = [crowd(options.crowd, options.stream)]
    if any(plan.former_node == "cut_off" for plan in plans) and not can_cut_a_node():
        say("A frozen node replaces the cut-off one: a cut needs `ip`, and the right to make a network namespace.")
        plans = [dataclasses.replace(plan, former_node=plan.former_node and "frozen") for plan in plans]
    if any(plan.is_slow for plan in plans) and not can_shape_a_link():
        say("The link of 40 Mbit/s is left out: it needs `tc`, and the right to make a network namespace.")
        plans = [dataclasses.replace(plan, is_slow=False) for plan in plans]
    folder = options.folder or Path(tempfile.mkdtemp(prefix="fdn-stops-"))
    folder.mkdir(parents=True, exist_ok=True)
    runs = []
    with contextlib.ExitStack() as stack:
        stack.callback(_keep_only, folder, kept := set[Path](), is_all=bool(options.folder))
        tree = stack.enter_context(unpacked(_ROOT, options.against)) if options.against else _ROOT
        plans = for_tree(plans, tree)
        performed = stack.enter_context(contextlib.closing(perform(plans, tree, folder, options.jobs)))
        for plan, record, seconds in performed:
            runs.append((plan, record))
            findings = judge(plan, record)
            outcome = f"{'FAILED' if findings else 'ok'} in {seconds:.0f} s"
            say(f"[{len(runs)}/{len(plans)}] seed {plan.seed} ({plan}): {outcome}")
            for finding in findings[:_FINDINGS_SHOWN]:
                say(f"  {finding.counter} {finding.amount}: {finding.text}")
            if findings:
                kept.add(_folder_of(plan, folder))
                choice = "--rolling" if options.rolling else f"--seed {plan.seed}"
                choice = f"--crowd {options.crowd} --stream {options.stream:g}" if options.crowd else choice
                against = f" --against {options.against}" if options.against else ""
                say(f"  logs: {_folder_of(plan, folder)}\n  replay: python3 -m tools soak stops {choice}{against}")
    result = _summary(runs) | (_rates(*runs[0]) if options.rolling else {})
    misses = verdict(result) | (_RATES(result) if options.rolling else {})
    return report(options.json, result, misses, lambda it: table(it | {"findings": len(it["findings"])}))


def perform(plans: Sequence[Plan], tree: Path, folder: Path, jobs: int = 1) -> Generator[tuple[Plan, Record, float]]:
    """Run the plans with the product of the checkout `tree`. Yield each one's record and seconds as it ends."""
    programs = _build(tree, folder, {kind for plan in plans for kind in (plan.sender, plan.receiver)})
    waiting = collections.deque(plans)
    running: dict[LaunchedProcess, tuple[Plan, float]] = {}
    try:
        while waiting or running:
            while waiting and len(running) < jobs:
                plan = waiting.popleft()
                running[start(plan, programs, tree, _folder_of(plan, folder))] = plan, time.monotonic()
            time.sleep(_POLL_S)
            for stage in [stage for stage in running if stage.poll() is not None]:
                plan, began_at = running.pop(stage)
                yield plan, read(_folder_of(plan, folder)), time.monotonic() - began_at
    finally:
        for stage in running:
            stage.stop()  # it kills its own processes


def _build(tree: Path, folder: Path, kinds: set[str]) -> Programs:
    has_drain = "fdn_drain" in (tree / "tools/clients/c/include/fdn/fdn.h").read_text()
    return build(tree, folder, kinds, peers=_HERE, c_options=["-DHAS_DRAIN"] * has_drain)


def _folder_of(plan: Plan, folder: Path) -> Path:
    return folder / f"seed-{plan.seed}"


def _keep_only(folder: Path, kept: set[Path], *, is_all: bool) -> None:
    if not is_all:
        for seed in set(folder.glob("seed-*")) - kept if kept else [folder]:
            shutil.rmtree(seed, ignore_errors=True)


def _summary(runs: Sequence[tuple[Plan, Record]]) -> dict[str, Any]:
    findings = [(plan.seed, finding) for plan, record in runs for finding in judge(plan, record)]
    handled: dict[str, collections.Counter[str]] = collections.defaultdict(collections.Counter)
    loads = collections.Counter[str]()
    for plan, record in runs:
        for flow in plan.flows:
            loads[flow.role] += under_way(flow, record)
        for (dimension, value), count in sorted(coverage(plan, record).items()):
            handled[f"handled_by_{dimension}"][value] += count
    return {
        **{name: sum(it.amount for _, it in findings if it.counter == name) for name in COUNTERS},
        "seeds": len(runs),
        "failed_seeds": sorted({seed for seed, _ in findings}),
        "stops": sum(record.stops for _, record in runs),
        "sent": sum(len(record.entries["sent", flow.name]) for plan, record in runs for flow in plan.flows),
        "handled": handled["handled_by_who"].total(),
        "logged_discards": sum(count for _, record in runs for _, _, count in record.discards()),
        "under_way_at_stops": loads,
        **handled,
        "findings": [f"seed {seed}: {it.counter}: {it.text}" for seed, it in findings],
    }


def _rates(plan: Plan, record: Record) -> dict[str, int]:
    def rate(verb: str) -> int:
        sent = sum(len(record.entries["sent", flow.name]) for flow in plan.flows if flow.verb == verb)
        return round(sent / record.seconds) if record.seconds else 0

    return {"events_per_s": rate("event"), "calls_per_s": rate("call")}
