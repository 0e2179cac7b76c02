"""How the view of the cluster is made of what the cores know."""

import functools
import types
from collections.abc import Callable, Iterable, Mapping

import msgspec

from fdn.runtime.view import EMPTY_VIEW, FIRST_VERSION, Member, NodeRecord, NodeState, View
from fdn.topologies import swim
from fdn.topologies.identity import NodeId
from fdn.topologies.records import Record

__all__ = ("adapts", "make_view")

_LIVE = (swim.Status.ALIVE, swim.Status.SUSPECT)
_record_decoder = msgspec.msgpack.Decoder(NodeRecord)
_NOTHING_SAID = NodeRecord(), bytes(NodeRecord().offers)
_DECODED_MAX = 2048


def make_view(
    me: swim.MemberClaim,
    others: Iterable[swim.MemberClaim],
    *,
    record: Callable[[NodeId], Record | None],
    rtt_s: Callable[[NodeId], float | None],
    is_linked: Callable[[str], bool],
    neighbours: frozenset[NodeId] | None,
    broadcast_peers: frozenset[NodeId],
    routes: Mapping[NodeId, tuple[NodeId, ...]],
    former: View = EMPTY_VIEW,
    direct_max: int = EMPTY_VIEW.direct_max,
) -> View:
    """The cluster as of now.

    Args:
        me: What we say of ourselves.
        others: What we believe of the others.
        record: What a node says of itself.
        rtt_s: The measured round trip to it.
        is_linked: Whether our coordination link to it is open.
        neighbours: To whom links are wanted; None: to all.
        broadcast_peers: With whom broadcasts are exchanged.
        routes: Relays to those that are not talked to directly.
        former: The view before: members and offers that are as they were stay the same objects, so that whoever gets
            both sees at a glance what has changed.
    """
    members: dict[str, Member] = {}
    offers: dict[str, bytes] = {}
    parts: dict[str, Mapping[str, bytes]] = {}
    # Where links are few, that there is none says nothing of a member; that we have none at all says it of all.
    in_touch = neighbours is not None and any(map(is_linked, neighbours))
    for claim in (me, *others):
        node, is_me, is_live = claim.subject, claim is me, claim.status in _LIVE
        kept = record(node)
        said, offered = _NOTHING_SAID if kept is None else _decoded(kept.payload)
        rtt = None if is_me else rtt_s(node)
        is_well = claim.status is swim.Status.ALIVE and said.state is not NodeState.WEDGED
        member = Member(
            node=node,
            name=claim.name,
            status=claim.status.value,
            incarnation=claim.incarnation,
            endpoints=claim.endpoints,
            tags=claim.tags,
            state=said.state,
            lag_ms=said.lag_ms,
            reachable=is_me or (is_well and (in_touch or is_linked(node))),
            reason=claim.reason,
            rtt_us=None if rtt is None else rtt * 1e6,
            me=is_me,
            neighbour=not is_me and is_live and (neighbours is None or node in neighbours),
            via=routes.get(node, ()),
            standing=said.standing,
            pid=said.pid,
            version=said.version or ("" if kept is None else FIRST_VERSION),
        )
        before = former.members.get(node)
        members[node] = before if before is not None and before == member else member
        if is_live:
            offers[node] = offered
            if said.parts:
                parts[node] = said.parts
    return View(
        types.MappingProxyType(members),
        types.MappingProxyType(offers),
        neighbours is not None,
        broadcast_peers,
        parts,
        direct_max,
    )


def adapts(record: Record | None) -> bool | None:
    """Whether the record's owner lets the cluster choose its topology; None without a record."""
    return None if record is None else _decoded(record.payload)[0].adapts


@functools.lru_cache(_DECODED_MAX)  # a view is made with each change, and most records are as they were
def _decoded(payload: bytes) -> tuple[NodeRecord, bytes]:
    try:
        said = _record_decoder.decode(payload)
    except (ValueError, RecursionError):
        return _NOTHING_SAID  # a peer of another version; its services cannot be known
    return said, bytes(said.offers)
