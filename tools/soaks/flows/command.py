"""`soak flows`: real senders and receivers of every kind, judged by the first five guarantees for a message.

Each seed starts five to seven processes. It sends calls, casts, events and streamed items of 10 B, 100 KB and 6 MB from
refilled buffers, and causes one fault. The counters come from the processes' own record:

  reordered          messages that began after a later message of their task, or twice
  held_up_by_others  flows between healthy ends that stood still for 20 s, while another receiver was in trouble
  leaked_context     handlers that saw a context variable of another message or task
  changed_bytes      messages and replies with other bytes than at their send
  over_budget        processes that grew by more than 512 MB under a flood of 900 MB
  lost_in_silence    accepted messages that no count covers, aborts that looked like ends, and unreported hung handlers
  lost_while_alive   at-least-once events for a blocked, paused, cut-off or busy receiver, and casts for a working one,
                     that never arrived; likewise at-least-once messages of and for a client whose node has failed,
                     and all messages through a node that has stopped in order
  failed_while_progressing
                     sends that raised while their receiver kept finishing handlers
  broken             errors that no fault explains, and seeds that could not run
"""

import argparse
import asyncio
import collections
import contextlib
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from tools.benches.against import unpacked
from tools.runs import NONE, SOME, RunParser, Targets, report, say, table
from tools.soaks.flows.judge import COUNTERS, coverage, judge
from tools.soaks.flows.plan import Plan, draw
from tools.soaks.flows.record import Record
from tools.soaks.flows.stage import Programs, build, for_tree, perform

__all__ = ("run", "verdict")

_ROOT: Final = Path(__file__).parents[3]

verdict: Final = Targets({**dict.fromkeys(COUNTERS, NONE), "sent": SOME, "checked": SOME})


def run(arguments: Sequence[str]) -> int:
    """Run the seeds, and print their findings and figures. Returns 1 if a guarantee was broken."""
    parser = RunParser("soak flows", __doc__)
    parser.option("--seeds", 20, "number of seeds", least=1)
    parser.option("--first", 0, "the first seed", least=0)
    parser.add_argument("--seed", type=int, action="append", help="run only this seed; repeatable")
    parser.option("--jobs", 2, "seeds at once", least=1)
    parser.add_argument("--against", metavar="COMMIT", help="judge the product of this commit instead")
    parser.new_folder()
    options = parser.parse_args(arguments)
    plans = [draw(seed) for seed in options.seed or range(options.first, options.first + options.seeds)]
    with contextlib.ExitStack() as stack:
        tree = stack.enter_context(unpacked(_ROOT, options.against)) if options.against else _ROOT
        folder = options.folder or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="fdn-flows-")))
        folder.mkdir(parents=True, exist_ok=True)
        plans = for_tree(plans, tree)
        programs = build(tree, folder, {peer.kind for plan in plans for peer in plan.peers})
        records = asyncio.run(_perform_all(plans, programs, folder, options))
    result = _summary(plans, records)
    return report(options.json, result, verdict(result), lambda it: table(it | {"findings": len(it["findings"])}))


async def _perform_all(
    plans: Sequence[Plan], programs: Programs, folder: Path, options: argparse.Namespace
) -> list[Record]:
    slots = asyncio.Semaphore(options.jobs)

    async def perform_one(plan: Plan) -> Record:
        async with slots:
            began_at = time.monotonic()
            record = await perform(plan, programs, folder / f"seed-{plan.seed}")
        findings = judge(plan, record)
        kinds = ", ".join(f"{peer.name} {peer.kind}" for peer in plan.peers)
        outcome = f"{'FAILED' if findings else 'ok'} in {time.monotonic() - began_at:.0f} s"
        say(f"seed {plan.seed} ({plan.fault}, {plan.path}; {kinds}): {outcome}")
        for finding in findings:
            say(f"  {finding.counter}: {finding.text}")
        if findings:
            against = f" --against {options.against}" if options.against else ""
            say(f"  replay: python3 -m tools soak flows --seed {plan.seed}{against}")
        return record

    return await asyncio.gather(*map(perform_one, plans))


def _summary(plans: Sequence[Plan], records: Sequence[Record]) -> dict[str, Any]:
    runs = list(zip(plans, records, strict=True))
    findings = [(plan.seed, finding) for plan, record in runs for finding in judge(plan, record)]
    checked: dict[str, collections.Counter[str]] = collections.defaultdict(collections.Counter)
    for plan, record in runs:
        for (dimension, value), count in sorted(coverage(plan, record).items()):
            checked[f"checked_by_{dimension}"][value] += count
    flows = [seen for record in records for seen in record.flows.values()]
    return {
        **{name: sum(it.amount for _, it in findings if it.counter == name) for name in COUNTERS},
        "seeds": len(plans),
        "failed_seeds": sorted({seed for seed, _ in findings}),
        "sent": sum(len(seen.sent) for seen in flows),
        "checked": sum(len(seen.got) for seen in flows),
        "growth_mb_max": max((it for record in records for it in record.growth_mb.values()), default=0),
        **checked,
        "findings": [f"seed {seed}: {it.counter}: {it.text}" for seed, it in findings],
    }
