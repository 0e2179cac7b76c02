"""Describes the state of stores and replicas, for `fdn stream ls`, for errors, and for the list of problems."""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

from fdn.consensus.storage.rollback_mark import Trust
from fdn.services.log.disk import StoreFault, StreamDisk
from fdn.services.log.placement import is_majority
from fdn.services.log.records import LogMetadata, node_of
from fdn.services.log.replica_driver import ReplicaDriver
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.services.log.part import LogsPart

__all__ = (
    "absent_node_causes",
    "describe_degradation",
    "describe_outage",
    "is_joining",
    "is_only_own_view",
    "own_view_problem",
    "slow_store_problems",
    "store_fault",
    "store_problems",
    "stream_problems",
    "with_advice",
    "working_replicas",
)

_STREAMS_MAX: Final = 100  # with a problem of each level, in one node's report
_HOLD_S: Final = 10.0  # longer than a restart or a failover
_TEXTS: Final[dict[int, str]] = {
    StoreFault.FULL: "the disk of {} is full or failing",
    StoreFault.DAMAGED: "the store of {} is damaged",
    StoreFault.HANGING: "the disk of {} hangs",
    StoreFault.ROLLED_BACK: "the store of {} has gone back in time",
    StoreFault.INCIDENT: "{} reports diverged or lost events (see `fdn doctor`)",
}


def store_fault(disk: StreamDisk | None, driver: ReplicaDriver[Any] | None) -> StoreFault:
    """Return the worst condition of this node's store."""
    if disk is None or driver is None:
        # A disk without a driver is a store that could not be opened. `FULL` also stands for a failing disk.
        return StoreFault.NONE if disk is None else disk.fault or StoreFault.FULL
    if driver.trust is Trust.ROLLED_BACK:
        return disk.fault or StoreFault.ROLLED_BACK
    # `INCIDENT` if there are incident files, and otherwise `NONE` (0).
    return disk.fault or StoreFault(StoreFault.INCIDENT * bool(disk.incidents))


def describe_degradation(part: "LogsPart[Any]", metadata: LogMetadata) -> str:
    """Describe what is wrong with a log's replicas; an empty string if nothing is."""
    texts = []
    for replica in metadata.copies:
        name, fault = part.name_of(replica), part.faults.get(node_of(replica), StoreFault.NONE)
        if fault in _TEXTS and (replica in part.health.up or fault == StoreFault.DAMAGED):
            texts.append(_TEXTS[fault].format(name))
        elif _is_superseded(part, replica):
            texts.append(f"{name} has a new store, which does not replace its old copy yet")
        elif replica not in part.health.up:
            texts.append(f"the copy on {name} is unavailable")
        elif node_of(replica) in part.watchdog.silent:
            texts.append(f"{name} does not answer on its events port")
    if len(metadata.copies) < metadata.policy.copies:
        texts.append(f"only {len(metadata.copies)} of {metadata.policy.copies} copies exist")
    return ", ".join(texts)


def working_replicas(part: "LogsPart[Any]", metadata: LogMetadata) -> list[str]:
    """Return the replicas that can store the leader's batches. An incident file does not exclude a replica."""
    running = (it for it in metadata.copies if it in part.health.up and it not in part.health.full)
    return [it for it in running if node_of(it) not in part.watchdog.silent]


def describe_outage(part: "LogsPart[Any]", metadata: LogMetadata) -> str:
    """Describe why a log's replicas can commit nothing; an empty string if they can."""
    health = part.health
    if not is_majority(working_replicas(part, metadata), metadata.copies):
        needed = f"a majority of its {len(metadata.copies)} copies" if len(metadata.copies) > 1 else "its only copy"
        return f"it needs {needed}, and {describe_degradation(part, metadata)}"
    absent = ", ".join(part.name_of(it) for it in metadata.copies if it not in health.up)
    has_rolled_back = any(part.faults.get(node_of(it)) == StoreFault.ROLLED_BACK for it in metadata.copies)
    if absent and not metadata.leader and (has_rolled_back or part.is_seal_blocked(metadata.name)):
        degradation = describe_degradation(part, metadata)
        return f"it waits for {absent}, because a running copy may have gone back in time: {degradation}"
    return ""


