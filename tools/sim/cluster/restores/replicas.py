"""Reads what one node's replicas hold. No public interface shows a follower's data, so this module looks inside."""

import dataclasses
from collections.abc import Iterator, Mapping
from typing import Any, Final

import msgspec

import fdn
from fdn.services.log.records import LogMetadata, apply_changes

__all__ = ("CONSENSUS", "Replica", "replicas_of")

CONSENSUS: Final = "consensus"
_PARTS: Final = {"streaming": "stream", "partitions": "partition"}


@dataclasses.dataclass(frozen=True, slots=True)
class Replica:
    """One node's view of a log.

    Attributes:
        uid: Tells a log from another log with its name.
        content: Equal on all replicas that have caught up. None if the node knows that only other nodes store the log.
    """

    uid: str
    content: bytes | None


def replicas_of(node: fdn.Node) -> Mapping[str, Replica]:
    """Return the logs that a running node knows, by names such as `consensus`, `stream orders` and `partition 3`."""
    return dict(_replicas(node))


def _replicas(node: fdn.Node) -> Iterator[tuple[str, Replica]]:
    parts: dict[str, Any] = {noun: node._parts.get(name) for name, noun in _PARTS.items()}
    member = parts["stream"].kernel.consensus.started_member
    if member is not None and member.group is not None:
        is_witness = node.settings.consensus.witness
        yield CONSENSUS, Replica("", None if is_witness else b"".join(member.group.machine.dump()))
    for noun, part in parts.items():
        if part is None or part._driver is None:
            continue
        read = _stream if noun == "stream" else _partition
        for name, row in part.catalog.records.items():
            if row.uid:
                content = read(part._driver.disk.store, row) if name in part._driver.replicas else None
                yield f"{noun} {name}", Replica(row.uid, content)


def _stream(store: Any, row: LogMetadata) -> bytes:
    log, last = store._find(row.uid)
    events = [(it.last, it.events) for it in store._batches.walk(log, log.base.index, last) if it.events]
    state = store._state(log)
    apply_changes(state, store._changes(log, last)[0])
    return msgspec.msgpack.encode([events, sorted(state.items())])


def _partition(store: Any, row: LogMetadata) -> bytes:
    rows = {key: value for key, _, value in store._page(row.uid, "")}  # a seed writes less than one page
    apply_changes(rows, store._changes(*store._find(row.uid))[0])
    return msgspec.msgpack.encode(sorted(rows.items()))
