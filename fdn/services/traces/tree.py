"""Builds the tree of a trace from the records of several nodes, and finds its critical path. Pure.

A call leaves one record at the caller and one at the handler. The pair becomes one hop. A client's cast or event leaves
a *send note* at its node, which names the caller of its receivers' hops. Every duration comes from one
node's monotonic clock, so clock skew between nodes does not change the critical path of a call tree.

The timeline assumes that both directions of a hop take equally long. It places casts and events by wall time.
"""

import collections
from collections.abc import Iterable, Sequence
from typing import Any, Final

import msgspec

from fdn.messages.spans import SpanFailure

__all__ = ("SpanRecord", "assemble", "flatten")

_FLAT_FIELDS: Final = ("kind", "target", "node", "client", "caller", "duration_ms", "span_id", "parent_id", "note")


class SpanRecord(msgspec.Struct, frozen=True, array_like=True):
    """One side of one message, as members exchange it. A caller's record has the ids of the calling span."""

    trace_id: str
    span_id: str
    parent_id: str
    # The kind of message and the side, such as `call.out` at the caller and `call.in` at the handler.
    activity: str
    target: str
    node: str  # the name of the recording node
    peer: str
    at: float  # seconds since 1970
    seconds: float
    queued_s: float = 0.0
    call_id: int = 0
    failure: SpanFailure | None = None
    client: str = ""  # the name of the client for which the node has sent or handled the message
    client_id: str = ""
    note: str = ""  # the outcome of a cast or event that takes no time on the node

    @property
    def is_handler(self) -> bool:
        """Whether the receiver made this record."""
        return self.activity.endswith(".in")

    @property
    def is_send_note(self) -> bool:
        """Whether this record only says that a cast or event was sent."""
        return self.activity.endswith(".sent")


class _Hop:
    """One message of a trace: the caller's record, the handler's record, or both.

    Its `seconds` divide into time in transit, in the receiver's queue, and in the handler.
    """

    def __init__(self, sent: SpanRecord | None, handled: SpanRecord | None) -> None:
        # `outer` is the record that spans the whole hop: the caller's, if it exists.
        outer = sent or handled
        assert outer is not None
        self.sent, self.handled, self.outer = sent, handled, outer
        self.node = handled.node if handled else outer.peer or outer.node
        self.caller = sent.node if sent else outer.peer
        self.sender = sent  # the record that names the sending client, if any
        # Only a handler's record has the hop's span id. Without it, the id is made up.
        self.id = handled.span_id if handled else f"{outer.call_id or hash((outer.at, outer.seconds)) % 2**64:016x}"
        self.parent_id = sent.span_id if sent else outer.parent_id
        self.at, self.seconds = outer.at - outer.queued_s, outer.seconds + outer.queued_s
        self.queued_s = min(handled.queued_s, self.seconds) if handled else 0.0
        self.running_s = min(handled.seconds, self.seconds - self.queued_s) if handled else self.seconds
        self.transit_s = max(0.0, self.seconds - self.queued_s - self.running_s)
        self.children: list[_Hop] = []
        self.depth = 0

    @property
    def runs_at(self) -> float:
        """The estimated start of the handler, assuming that both directions take half of the transit time."""
        return self.at + self.transit_s / 2 + self.queued_s

    @property
    def calls(self) -> "list[_Hop]":
        return [child for child in self.children if child.outer.activity.startswith("call")]


def assemble(records: Iterable[SpanRecord]) -> dict[str, Any]:
    """Return `at`, `duration_ms`, `spans` in waterfall order, `critical_path` and `failures` of a non-empty trace."""
    hops = _pair_records(sorted(records, key=lambda record: record.at))
    described = {hop.sender for hop in hops if hop.sender is not hop.sent}
    hops = [hop for hop in hops if hop.sent not in described or hop.sent is None]  # a receiver's hop shows that note
    ordered = _order_and_align(_link_parents(hops), hops)
    begin, end = min(hop.at for hop in hops), max(hop.at + hop.seconds for hop in hops)
    critical = _critical_path([hop for hop in ordered if not hop.depth], end)
    rows = {hop: _row(hop, begin, critical.get(hop, 0.0)) for hop in ordered}
    path = [rows[hop] for hop in sorted(critical, key=lambda hop: -critical[hop])]
    return {
        "at": begin,
        "duration_ms": _ms(end - begin),
        "spans": list(rows.values()),
        "critical_path": [
            {key: row[key] for key in ("span_id", "target", "node", "client", "critical_ms")} for row in path
        ],
        "failures": [
            {key: row[key] for key in ("span_id", "target", "node", "client")} | row["error"]
            for row in rows.values()
            if row["error"]
        ],
    }


