"""The problems of the partitions. Partitions with one cause share one problem."""

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final

from fdn.problems import Problem
from fdn.services.log.problems import absent_nodes, is_joining, outage, shortfall, working_copies
from fdn.services.partitions.hosting import HostedPartition

if TYPE_CHECKING:
    from fdn.services.partitions.part import PartitionsPart

__all__ = ("copy_problems", "tenant_problems")

_HOLD_S: Final = 10.0  # longer than a restart or a failover
_LOOK: Final = "fdn partition ls"


def copy_problems(part: "PartitionsPart") -> Iterator[Problem]:
    """Yield at most one problem for the partitions that have stopped, and one for those that lack a replica."""
    if is_joining(part):
        return
    counts = {row: (len(working_copies(part, row)), max(len(row.copies), row.policy.copies)) for row in part.rows()}
    rows = [row for row, (working, wanted) in counts.items() if working < wanted]
    stopped = [row for row in rows if outage(part, row)]
    for some in filter(None, (stopped, [row for row in rows if row not in stopped])):
        copies = sorted({copy for row in some for copy in row.copies})
        causes = absent_nodes(part, copies)
        for kind in ("damaged", "hanging", "full"):
            causes += [f"store_{kind}:partitions@{part.name_of(it)}" for it in copies]
        share = f"{len(some)} of the {len(part.rows())} partitions for tasks and actors {'have' if some[1:] else 'has'}"
        if some is stopped:
            sentence = f"{share} no working majority of copies"
            reason = f"{outage(part, some[0])}; if copies are gone for good, run `fdn partition recover`"
        else:
            working, wanted = fewest = min(counts[row] for row in some)
            bound = "" if all(counts[row] == fewest for row in some) else "as few as "
            sentence = f"{share} {bound}{working} of {wanted} copies in working order"
            reason = shortfall(part, some[0])
        yield Problem(
            kind="partition_majority" if some is stopped else "partition_copies",
            subject="partitions",
            level="critical" if some is stopped else "warning",
            sentence=sentence,
            reason=f"partition {some[0].name}: {reason}",
            look=_LOOK,
            numbers={"partitions": len(some)},
            causes=tuple(causes),
            hold_s=_HOLD_S,
        )


def tenant_problems(leaderships: Iterable[HostedPartition]) -> Iterator[Problem]:
    """Yield one problem for each partition that this node leads whose tenant or outbox is stuck."""
    for hosted in leaderships:
        reasons = [f"its {name} do not start: {why}" for name, why in hosted.failures.items()]
        for (target, name), error in hosted.courier.failures.items():
            reasons.append(f"its requests to the {name} of partition {target} fail: {error}")
        if reasons:
            yield Problem(
                kind="partition_stuck",
                subject=str(hosted.led.number),
                level="warning",
                sentence=f"Work in partition {hosted.led.number} is stuck",
                reason=reasons[0],
                look=_LOOK,
                hold_s=_HOLD_S,
            )
