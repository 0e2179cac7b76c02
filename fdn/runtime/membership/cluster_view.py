"""Builds the view of the cluster from the state of the cores."""

import types
import zlib
from collections.abc import Callable, Iterable, Mapping

import msgspec

from fdn.runtime.membership.disks import is_nonvoting_visitor
from fdn.runtime.membership.view import EMPTY_VIEW, Member, NodeRecord, NodeState, View
from fdn.topologies import swim
from fdn.topologies.identity import NodeId
from fdn.topologies.records import Record, RecordsSettings

__all__ = ("DecodedRecords", "make_view")

_LIVE = (swim.Status.ALIVE, swim.Status.SUSPECT)
_BIN_MARKS = (b"\xc4", b"\xc5", b"\xc6")  # the first byte of a MessagePack bin: compressed offers
_record_decoder = msgspec.msgpack.Decoder(NodeRecord)
# The record and encoded offers of a member whose record has not arrived, or cannot be decoded.
_EMPTY_RECORD = NodeRecord(), bytes(NodeRecord().offers)


class DecodedRecords:
    """A cache of each member's decoded record. Each change makes a view, but most records stay unchanged."""

    def __init__(self, record: Callable[[NodeId], Record | None]) -> None:
        self._record = record
        # By node: (the encoded record, (the decoded record, its encoded offers)).
        self._held: dict[NodeId, tuple[bytes, tuple[NodeRecord, bytes]]] = {}

    def get(self, node: NodeId) -> tuple[NodeRecord, bytes] | None:
        """Return the record and its encoded offers, or None if no record has arrived."""
        if (record := self._record(node)) is None:
            return None
        held = self._held.get(node)
        if held is None or held[0] != record.payload:
            held = self._held[node] = record.payload, _decoded(record.payload)
        return held[1]

    def adapts(self, node: NodeId) -> bool | None:
        """Return whether the member lets the cluster choose its topology, or None without a record."""
        return None if (decoded := self.get(node)) is None else decoded[0].adapts

    def forget(self, node: NodeId) -> None:
        """Drop the record of a member that membership has forgotten."""
        self._held.pop(node, None)


def make_view(
    me: swim.MemberClaim,
    others: Iterable[swim.MemberClaim],
    *,
    records: DecodedRecords,
    rtt_s: Callable[[NodeId], float | None],
    is_linked: Callable[[str], bool],
    neighbours: frozenset[NodeId] | None,
    broadcast_peers: frozenset[NodeId],
    routes: Mapping[NodeId, tuple[NodeId, ...]],
    former: View = EMPTY_VIEW,
    direct_max: int = EMPTY_VIEW.direct_max,
    changed: Iterable[swim.MemberClaim] | None = None,
) -> View:
    """Build an immutable view from SWIM's claims, the members' records, and the state of the links.

    Args:
        me: This node's claim about itself.
        others: SWIM's claims about the other members.
        records: The record that each node gossips about itself.
        rtt_s: Returns the measured round trip to a member, or None.
        is_linked: Returns whether this node has a link to a member.
        neighbours: The members to which the overlay wants links; None means all.
        broadcast_peers: The members with which broadcasts are exchanged.
        routes: The relays to each member that is not reached directly.
        former: The previous view. Unchanged members and offers stay the same objects, so that readers can detect
            changes by identity.
        direct_max: See `View`.
        changed: The claims of all members that may differ from `former`. While a neighbour is linked, only these
            members are rebuilt.
    """
    members: dict[str, Member] = {}
    offers: dict[str, bytes] = {}
    parts: dict[str, Mapping[str, bytes]] = {}
    # Workers are stateless members, and visitors are scripts without a vote. The sets outlast the members' records.
    dead_workers = set(former.dead_workers)
    dead_visitors = set(former.dead_visitors)
    # In a partial overlay, a missing link proves nothing about a member. But without any linked neighbour, this node is
    # isolated.
    has_linked_neighbour = neighbours is not None and any(map(is_linked, neighbours))
    if has_linked_neighbour and changed is not None:
        # Start from the former view, and rebuild only this node and the changed members.
        members, offers, parts, others = _copied(former.members), _copied(former.offers), dict(former.parts), changed
    for claim in (me, *others):
        node, is_me, is_live = claim.subject, claim is me, claim.status in _LIVE
        kept = records.get(node)
        record, offered = kept or _EMPTY_RECORD
        rtt = None if is_me else rtt_s(node)
        is_healthy = claim.status is swim.Status.ALIVE and record.state is not NodeState.WEDGED
        member = Member(
            node=node,
            name=claim.name,
            # `_value_` is the enum's `value` as a plain attribute.
            status=claim.status._value_,
            incarnation=claim.incarnation,
            endpoints=claim.endpoints,
            tags=claim.tags,
            state=record.state,
            lag_ms=record.lag_ms,
            reachable=is_me or (is_healthy and (has_linked_neighbour or is_linked(node))),
            reason=claim.reason,
            rtt_us=None if rtt is None else rtt * 1e6,
            me=is_me,
            neighbour=not is_me and is_live and (neighbours is None or node in neighbours),
            via=routes.get(node, ()),
            # the member's Raft status
            raft_status=record.standing,
            pid=record.pid,
            version=record.version,
        )
        before = former.members.get(node)
        members[node] = before if before is not None and before == member else member
        if claim.status is not swim.Status.DEAD:
            dead_workers.discard(node)
            dead_visitors.discard(node)
        elif before is not None and before.is_stateless:  # a dead member's record is dropped
            dead_workers.add(node)
        elif before is not None and is_nonvoting_visitor(before, former.members):
            dead_visitors.add(node)
        if is_live:
            offers[node] = offered
        else:
            offers.pop(node, None)
        if is_live and record.parts:
            parts[node] = record.parts
        else:
            parts.pop(node, None)
    # The third argument says whether the overlay is partial, so that only some members are neighbours.
    return View(
        types.MappingProxyType(members),
        types.MappingProxyType(offers),
        neighbours is not None,
        broadcast_peers,
        parts,
        direct_max,
        dead_workers=frozenset(filter(members.__contains__, dead_workers)),
        dead_visitors=frozenset(filter(members.__contains__, dead_visitors)),
    )


def _copied[T](mapping: Mapping[str, T]) -> dict[str, T]:
    """Copy a mapping. For a proxy, `copy` is faster than `dict`, which would read it key by key."""
    return mapping.copy() if isinstance(mapping, types.MappingProxyType) else dict(mapping)


def _decoded(payload: bytes) -> tuple[NodeRecord, bytes]:
    try:
        record = _record_decoder.decode(payload)
        offers = bytes(record.offers)
        if offers.startswith(_BIN_MARKS):
            offers = zlib.decompressobj().decompress(msgspec.msgpack.decode(offers), RecordsSettings().record_bytes_max)
    except ValueError, RecursionError, zlib.error:
        return _EMPTY_RECORD  # a peer of another version; its services are unknown
    return record, offers