def flatten(records: Sequence[SpanRecord]) -> list[dict[str, Any]]:
    """Return one row for each hop of any number of traces, in the order of time."""
    rows, hops = [], _pair_records(records)
    described = {hop.sender for hop in hops if hop.sender is not hop.sent}
    for hop in hops:
        row, inner = _row(hop, 0.0, 0.0), hop.handled or hop.outer
        error = row["error"] and "{type}: {message}".format_map(row["error"])
        if hop.outer.activity != "cast.sent" or hop.outer not in described:
            kept = {key: row[key] for key in _FLAT_FIELDS}
            rows.append({**kept, "at": hop.at, "trace_id": inner.trace_id, "error": error})
    return rows


def _pair_records(records: Sequence[SpanRecord]) -> list[_Hop]:
    """Pair each handler's record with its caller's record, and return the hops in the order of their starts."""
    # A record without a call id is its own key, and so stays unpaired.
    sent = {(each.node, each.call_id or each): each for each in records if not each.is_handler}
    hops = [_Hop(sent.pop((each.peer, each.call_id), None), each) for each in records if each.is_handler]
    hops += [_Hop(each, None) for each in sent.values()]
    notes = collections.defaultdict[tuple[str, str, str, str], list[SpanRecord]](list)
    for each in (it for it in sent.values() if it.is_send_note):
        notes[each.node, each.activity.partition(".")[0], each.span_id, each.target].append(each)
    for hop in (it for it in hops if not (it.sent and (it.sent.client or it.sent.is_send_note))):
        found = notes.get((hop.caller, hop.outer.activity.partition(".")[0], hop.parent_id, hop.outer.target), [])
        if len({it.client_id for it in found}) == 1:  # without a trace, several clients may fit
            hop.sender = min(found, key=lambda it: abs(it.at - hop.at))
    return sorted(hops, key=lambda hop: (hop.at, hop.outer.failure is not None))


def _link_parents(hops: Sequence[_Hop]) -> list[_Hop]:
    """Attach each hop to its parent, and return the hops that have none."""
    by_id, roots = {hop.id: hop for hop in hops}, []
    unanswered = [hop for hop in hops if hop.handled is None]
    for hop in hops:
        parent = by_id.get(hop.parent_id)
        if parent is None and hop.parent_id:
            enclosing = by_id.get(hop.sent.parent_id) if hop.sent else None
            if enclosing is not None and enclosing.node == hop.caller:
                parent = enclosing  # an OpenTelemetry span lies between the handler and its call
            elif runs := _runs_of_sender(hop, hops):  # the node does not know the spans that its client begins
                parent = max(runs, key=lambda each: each.handled.at if each.handled else 0.0)
            else:  # the parent's record is lost, but its caller has recorded the call
                lost = [each for each in unanswered if each.node == hop.caller and each.parent_id != hop.parent_id]
                # Prefer a call that began before this hop, and then the nearest in time.
                parent = min(lost, key=lambda each: (each.at > hop.at, abs(each.at - hop.at)), default=None)
        if parent is None:
            roots.append(hop)
        else:
            parent.children.append(hop)
    return roots


def _runs_of_sender(hop: _Hop, hops: Sequence[_Hop]) -> list[_Hop]:
    """Return the hops that the client which has sent `hop` had begun to handle by then."""
    if (sender := hop.sender) is None or not sender.client_id:
        return []
    handled = ((each, each.handled) for each in hops if each.handled and each is not hop)
    return [each for each, record in handled if record.client_id == sender.client_id and record.at <= sender.at]


