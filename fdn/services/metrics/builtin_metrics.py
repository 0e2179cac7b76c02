"""The built-in metrics of a node's components, read from their counters on request.

The consensus leader reports the longest queues and the oldest locks, and a partition's leader the stored tasks.
The age of an item or a hold never exceeds the time since the leader's start, because the log holds no times.
"""

import collections
import heapq
import re
import types
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final, cast

from fdn.messages.subject_shapes import without_ids
from fdn.metrics.error_share import HANDLER_FAULTS
from fdn.metrics.interpreter_pauses import GC, GIL
from fdn.metrics.readings import Labels, MetricValues, Readings, Value, fold_value
from fdn.parts import PARTS, resolve

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel
    from fdn.consensus.claims.wait_queue import ClaimQueue
    from fdn.coordination.locks.claim_ages import ClaimAges
    from fdn.messages.client_meters import NameFigures

__all__ = (
    "LAZY_METRICS",
    "ChannelTotals",
    "client_readings",
    "control_readings",
    "data_readings",
    "recorded_readings",
    "relabel_totals",
)

# Metrics that have no series until a message, an error, a hold, a queue or a lock exists.
LAZY_METRICS: Final = (
    "fdn_messages_total",
    "fdn_message_errors_total",
    HANDLER_FAULTS,
    "fdn_message_duration_seconds",
    "fdn_message_failures_total",
    "fdn_message_retries_total",
    "fdn_gil_hold_seconds",
    "fdn_queue_items",
    "fdn_queue_running_items",
    "fdn_queue_consumers",
    "fdn_queue_oldest_age_seconds",
    "fdn_lock_held_seconds",
    "fdn_lock_waiters",
    "fdn_lock_wait_seconds",
    "fdn_breaker_open",
    "fdn_ejected_instances",
    "fdn_client_messages_total",
    "fdn_client_call_errors_total",
    "fdn_client_call_duration_seconds",
    "fdn_client_backlog_messages",
    "fdn_client_dropped_total",
)
_CLAIM_SERIES_MAX: Final = 100  # most queues, and most locks, that get series of their own

# Each table maps a metric's name without `fdn_` to an attribute and a description. `_total` marks a counter.
_Table = Mapping[str, tuple[str, str]]
_SWIM: Final[_Table] = {
    "swim_probes_total": ("probes", "Probes sent by the failure detector."),
    "swim_probes_failed_total": ("probes_failed", "Probes without an acknowledgement."),
    "swim_indirect_probes_total": ("indirect_probes", "Probes repeated through other members."),
    "swim_suspicions_total": ("suspicions", "Times that a member became suspect."),
    "swim_deaths_total": ("deaths", "Times that a member was declared dead."),
    "swim_refutations_total": ("refutations", "Suspicions of this node that it refuted."),
    "swim_pauses_total": ("pauses", "Times that this node did not run."),
    "swim_health_score": ("health_score", "Local health multiplier; 0 is healthy."),
}
_RAFT: Final[_Table] = {
    "raft_term": ("term", "Current term."),
    "raft_last_index": ("last_index", "Last entry in the log."),
    "raft_commit_index": ("commit_index", "Last committed entry."),
    "raft_applied_index": ("applied_index", "Last applied entry."),
    "raft_snapshot_index": ("snapshot_index", "Last entry in the snapshot."),
    "raft_elections_total": ("elections", "Elections that this node began."),
}
_WORK: Final[_Table] = {
    "calls_in_flight": ("calls.in_flight", "Outgoing calls that await an answer."),
    "calls_retried_total": ("calls.retried", "Retries of outgoing calls."),
    "calls_running": ("dispatch.running", "Incoming calls that are not answered yet."),
    "mailbox_messages": ("dispatch.queued", "Calls and casts that wait in mailboxes."),
    "dropped_messages_total": ("dispatch.dropped", "Accepted casts and events that were dropped; see the log."),
    "superseded_messages_total": ("dispatch.superseded", "Waiting casts and events that `latest=` has replaced."),
    "events_pending": ("events.pending", "Events that wait in subscriptions."),
    "events_dropped_total": ("events.dropped", "Events dropped by full subscriptions."),
    "events_expired_total": ("events.expired", "Events whose deadline had passed."),
    "events_broadcast_total": ("events.broadcast", "Messages that sending each event to every member would take."),
    "events_saved_total": ("events.saved", "Event messages not sent, because the member had no subscription."),
    "events_saved_ratio": ("events.saved_ratio", "Share of event messages saved since the node's start."),
    "delivery_unacked_messages": ("delivery.sender.unacked", "Messages that await an acknowledgement."),
    "delivery_retransmitted_total": ("delivery.sender.retransmitted", "Messages sent again."),
    "delivery_given_up_total": ("delivery.sender.given_up", "Acknowledged deliveries that were given up."),
    "timer_runs_total": ("timers.runs", "Timer runs begun."),
    "timer_failures_total": ("timers.failed", "Timer runs that raised."),
    "blobs_held_bytes": ("blobs.holdings.held_bytes", "Size of the blobs that this node holds."),
}
_QUEUES: Final = {
    "queue_items": "Items of a job queue that wait for a consumer.",
    "queue_running_items": "Items of a job queue that consumers hold.",
    "queue_consumers": "Consumers that wait for an item of a job queue.",
    "queue_oldest_age_seconds": "Age of the oldest item of a job queue that waits for a consumer.",
}
_LOCKS: Final = {
    "lock_held_seconds": "Time since the oldest holder of a lock, semaphore, election or barrier was admitted.",
    "lock_waiters": "Waiters of a lock, semaphore, election or barrier.",
    "lock_wait_seconds": "Time for which the oldest waiter has waited.",
}
_LISTENERS: Final[_Table] = {
    "channel_received_messages_total": ("messages_received", "Messages received by the channel's listener."),
    "channel_received_bytes_total": ("bytes_received", "Bytes received by the channel's listener."),
    "channel_malformed_total": ("malformed", "Frames that could not be decoded."),
}
_LINKS: Final[_Table] = {
    "channel_sent_messages_total": ("messages_sent", "Messages sent on links to members."),
    "channel_sent_bytes_total": ("bytes_sent", "Bytes sent on links to members."),
    "channel_dropped_total": ("dropped", "Messages that links dropped."),
    "channel_queued_messages": ("queued_messages", "Messages that wait to be sent."),
    "channel_queued_bytes": ("queued_bytes", "Bytes that wait to be sent."),
    "credit_stalls_total": ("credit_stalls", "Flushes that found no credit."),
    "credit_available_messages": ("credit_messages", "Unused credit of the links that need credit."),
}


