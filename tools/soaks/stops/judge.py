"""The oracle of `soak stops`: an orderly stop loses nothing. Pure.

Each accepted message is handled once and in order, and no call fails. A program that closes its own subscription or
service without a drain may discard that backlog, if the logs have the exact count.
"""

import collections
import itertools
from collections.abc import Collection, Iterator
from typing import Final

from tools.soaks.flows.judge import Finding
from tools.soaks.stops.plan import FORMER_NODE, MEMBERS, NODES, RECEIVER, REPLACEMENT, SENDER, Flow, Plan
from tools.soaks.stops.record import Record

__all__ = ("COUNTERS", "bridge_of", "coverage", "judge", "missing", "stopped", "under_way")

# `broken` counts the seeds that could not run, or that prove nothing.
COUNTERS: Final = ("lost", "doubled", "reordered", "failed", "miscounted", "dirty_exits", "broken")
_RANGES_MAX: Final = 8  # in one finding


def judge(plan: Plan, record: Record) -> list[Finding]:
    """Return each breach of the rule."""
    findings = [Finding("broken", 1, error) for error in record.errors]
    for flow in plan.flows:
        findings += [*_order(plan, flow, record), *_failures(plan, flow, record)]
    findings += _exits(record)
    if not record.errors:  # otherwise the processes were killed, with messages under way
        findings += [*_losses(plan, record), *_idleness(plan, record)]
    return findings


def bridge_of(program: str) -> str:
    """Return the name of a plain program's bridge."""
    return f"{program}_bridge"


def stopped(record: Record) -> list[str]:
    """Return the processes whose planned stop has begun and ended."""
    return sorted({name for name, _ in record.exits if (name, "stopping") in record.marks})


def missing(plan: Plan, flow: Flow, record: Record) -> list[int]:
    """Return the numbers that a running receiver is owed and lacks. Both subscribers may lack one plain event."""
    accepted = _accepted(plan, flow, record)
    if flow.verb == "latest":
        return _missing_last_values(plan, flow, record)
    if flow.verb == "call_all":
        return _missing_replies(plan, flow, record)
    if flow.verb not in ("event", "watch") or not plan.has_replacement:
        return sorted(accepted - set(record.numbers("got", flow.name)))
    first = set(record.numbers("got", flow.name, RECEIVER))
    second = set(record.numbers("got", flow.name, REPLACEMENT))
    # The first send to return after the subscription may have begun before it.
    offered_at = record.marks.get((REPLACEMENT, f"offered {flow.name}"), record.length)
    later = [it.number for it in record.entries["sent", flow.name] if it.position > offered_at]
    if plan.sender in MEMBERS or flow.verb == "watch":
        second_from = min([*second, *later[1:2]], default=None)
    else:  # a client's event is published when it reaches the node
        second_from = min(second, default=None)
    first_until = max(first, default=-1)
    if flow.verb == "event" and _drains(plan):
        # An event that the replacement had before the stop was published while the receiver still subscribed.
        stop_at = _stop_at(record)
        witnessed = [it.number for it in record.entries["got", flow.name] if it.position < stop_at]
        first_until = max([first_until, *witnessed])
    owed_to_second = {it for it in accepted if second_from is not None and it >= second_from}
    owed_to_first = {it for it in accepted if it <= first_until or it not in owed_to_second}
    return sorted([*(owed_to_first - first), *(owed_to_second - second)])


def _missing_last_values(plan: Plan, flow: Flow, record: Record) -> list[int]:
    """Return the last event that each receiver is owed, if it has handled neither that nor a later one."""
    owed = {REPLACEMENT if plan.has_replacement else RECEIVER: record.numbers("sent", flow.name)}
    if plan.has_replacement and _drains(plan):  # these were published while the receiver still subscribed
        owed[RECEIVER] = [it.number for it in record.entries["got", flow.name] if it.position < _stop_at(record)]
    return sorted(
        max(numbers)
        for process, numbers in owed.items()
        if numbers and max(numbers) > max(record.numbers("got", flow.name, process), default=-1)
    )


