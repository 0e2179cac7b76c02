"""The oracles of `soak flows`: the first five guarantees of docs/explanation/delivery.md, on one record. Pure."""

import collections
from collections.abc import Iterator
from typing import Final, NamedTuple

from tools.soaks.flows.plan import FIRST_HUB, MEMBERS, NEW_VERBS, OVERLOADS, SIZES, TROUBLED, Flow, Plan
from tools.soaks.flows.record import FlowRecord, Record

__all__ = ("BUDGET_MB", "COUNTERS", "Finding", "coverage", "is_named", "judge")

# `broken` counts what fits no guarantee: an error without a fault, or a seed that could not run.
COUNTERS: Final = (
    *("reordered", "held_up_by_others", "leaked_context", "changed_bytes", "over_budget", "lost_in_silence"),
    *("lost_while_alive", "failed_while_progressing", "broken"),
)
BUDGET_MB: Final = 512  # of growth in one process; more than all default limits on a message's path together
_KIND_OF_VERB: Final = {
    "cast": "cast",
    "publish": "event",
    "upload": "request_item",
    "download": "reply_item",
    "latest": "newest_event",
}


class Finding(NamedTuple):
    """One broken guarantee. `amount` is added to the counter."""

    counter: str
    amount: int
    text: str


def judge(plan: Plan, record: Record) -> list[Finding]:
    """Return each guarantee that the record breaks."""
    findings = [Finding("broken", 1, error) for error in record.errors]
    for flow in plan.flows:
        seen = record.flows[flow.name]
        of_flow: tuple[Finding, ...] = (
            *_messages(flow, seen),
            *_progress(plan, flow, record),
            *_stream_end(flow, seen),
        )
        of_flow += tuple(_instances(plan, flow, seen))
        for counter, amount, text in of_flow:
            findings.append(Finding(counter, amount, f"{flow}: {text}"))
    kinds = {peer.name: peer.kind for peer in plan.peers}
    for name, growth_mb in record.growth_mb.items():
        if growth_mb > BUDGET_MB:
            floods = "".join(f"; {flow}" for flow in plan.of_role("flood"))
            text = f"{name} ({kinds.get(name, 'node')}) grew by {growth_mb} MB; the budget is {BUDGET_MB} MB{floods}"
            findings.append(Finding("over_budget", 1, text))
    if not record.errors:  # otherwise messages may still have been under way
        findings += [*_losses(plan, record), *_backlog(plan, record)]
    return findings


def is_named(flow: Flow, problems: set[str]) -> bool:
    """Whether a problem names the flow's receiver, and for a Python handler also the place at which it waits."""
    place = "" if flow.server.kind in ("typescript", "c") else "peer.py"
    return any(flow.name in problem and place in problem for problem in problems)


def coverage(plan: Plan, record: Record) -> collections.Counter[tuple[str, str]]:
    """Count the messages that arrived and were checked, by dimension and value."""
    counts = collections.Counter[tuple[str, str]]()
    for flow in plan.flows:
        seen = record.flows[flow.name]
        sender, receiver = (flow.server, flow.caller) if flow.verb == "download" else (flow.caller, flow.server)
        whole_flow = (("sender", sender.kind), ("receiver", receiver.kind), ("path", plan.path), ("fault", plan.fault))
        counts.update(dict.fromkeys(whole_flow, len(seen.got)))
        counts["kind", "reply"] += seen.replies
        counts["kind", "call_all"] += len(seen.gathered)
        for number in seen.got:
            step = flow.steps[number]
            counts["kind", "call" if step.isupper() or step == "t" else _KIND_OF_VERB[flow.verb]] += 1
            counts["size", str(SIZES[step.lower()])] += 1
    return +counts


def _messages(flow: Flow, seen: FlowRecord) -> Iterator[Finding]:
    """Order, snapshot and context."""
    late: list[tuple[int, int]] = []
    highest = -1
    # An at-least-once message may come again. A queue group's redeliveries have no order without a key.
    firsts = dict.fromkeys(seen.got) if flow.role in ("acked", "following") else seen.got
    for number in () if flow.has_group and flow.role != "following" else firsts:
        if flow.steps[number] == "t" and number < highest:
            continue  # the call had timed out before the caller sent the later messages
        if number <= highest:
            late.append((number, highest))
        highest = max(highest, number)
    if late:
        number, after = late[0]
        text = f"{_step(flow, number)} began after {_step(flow, after)}; {len(late)} late or doubled in all"
        yield Finding("reordered", len(late), text)
    if seen.changed:
        text = f"{len(seen.changed)} messages or replies had other bytes, first {_step(flow, seen.changed[0])}"
        yield Finding("changed_bytes", len(seen.changed), text)
    if seen.leaked:
        text = f"{len(seen.leaked)} handlers saw a foreign context variable, first {_step(flow, seen.leaked[0])}"
        yield Finding("leaked_context", len(seen.leaked), text)


