"""The problems of the partitions. Partitions with one cause share one problem."""

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final

from fdn.services.log.problems import (
    absent_node_causes,
    describe_degradation,
    describe_outage,
    is_joining,
    is_only_own_view,
    own_view_problem,
    with_advice,
    working_replicas,
)
from fdn.services.partitions.tenant_host import HostedPartition
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.services.partitions.part import PartitionsPart

__all__ = ("replica_problems", "tenant_problems")

_HOLD_S: Final = 10.0  # longer than a restart or a failover
_LOOK: Final = "fdn partition ls"


def replica_problems(part: "PartitionsPart") -> Iterator[Problem]:
    """Yield at most one problem for the partitions that have stopped, and one for those that lack a replica."""
    if is_joining(part):
        return
    counts = {
        metadata: (len(working_replicas(part, metadata)), max(len(metadata.copies), metadata.policy.copies))
        for metadata in part.all_metadata()
    }
    records = [metadata for metadata, (working, wanted) in counts.items() if working < wanted]
    if any(is_only_own_view(part, metadata) for metadata in records):
        yield own_view_problem(part)
        records = [metadata for metadata in records if not is_only_own_view(part, metadata)]
    stopped = [metadata for metadata in records if describe_outage(part, metadata)]
    for group in filter(None, (stopped, [metadata for metadata in records if metadata not in stopped])):
        replicas = sorted({replica for metadata in group for replica in metadata.copies})
        causes = absent_node_causes(part, replicas)
        for kind in ("damaged", "hanging", "full"):
            causes += [f"store_{kind}:partitions@{part.name_of(it)}" for it in replicas]
        total = len(part.all_metadata())
        share = f"{len(group)} of the {total} partitions for tasks and actors {'have' if group[1:] else 'has'}"
        if group is stopped:
            sentence = f"{share} no working majority of copies"
            reason = with_advice(part, group[0], describe_outage(part, group[0]), "fdn partition recover")
        else:
            working, wanted = fewest = min(counts[metadata] for metadata in group)
            bound = "" if all(counts[metadata] == fewest for metadata in group) else "as few as "
            sentence = f"{share} {bound}{working} of {wanted} copies in working order"
            reason = with_advice(part, group[0], describe_degradation(part, group[0]))
        yield Problem(
            kind="partition_majority" if group is stopped else "partition_copies",
            subject="partitions",
            level="critical" if group is stopped else "warning",
            sentence=sentence,
            reason=f"partition {group[0].name}: {reason}",
            look=_LOOK,
            numbers={"partitions": len(group)},
            causes=tuple(causes),
            hold_s=_HOLD_S,
        )


def tenant_problems(leaderships: Iterable[HostedPartition]) -> Iterator[Problem]:
    """Yield one problem for each partition that this node leads whose tenant or outbox is stuck."""
    for hosted in leaderships:
        reasons = [f"its {name} do not start: {why}" for name, why in hosted.failures.items()]
        for (target, name), error in hosted.outbox.failures.items():
            reasons.append(f"its requests to the {name} of partition {target} fail: {error}")
        if reasons:
            yield Problem(
                kind="partition_stuck",
                subject=str(hosted.leader.number),
                level="warning",
                sentence=f"Work in partition {hosted.leader.number} is stuck",
                reason=reasons[0],
                look=_LOOK,
                hold_s=_HOLD_S,
            )