def _missing_replies(plan: Plan, flow: Flow, record: Record) -> list[int]:
    """Return a call's number for each instance that it has left out, although that ran the handler or was serving."""
    absent: list[int] = []
    for process in (RECEIVER, *[REPLACEMENT] * plan.has_replacement):
        ran = set(record.numbers("got", flow.name, process))
        first = 0 if process == RECEIVER else min(ran, default=record.length)
        stop_at = record.marks.get((process, "stopping"), record.length + 1)
        sent = record.entries["sent", flow.name]
        owed = {it.number for it in sent if it.number in ran or (it.number >= first and it.position < stop_at)}
        absent += owed - set(record.numbers("gathered", flow.name, process))
    return sorted(absent)


def coverage(plan: Plan, record: Record) -> collections.Counter[tuple[str, str]]:
    """Count the handled messages by dimension and value."""
    counts = collections.Counter[tuple[str, str]]()
    for flow in plan.flows:
        values = {
            "who": plan.who,
            "how": plan.how,
            "sender": plan.sender,
            "receiver": plan.receiver,
            "link": "40 Mbit/s" if plan.is_slow else "loopback",
            "verb": flow.verb,
            "delivery": flow.delivery,
            "role": flow.role,
            "size": str(flow.size),
        }
        counts.update(dict.fromkeys(values.items(), len(record.entries["got", flow.name])))
    return counts


def under_way(flow: Flow, record: Record) -> int:
    """Count the messages that were accepted or begun, and not handled, when the first stop began."""
    stop_at = _stop_at(record)
    sent, began, got = (
        {it.number for it in record.entries[word, flow.name] if it.position < stop_at}
        for word in ("sent", "began", "got")
    )
    return len((sent | began) - got)


def _stop_at(record: Record) -> int:
    return min((at for (_, mark), at in record.marks.items() if mark == "stopping"), default=0)


def _drains(plan: Plan) -> bool:
    """Whether the receiver owes its whole backlog. The stop of a node, bridge or Python client includes a drain."""
    if plan.receiver in ("client", "sync_client"):  # in the other ways, the program ends each subscription first
        return plan.who != RECEIVER or plan.how in ("drain", "close", "exit")
    return plan.who != RECEIVER or plan.how == "drain" or plan.receiver in MEMBERS


def _accepted(plan: Plan, flow: Flow, record: Record) -> set[int]:
    sent = record.numbers("sent", flow.name)
    if plan.who == "sending_bridge" and (read := record.numbers("read", flow.name, bridge_of(SENDER))):
        # A stopping bridge owes the messages that it has read.
        return {*sent[: read[0]], *record.numbers("got", flow.name)}
    return set(sent)


def _losses(plan: Plan, record: Record) -> Iterator[Finding]:
    logged: dict[str, collections.Counter[str]] = collections.defaultdict(collections.Counter)
    for process, target, count in record.discards():
        if process != FORMER_NODE:  # it may discard its copy for a client that it has not yet found gone
            logged[target][process] += count
    for flow in plan.flows:
        by_process = logged.pop(flow.name, collections.Counter())
        count = by_process.total()
        absent = missing(plan, flow, record)
        may_discard = flow.verb in ("cast", "event", "group") and not _drains(plan)
        # No process can tell which plain events were still on their way when a subscription ended.
        unowed = 0
        if flow.verb == "event" and plan.has_replacement:
            unowed = len(_accepted(plan, flow, record) - set(record.numbers("got", flow.name, RECEIVER)) - {*absent})
        elif flow.verb == "latest" and not _drains(plan):  # no record shows which events were still waiting
            unowed = len(_accepted(plan, flow, record) - set(record.numbers("got", flow.name, RECEIVER)))
        allowed = min(count, len(absent)) if may_discard else 0
        text = f"{flow.name}: {len(absent)} of {len(record.entries['sent', flow.name])} were not handled"
        text += f"{_ranges(absent)}; logged as dropped: {dict(by_process) or 0}"
        if len(absent) > allowed:
            yield Finding("lost", len(absent) - allowed, text)
        # A call that is missing has failed at its caller, and no log counts it.
        uncounted = len(absent) - count if flow.verb not in ("call", "call_all", "download", "upload") else 0
        if (difference := max(uncounted, count - len(absent) - unowed)) > 0:
            yield Finding("miscounted", difference, text)
    for target, by_process in logged.items():
        yield Finding("miscounted", by_process.total(), f"no flow has the logged drops of {target}: {dict(by_process)}")