def _order_and_align(roots: Sequence[_Hop], hops: Sequence[_Hop]) -> list[_Hop]:
    """Order the hops depth first, and shift their times to their root's clock. A cycle of parents is cut."""
    ordered, seen = [], set()
    # A hop that no root reaches hangs on a cycle, and becomes a root itself.
    for root in (*roots, *hops):
        stack = [] if root in seen else [root]
        seen.add(root)
        while stack:
            hop = stack.pop()
            ordered.append(hop)
            hop.children = [child for child in hop.children if child not in seen]
            seen.update(hop.children)
            for child in hop.children:
                if hop.handled and child.outer.node == hop.node:
                    # The child was timed on the handler's node, so it shifts by as much as the handler's start.
                    child.at += hop.runs_at - hop.handled.at
                child.at, child.depth = max(child.at, hop.runs_at), hop.depth + 1
                if hop.handled is None:
                    child.parent_id = hop.id
            stack += sorted(hop.children, key=lambda child: child.at)[::-1]
    return ordered


def _critical_path(roots: list[_Hop], end: float) -> dict[_Hop, float]:
    """Return each hop's own seconds on the critical path.

    The walk goes back from the trace's end, always into the call that ended last.
    """
    own: dict[_Hop, float] = {}
    stack: list[tuple[_Hop | None, list[_Hop], float]] = [(None, roots, end)]
    while stack:
        parent, children, cursor = stack.pop()
        for child in sorted(children, key=lambda hop: -hop.at - hop.seconds):
            ends_at = min(child.at + child.seconds, cursor)
            if ends_at - child.at < child.seconds / 2:
                continue  # it mostly ran concurrently with a later call, or after its parent had ended
            own[child], cursor = ends_at - child.at, child.at
            if parent is not None:
                own[parent] -= own[child]
            stack.append((child, child.calls, min(ends_at, child.runs_at + child.running_s)))
    return own


def _row(hop: _Hop, begin: float, critical_s: float) -> dict[str, Any]:
    """Return a hop's row of the waterfall, with times relative to `begin`."""
    # The waiting time is the union of the calls' intervals, so concurrent calls count once.
    waiting_s, cursor = 0.0, hop.runs_at
    for child in sorted(hop.calls, key=lambda child: child.at):
        ends_at = min(child.at + child.seconds, hop.runs_at + hop.running_s)
        waiting_s += max(0.0, ends_at - max(cursor, child.at))
        cursor = max(cursor, ends_at)
    failure, seen = hop.handled.failure if hop.handled else None, hop.outer.failure
    if failure and seen and failure.type == "CancelledError":  # the caller knows why, and the handler knows where
        failure = msgspec.structs.replace(failure, type=seen.type, message=seen.message)
    kind = hop.outer.activity.partition(".")[0]
    # A send note, and the failure of an event that has no receiver yet, describe the sender.
    is_senders = hop.handled is None and (hop.outer.is_send_note or hop.outer.activity == "event.out")
    runner = hop.sender if is_senders else hop.handled
    return {
        "span_id": hop.id,
        "parent_id": hop.parent_id,
        "depth": hop.depth,
        "kind": "publish" if is_senders and kind == "event" else kind,
        "target": (hop.handled or hop.outer).target,
        "node": hop.node,
        "client": runner.client if runner else "",
        "caller": (hop.sender and hop.sender.client) or hop.caller,
        "calling_client": hop.sender.client if hop.sender else "",
        "note": hop.outer.note,
        "recorded": hop.handled is not None,
        "start_ms": _ms(hop.at - begin),
        "duration_ms": _ms(hop.seconds),
        "transit_ms": _ms(hop.transit_s) if hop.sent and hop.handled else None,
        "queued_ms": _ms(hop.queued_s) if hop.handled else None,
        "waiting_ms": _ms(waiting_s),
        "working_ms": _ms(hop.running_s - waiting_s) if hop.handled else None,
        "critical_ms": _ms(critical_s),
        "error": msgspec.to_builtins(failure or seen),
    }


def _ms(seconds: float) -> float:
    return round(max(0.0, seconds) * 1000, 3)