def _progress(plan: Plan, flow: Flow, record: Record) -> Iterator[Finding]:
    """Isolation, and the errors that no fault explains."""
    seen = record.flows[flow.name]
    errors = [(number, error) for number, error in seen.failed.items() if flow.steps[number] != "t"]
    must_succeed = flow.role in ("steady", "after", "acked", "paced", "newest") or plan.fault == "stopped_node"
    must_succeed &= "!" not in flow.steps
    if flow.name in record.held_up:
        text = f"stood still at {record.held_up[flow.name]} of {len(flow.steps)} messages while the fault lasted"
        yield Finding("held_up_by_others", 1, text)
    elif record.errors:
        return
    elif not seen.is_done:
        yield Finding("broken", 1, f"the caller still waits after the fault, behind {len(seen.sent)} messages")
    elif must_succeed and errors:
        counter = "failed_while_progressing" if plan.fault in OVERLOADS else "broken"
        yield Finding(counter, len(errors), f"{_step(flow, errors[0][0])} failed: {errors[0][1]}")
    elif must_succeed and flow.is_stream and seen.end != "whole":
        yield Finding("broken", 1, f"the stream broke off after {len(seen.got)} items")


def _stream_end(flow: Flow, seen: FlowRecord) -> Iterator[Finding]:
    if seen.end == "whole" and (not seen.is_closed or seen.missing()):
        yield Finding("lost_in_silence", 1, f"an aborted stream looked complete after {len(seen.got)} items")


def _instances(plan: Plan, flow: Flow, seen: FlowRecord) -> Iterator[Finding]:
    """Demand that each `call_all` has one reply of each healthy instance, and an error or reply of a troubled one."""
    is_frozen = plan.fault == "frozen" and flow.server.name == TROUBLED
    everyone = {it.name for it in (flow.server, *flow.others)}
    healthy = everyone - {flow.server.name} if is_frozen or flow.handler == "hung" else everyone
    # A node gives a frozen client up, which is then no instance.
    may_lack = is_frozen and flow.server.kind not in MEMBERS
    for number, (errors, peers) in seen.gathered.items():
        text = f"{_step(flow, number)} has {errors} error(s), and replies of {peers} among {sorted(everyone)}"
        if len(peers) > len(set(peers)) or errors + len(peers) > len(everyone):
            yield Finding("reordered", 1, text)
        elif errors + len(peers) < len(everyone) - may_lack:
            yield Finding("lost_in_silence", 1, text)
        elif not healthy <= set(peers):
            yield Finding("held_up_by_others", 1, text)


def _losses(plan: Plan, record: Record) -> Iterator[Finding]:
    """Demand that each accepted cast, call and event has arrived, or that a count or a report covers it."""
    counted = sum(record.counted.values())
    for flow in plan.flows:
        seen = record.flows[flow.name]
        if flow.verb == "latest" and seen.got[-1:] != seen.sent[-1:]:
            yield Finding(
                "lost_in_silence", 1, f"{flow}: the last event never arrived; the handler saw {seen.got[-3:]}"
            )
        missing = [] if flow.verb in NEW_VERBS else seen.missing()
        if missing and _is_owed(plan, flow):
            text = f"{flow}: {len(missing)} accepted messages never arrived, first {_step(flow, missing[0])}"
            yield Finding("lost_while_alive", len(missing), text)
            continue
        silent = len(missing) - seen.missed
        if flow.is_stream or silent <= 0 or _may_lose(plan, flow, record):
            continue
        if _may_be_counted(flow):
            covered = min(silent, counted)
            counted -= covered
            silent -= covered
        if silent:
            text = f"{len(missing)} accepted messages never arrived, first {_step(flow, missing[0])}"
            yield Finding("lost_in_silence", silent, f"{flow}: {text}; no count covers {silent} of them")


def _is_owed(plan: Plan, flow: Flow) -> bool:
    """Whether no count or report excuses a loss."""
    return flow.role in ("acked", "paced", "following") or (flow.role, plan.fault) == ("moving", "stopped_node")


def _may_be_counted(flow: Flow) -> bool:
    """Whether a process's count of drops covers a loss. A flooded client's subscription must have it in `missed`."""
    is_clients_subscription = flow.verb == "publish" and flow.server.kind not in MEMBERS
    return flow.role == "moving" or (flow.role == "flood" and not is_clients_subscription)


def _may_lose(plan: Plan, flow: Flow, record: Record) -> bool:
    """Whether the flow's connection has broken, and its client was told. No process can count that loss."""
    if flow.role == "flood":
        return plan.fault == "frozen"
    if flow.role != "moving":
        return False
    if flow.caller.hub == FIRST_HUB and flow.caller.kind not in MEMBERS:
        return flow.caller.name in record.told
    return flow.verb == "cast" or record.flows[flow.name].has_gap


def _backlog(plan: Plan, record: Record) -> Iterator[Finding]:
    for flow in plan.of_role("flood") if plan.fault == "hung_for_long" else ():
        if not is_named(flow, record.problems):
            listed = "; ".join(sorted(record.problems)[:3]) or "nothing"
            text = f"{flow}: no problem named the hung handler and its line within a minute; listed: {listed}"
            yield Finding("lost_in_silence", 1, text)


def _step(flow: Flow, number: int) -> str:
    step = flow.steps[number]
    return f"#{number} ({'call of ' if step.isupper() or step == 't' else ''}{SIZES.get(step.lower(), 0):,} B)"