class ChannelTotals:
    """Sums the counters of listeners and links by channel. A total does not drop when a link closes."""

    def __init__(self) -> None:
        # each counter's previous value, by metric and by listener or link
        self._last: dict[tuple[str, str], int] = {}
        # by metric and channel
        self._totals: collections.Counter[tuple[str, str]] = collections.Counter()

    def read(self, listeners: Mapping[str, Any], links: Mapping[str, Any]) -> Readings:
        """Return the metrics, given the listeners' counters by channel and the links' by "node channel [lane]"."""
        last, self._last = self._last, {}
        readings: Readings = {}
        for table, sources in ((_LISTENERS, listeners), (_LINKS, links)):
            for name, (attribute, text) in table.items():
                sums = self._totals if name.endswith("_total") else collections.Counter()
                for key, stats in sources.items():
                    value, before = max(0, getattr(stats, attribute)), last.get((name, key), 0)
                    # The channel is a listener's whole key, or the second word of a link's key. A lower value is a
                    # reset.
                    sums[name, key.split()[:2][-1]] += value - before if value >= before else value
                    if sums is self._totals:
                        self._last[name, key] = value
                readings |= _metric(name, text, {(("channel", each),): sums[name, each] for each in listeners})
        return readings


def control_readings(kernel: "Kernel") -> Readings:
    """Return the metrics of membership and consensus. Runs on the control plane's loop."""
    swim, lag_s = kernel.control.load.swim, kernel.control.own.lag_s
    assert swim is not None
    counts = collections.Counter(member.status for member in kernel.control.last_view.members.values())
    members: dict[Labels, Value] = {(("status", each),): counts[each] for each in ("alive", "suspect", "dead", "left")}
    readings = _from_table(_SWIM, swim.stats()) | _metric("swim_members", "Members in this node's view.", members)
    readings |= _metric("loop_current_lag_seconds", "Delay of the latest beat of the loop.", {(): lag_s})
    member = kernel.consensus.started_member
    if member is not None and member.group is not None:
        status = member.group.status()
        readings |= _from_table(_RAFT, status)
        readings |= _metric("raft_has_leader", "1 if this node knows a leader.", {(): int(status.leader is not None)})
        readings |= _metric("raft_is_leader", "1 if this node leads.", {(): int(status.leader == member.me)})
        is_leader, now = status.leader == member.me, kernel.host.loop.time()
        readings |= _claim_readings(member.group.machine.wait_queues if is_leader else (), member.group.ages, now)
    return readings