def _order(plan: Plan, flow: Flow, record: Record) -> Iterator[Finding]:
    by_process = collections.defaultdict(list)
    for entry in record.entries["got", flow.name]:
        by_process["all holders" if flow.verb == "lock" else entry.process].append(entry.number)
    is_broadcast = flow.verb in ("event", "watch", "latest", "call_all")
    for numbers in by_process.values() if is_broadcast else [record.numbers("got", flow.name)]:
        if twice := sorted((collections.Counter(numbers) - collections.Counter(set(numbers))).elements()):
            yield Finding("doubled", len(twice), f"{flow.name}: handled again{_ranges(twice)}")
    if flow.verb == "task":  # tasks run at once, and have no order
        return
    # A receiver hands the acknowledged messages of its backlog on, and its replacement may have later ones by then.
    is_handed_on = not is_broadcast and (flow.verb == "durable" or flow.delivery != "at_most_once")
    for process, numbers in by_process.items():
        firsts = list(dict.fromkeys(numbers))
        late = [it for it, latest in zip(firsts, itertools.accumulate(firsts, max), strict=True) if it < latest]
        if is_handed_on and process == REPLACEMENT:
            late = [it for it in late if it not in _sent_to_the_leaving(flow, record)]
        if late:
            yield Finding("reordered", len(late), f"{flow.name}: handled late by {process}{_ranges(late)}")


def _sent_to_the_leaving(flow: Flow, record: Record) -> set[int]:
    """Return the numbers that were sent before the receiver's process had ended."""
    gone_at = record.marks.get((RECEIVER, "exited"), record.length)
    return {it.number for it in record.entries["sent", flow.name] if it.position < gone_at}


def _failures(plan: Plan, flow: Flow, record: Record) -> Iterator[Finding]:
    failures = [(number, error) for name, number, error in record.failures if name == flow.name]
    if flow.verb == "call" and not record.errors:
        ended = {*record.numbers("answered", flow.name), *(number for number, _ in failures)}
        failures += [(number, "no reply") for number in sorted(_accepted(plan, flow, record) - ended)]
    if failures:
        numbers = [number for number, _ in failures]
        yield Finding("failed", len(failures), f"{flow.name}: failed{_ranges(numbers)}; the first: {failures[0][1]}")


def _exits(record: Record) -> Iterator[Finding]:
    reasons = {name: f"has logged a traceback: {frame}" for name, frame in record.tracebacks()}
    reasons |= {name: f"has ended with the status {status}" for name, status in record.exits if status != "0"}
    for name, reason in reasons.items():
        yield Finding("dirty_exits", 1, f"{name} {reason}")


def _idleness(plan: Plan, record: Record) -> Iterator[Finding]:
    if len(stopped(record)) != (len(NODES) if plan.who == "every_node" else 1):
        yield Finding("broken", 1, f"the planned stop is missing; stopped: {stopped(record)}")
    failed = {name for name, _, _ in record.failures}
    for flow in plan.flows:
        if not record.entries["sent", flow.name] and flow.name not in failed:
            yield Finding("broken", 1, f"{flow.name} has sent nothing")
    if plan.crowd:
        yield from _short_streams(plan, record, failed)


def _short_streams(plan: Plan, record: Record, failed: Collection[str]) -> Iterator[Finding]:
    """Demand that each stream of a crowd has all its items, and has lasted until every node had stopped."""
    restarted_at = max(record.marks.get((name, "exited"), record.length) for name in NODES)
    for flow in plan.flows:
        if flow.role == "long_stream" and flow.name not in failed:
            got = record.entries["got", flow.name]
            if len(got) < flow.count:
                yield Finding("failed", 1, f"{flow.name}: has {len(got)} of {flow.count} items, and no error")
            elif got[-1].position < restarted_at:
                yield Finding("broken", 1, f"{flow.name} has ended before every node had stopped")


def _ranges(numbers: Collection[int]) -> str:
    """Return text such as ` (3, 7-9)`."""
    runs = itertools.groupby(enumerate(sorted(set(numbers))), lambda pair: pair[1] - pair[0])
    spans = [[number for _, number in run] for _, run in runs]
    texts = [f"{span[0]}-{span[-1]}" if span[1:] else f"{span[0]}" for span in spans]
    return f" ({', '.join(texts[:_RANGES_MAX])}{', ...' * (len(texts) > _RANGES_MAX)})" if texts else ""
