"""The progress that each log replica stores about all replicas, as evidence that a log was rolled back.

A data directory that was restored from a backup is consistent in itself. So only the records of other members can show
that it is old: it lacks an acknowledged entry, or has counted too few starts.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated

import msgspec

from fdn.consensus.forks import NO_ENTRY, Count, LogSummary
from fdn.consensus.raft.lineage import Tenure
from fdn.consensus.raft.log import Log
from fdn.consensus.storage.files import replace_file, verified, with_checksum

__all__ = ("LogProgress", "LogReplicaFacts", "evidence_against", "read_facts", "summary_of", "write_facts")


class LogProgress(msgspec.Struct, frozen=True, array_like=True):
    """The known progress of one log replica.

    Attributes:
        starts: The number of times that its member has started.
    """

    starts: Count = 0
    entry: tuple[Count, Count] = NO_ENTRY  # the term and index of the last committed entry that it acknowledged
    led_alone_at: Count = 0  # unused; its position stays reserved


class LogReplicaFacts(msgspec.Struct, frozen=True):
    """The content of `acknowledged.json`.

    Attributes:
        starts: The number of starts from this directory; None while unknown, as after the loss of this file.
        reached: The known progress of each log replica, by node id.
        has_forked: Whether the log is stopped for good, because its member has led alone on an old copy.
        gave_way: Set from the discarding of a forked log until the member has caught up: the index of the fork, and a
            committed tenure of the winning history.
    """

    starts: Count | None
    reached: dict[str, LogProgress]
    format: Annotated[int, msgspec.Meta(le=1)] = 1
    has_forked: bool = False
    gave_way: tuple[Count, Tenure] | None = None


def read_facts(file: Path) -> LogReplicaFacts:
    """Return the stored facts. A missing or damaged file yields none: the other replicas know the same facts."""
    try:
        return msgspec.json.decode(verified(file.read_bytes()), type=LogReplicaFacts)
    except OSError, ValueError:
        return LogReplicaFacts(None, {})


def write_facts(file: Path, facts: LogReplicaFacts) -> None:
    """Store the facts, or raise `OSError`."""
    replace_file(file, with_checksum(msgspec.json.encode(facts)))


def summary_of(
    node: str, log: Log, term: int, applied: tuple[int, int], reached: Mapping[str, LogProgress]
) -> LogSummary:
    """Summarise a log. `applied` is the last entry that its member is known to have applied."""
    acknowledged = {replica: it.entry for replica, it in reached.items()}
    committed = [entry[1] for entry in (applied, *acknowledged.values()) if log.holds(*entry)]
    return LogSummary(
        node=node,
        last_entry=(log.last_term, log.last_index),
        halves=log.configuration.halves,
        term=term,
        lineage=log.lineage(log.last_index),
        committed=max([log.snapshot.index, *committed]),
        acknowledged=acknowledged,
    )


def evidence_against(log: Log, starts: int | None, known: LogProgress) -> str:
    """Return why a directory is older than the `known` progress of its member, or "" if it is not."""
    if not log.holds(*known.entry):
        return f"it lacks entry {known.entry[1]}, which it had acknowledged"
    if starts is not None and known.starts > starts:
        return f"it dates from start {starts}, and other members have seen start {known.starts}"
    return ""