def data_readings(work: Mapping[str, Any], services: Mapping[str, Any]) -> Readings:
    """Return the data plane's metrics, from its components' counters and `node.registry.services()`."""
    stats = types.SimpleNamespace(**work, timers=work["parts"].get("timers"))
    counts = collections.Counter(each.health.value for instances in services.values() for each in instances)
    instances: dict[Labels, Value] = {(("health", each),): counts[each] for each in ("passing", *counts)}
    return (
        _from_table(_WORK, stats)
        | _safeguard_readings({} if stats.services is None else stats.services.services)
        | _part_readings(stats.parts)
        | _metric("registry_services", "Services in this node's registry.", {(): len(services)})
        | _metric("registry_instances", "Instances in this node's registry.", instances)
    )


def recorded_readings(kernel: "Kernel") -> Readings:
    """Return the metrics of messages and of the interpreter. Safe on any thread."""
    counts = MetricValues("counter", {}, "Calls, casts, events and stream items, failed ones included.")
    errors = MetricValues("counter", {}, "Calls, casts and events that failed.")
    faults = MetricValues("counter", {}, "Errors that a handler has caused, although their class blames the caller.")
    durations = MetricValues("histogram", {}, "Time that the sender waited (out), or that the handler took (in).")
    failures = MetricValues("counter", {}, "Calls, casts and events that failed, counted from 0 for Prometheus.")
    retries = MetricValues("counter", {}, "Further tries of outgoing calls.")
    if kernel.recorder.is_on:  # Prometheus' `increase` needs a sample before the first failure
        # Only the subjects without a wildcard or a digit.
        subjects = [it for it in kernel.recorder.tables["event.in"].declared.copy() if not re.search(r"[*>\d]", it)]
        methods = kernel.dispatcher.targets()
        for kind, targets in (("call", methods), ("cast", methods), ("event", subjects)):
            failures.series |= {(("kind", kind), ("direction", "in"), ("target", it)): 0 for it in targets}
    for meter in kernel.recorder.meters():
        kind, direction = meter.activity.split(".")
        labels = (("kind", kind), ("direction", direction), ("target", meter.target))
        failed = meter.errors.copy()
        errors.series |= {(*labels, ("error", error)): count for error, count in failed.items()}
        faults.series |= {(*labels, ("error", error)): count for error, count in meter.handler_faults.copy().items()}
        if meter.activity == "call.out":
            retries.series[labels] = meter.retries
        samples = meter.read()
        counts.series[labels] = samples.count
        if kind != "item":
            durations.series[labels], failures.series[labels] = samples, sum(failed.values())
    # `GC` and `GIL` are the process's recorders of collector pauses, and of long holds of the interpreter lock.
    GC.drain()
    holds: dict[Labels, Value] = {(("line", line),): each.read() for line, each in GIL.holds.copy().items()}
    n_holds = sum(getattr(each, "count", 0) for each in holds.values())
    return {
        "fdn_messages_total": counts,
        "fdn_message_errors_total": errors,
        HANDLER_FAULTS: faults,
        "fdn_message_failures_total": failures,
        "fdn_message_retries_total": retries,
        "fdn_message_duration_seconds": durations,
        "fdn_gil_holds_total": MetricValues("counter", {(): n_holds}, "Long holds of the interpreter lock."),
        "fdn_loop_lag_seconds": MetricValues("histogram", {(): kernel.loop_lag.read()}, "Delay of the loop's beats."),
        "fdn_gc_pause_seconds": MetricValues("histogram", {(): GC.pauses.read()}, "Pauses for garbage collection."),
        "fdn_gil_hold_seconds": MetricValues("histogram", holds, "Long holds of the interpreter lock."),
    }


def client_readings(names: Mapping[str, "NameFigures"], backlogs: Mapping[str, int]) -> Readings:
    """Return the metrics of a node's clients, by their names. Safe on any thread."""
    counts = MetricValues("counter", {}, "Calls, casts and events that clients have sent (out) or received (in).")
    errors = MetricValues("counter", {}, "Failed calls that clients have made (out) or served (in).")
    durations = MetricValues("histogram", {}, "Time that a client's call took (out), or that its handler took (in).")
    backlog = MetricValues("gauge", {}, "Messages that wait for the handlers of clients.")
    dropped = MetricValues("counter", {}, "Casts and events that were dropped because a client read too slowly.")
    for name, figures in names.items():

        def labels(activity: str, target: str, name: str = name) -> Labels:
            kind, direction = activity.split(".")
            return ("client", name), ("kind", kind), ("direction", direction), ("target", target)

        backlog.series[("client", name),] = backlogs.get(name, 0)
        dropped.series[("client", name),] = figures.dropped
        counts.series |= {labels(activity, ""): count for activity, count in figures.counts.items() if count}
        for key, histogram in figures.durations.copy().items():
            durations.series[labels(*key)] = samples = histogram.read()
            counts.series[labels(*key)] = samples.count
            errors.series[labels(*key)] = figures.errors[key]
    return {
        "fdn_client_messages_total": counts,
        "fdn_client_call_errors_total": errors,
        "fdn_client_call_duration_seconds": durations,
        "fdn_client_backlog_messages": backlog,
        "fdn_client_dropped_total": dropped,
    }