def is_only_own_view(part: "LogsPart[Any]", metadata: LogMetadata) -> bool:
    """Return whether a log's replicas may work together, although this node gets no reply from some of them."""
    me, health = part.kernel.identity.node, part.health
    others = [it for it in metadata.copies if it in health.up and it not in health.full and node_of(it) != me]
    if part.watchdog.silent.isdisjoint(map(node_of, others)) or not is_majority(others, metadata.copies):
        return False
    return me not in map(node_of, metadata.copies) or not is_majority(working_replicas(part, metadata), metadata.copies)


def own_view_problem(part: "LogsPart[Any]") -> Problem:
    """Return the problem that stands for all logs for which `is_only_own_view` is true."""
    me = part.kernel.identity.name
    silent = ", ".join(sorted(map(part.name_of, part.watchdog.silent)))
    return Problem(
        kind="port_unreachable",
        subject=f"{part.NOUN}s@{me}",
        sentence=f"{me} gets no reply about {part.NOUN}s from {silent}",
        reason=f"that is only the view of {me}; check that the events ports are open in both directions",
        look=f"fdn rtt --from {me}",
        causes=(f"port_unreachable:{me}", *(f"node_unwell:{part.name_of(it)}" for it in sorted(part.watchdog.silent))),
        node=me,
        hold_s=_HOLD_S,
    )


def with_advice(part: "LogsPart[Any]", metadata: LogMetadata, reason: str, recovery: str = "") -> str:
    """Add the command `recovery` to a problem's reason, unless the reason rests on this node's own pings."""
    if not part.watchdog.silent.isdisjoint(map(node_of, metadata.copies)):
        return f"{reason}; that is only the view of {part.kernel.identity.name}, whose own port may be closed"
    return f"{reason}; if copies are gone for good, run `{recovery}`" if recovery else reason


def is_joining(part: "LogsPart[Any]") -> bool:
    """Return whether this node has only just started, and so cannot know which replicas run."""
    return len(part.health.up) <= 1 and part.kernel.loop.time() - part.kernel.started_at < _HOLD_S


def absent_node_causes(part: "LogsPart[Any]", replicas: Sequence[str]) -> list[str]:
    """Return the ids of the problems that would explain the replicas that are down or silent."""
    down = [part.name_of(it) for it in replicas if it not in part.health.up and not _is_superseded(part, it)]
    silent = [part.name_of(it) for it in replicas if it in part.health.up and node_of(it) in part.watchdog.silent]
    lost = [f"{kind}:{name}" for kind in ("node_gone", "crash_loop") for name in down + silent]
    return [*lost, *(f"{kind}:{name}" for kind in ("node_unwell", "port_unreachable") for name in silent)]


def _is_superseded(part: "LogsPart[Any]", replica: str) -> bool:
    """Return whether the node of a replica runs with another store, as after a repair."""
    return replica not in part.health.up and part.name_of(replica) in map(part.name_of, part.health.up)