def relabel_totals(earlier: Readings, now: Readings, kernel: "Kernel") -> Readings:
    """Return earlier totals relabelled with the current targets, so that they can be subtracted from `now`.

    Subjects that turned out to contain ids have been merged under one target since.
    """
    result = dict(earlier)
    for name in (it for it in now.keys() & earlier.keys() if it.startswith("fdn_message")):
        series: dict[Labels, Value] = {}
        for stored, value in earlier[name].series.items():
            labels = dict(stored)
            if stored not in now[name].series:
                table = kernel.recorder.tables[cast(Any, f"{labels['kind']}.{labels['direction']}")]
                labels["target"] = table.fold(labels["target"])
            key = tuple(labels.items())
            series[key] = fold_value(fold_value(None, series[key]), value) if key in series else value
        result[name] = MetricValues(earlier[name].kind, series)
    return result


def _claim_readings(claim_queues: Iterable["ClaimQueue"], ages: "ClaimAges", now: float) -> Readings:
    """Return the metrics of the longest queues and oldest locks. Names that differ only in ids share a series."""
    queues: dict[Labels, list[float]] = {}
    locks: dict[Labels, list[float]] = {}
    for claim_queue in claim_queues:
        name, held_s, waiters = (
            without_ids(claim_queue.name, "./: "),
            ages.held_s(claim_queue, now),
            len(claim_queue.waiting),
        )
        if claim_queue.kind == "queue":
            # A row's columns are in the order of `_QUEUES`, or of `_LOCKS` below.
            row = queues.setdefault((("queue", name),), [0, 0, 0, 0])
            oldest_s = max(row[3], round(ages.oldest_item_s(claim_queue, now), 1))
            row[:] = row[0] + len(claim_queue.items), row[1] + len(claim_queue.holders), row[2] + waiters, oldest_s
        else:
            row = locks.setdefault((("kind", claim_queue.kind.value), ("lock", name)), [0, 0, 0])
            row[:] = (
                max(row[0], round(held_s, 1)),
                row[1] + waiters,
                max(row[2], round(ages.waited_s(claim_queue, now), 1)),
            )
    readings: Readings = {}
    for texts, rows in ((_QUEUES, queues), (_LOCKS, locks)):
        # Rows compare by their first column first: a queue's items, or a lock's time held.
        kept = heapq.nlargest(_CLAIM_SERIES_MAX, rows, key=rows.__getitem__)
        for column, (name, text) in enumerate(texts.items()):
            readings |= _metric(name, text, {labels: rows[labels][column] for labels in kept})
    return readings


def _safeguard_readings(services: Mapping[str, Any]) -> Readings:
    """Return the metrics of circuit breakers and ejected instances."""
    breakers: dict[Labels, Value] = {}
    ejected: dict[Labels, Value] = {}
    for name, service in services.items():
        breakers[("service", name),] = int(any(it.breaker != "closed" for it in service.policies.values()))
        # The trailing comma makes each key a tuple of one label.
        ejected[("service", name),] = sum(it.state != "in" for it in service.instances.values())
    readings = _metric("breaker_open", "1 if this node's circuit breaker for a service is not closed.", breakers)
    return readings | _metric("ejected_instances", "Instances that this node's load balancing leaves out.", ejected)


def _part_readings(stats: Mapping[str, Any]) -> Readings:
    readings: Readings = {}
    for part in PARTS:
        if part.readings and stats.get(part.name) is not None:
            readings |= resolve(part.readings)(stats[part.name])
    return readings


def _from_table(table: _Table, stats: Any) -> Readings:
    readings: Readings = {}
    for name, (attribute, text) in table.items():
        value = stats
        for step in attribute.split("."):
            value = None if value is None else getattr(value, step)  # a component that was never used is None
        readings |= _metric(name, text, {(): 0 if value is None else value})
    return readings


def _metric(name: str, text: str, series: dict[Labels, Value]) -> Readings:
    return {f"fdn_{name}": MetricValues("counter" if name.endswith("_total") else "gauge", series, text)}