def store_problems(node: str, disk: StreamDisk, driver: ReplicaDriver[Any] | None, failure: str) -> Iterator[Problem]:
    """Yield the problems of the store of the node named `node`. `failure` says why the store is not open."""
    # The words for one log and for its content, such as `stream` and `events`.
    noun, work = disk.store.NOUN, disk.store.WORK

    def problem(kind: str, sentence: str, reason: str, subject: str = f"{noun}s") -> Problem:
        subject, look = f"{subject}@{node}", f"fdn {noun} ls"
        return Problem(
            kind=kind, subject=subject, level="critical", sentence=sentence, reason=reason, look=look, node=node
        )

    if disk.fault is StoreFault.DAMAGED:
        yield problem("store_damaged", f"The {noun} store of {node} is damaged", f"{disk.problem}; {disk.repair_hint}")
    elif disk.fault is StoreFault.HANGING:
        yield problem("store_hanging", f"The disk of {node} hangs", f"{disk.problem}; check the disk")
    elif disk.problem or failure:
        yield problem("store_full", f"The {noun} store of {node} takes no {work}", disk.problem or failure)
    if driver is not None and driver.trust is Trust.ROLLED_BACK:
        reason = "its copies count again when they have caught up; start the nodes with the other copies"
        yield problem("store_rolled_back", f"The {noun} store of {node} has gone back in time", reason)
    for path, incident in disk.incidents.items():
        what = "had diverged" if incident.kind == "diverged" else "may have lost " + work
        sentence, reason = f"{noun.title()} {incident.stream} {what}", f"{incident.text}; read {path}, then remove it"
        yield problem(f"{noun}_{incident.kind}", sentence, reason, incident.stream)


def slow_store_problems(part: "LogsPart[Any]", disk: StreamDisk) -> Iterator[Problem]:
    """Yield the problem of a store that is far slower than the other replicas' stores."""
    node, noun, write_s = part.kernel.identity.name, part.NOUN, disk.latency.slow_s
    if part.is_slow and write_s:
        yield Problem(
            kind="store_slow",
            subject=f"{noun}s@{node}",
            sentence=f"A write to the disk of {node} takes {write_s:.1f} s, far longer than on the other nodes",
            reason=f"other nodes lead its {noun}s meanwhile; check the disk of {disk.store.path}",
            look=f"fdn {noun} ls",
            numbers={"write_s": round(write_s, 2)},
            node=node,
        )


def stream_problems(part: "LogsPart[Any]") -> Iterator[Problem]:
    """Yield the problems of the streams that this node holds, cannot reach, or knows without a running copy."""
    me, health, reports_left = (
        part.kernel.identity.node,
        part.health,
        {"critical": _STREAMS_MAX, "warning": _STREAMS_MAX},
    )
    if part.watchdog.silent and any(is_only_own_view(part, it) for it in part.catalog.records.values()):
        yield own_view_problem(part)
    for metadata in () if is_joining(part) else part.catalog.records.values():
        if (
            health.fit.issuperset(metadata.copies)
            and len(metadata.copies) >= metadata.policy.copies
            and not part.watchdog.silent
        ):
            continue
        nodes = [node_of(it) for it in metadata.copies]
        # This node reports a stream if it has a replica, if no replica runs, or if a replica does not reply to it.
        is_mine = me in nodes or health.up.isdisjoint(metadata.copies) or not part.watchdog.silent.isdisjoint(nodes)
        if not metadata.uid or not is_mine or not (reason := describe_degradation(part, metadata)):
            continue
        outage = describe_outage(part, metadata)
        working = len(working_replicas(part, metadata))
        wanted = max(len(metadata.copies), metadata.policy.copies)
        if working == wanted or is_only_own_view(part, metadata):  # another problem reports the condition
            continue
        reports_left[level := "critical" if outage else "warning"] -= 1
        if reports_left[level] < 0:
            continue
        names = [part.name_of(it) for it in metadata.copies]
        causes = absent_node_causes(part, metadata.copies)
        causes += [f"resource_full:descriptors@{name}" for name in names]
        causes += [f"store_{kind}:streams@{name}" for name in names for kind in ("damaged", "hanging", "full")]
        yield Problem(
            kind="stream_majority" if outage else "stream_copies",
            subject=metadata.name,
            level="critical" if outage else "warning",
            sentence=f"Stream {metadata.name} has no working majority of its copies"
            if outage
            else f"Stream {metadata.name} has {working} of {wanted} copies in working order",
            reason=with_advice(part, metadata, outage or reason, outage and f"fdn stream recover {metadata.name}"),
            look=f"fdn stream info {metadata.name}",
            numbers={"working_copies": working, "wanted_copies": wanted},
            causes=tuple(causes),
            hold_s=_HOLD_S,
        )
