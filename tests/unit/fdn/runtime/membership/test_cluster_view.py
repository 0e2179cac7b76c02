import sys

import msgspec
import pytest

from fdn.runtime.membership.cluster_view import DecodedRecords, make_view
from fdn.runtime.membership.view import Member, NodeRecord, NodeState
from fdn.topologies.identity import NodeId
from fdn.topologies.records import Record
from fdn.topologies.swim import MemberClaim, Status

ME, A, B = NodeId("me"), NodeId("a"), NodeId("b")


def claim(node: NodeId, status: Status = Status.ALIVE) -> MemberClaim:
    return MemberClaim(node, (1, 0), status, node)


def seen(
    status: Status = Status.ALIVE,
    *,
    linked: frozenset[str] = frozenset(),
    neighbours: frozenset[NodeId] | None = None,
    said: NodeState = NodeState.SERVING,
) -> Member:
    """Member a, where b lives, too."""
    record = Record(A, (1, 1), msgspec.msgpack.encode(NodeRecord(said)))
    view = make_view(
        claim(ME),
        [claim(A, status), claim(B)],
        records=DecodedRecords({A: record}.get),
        rtt_s=lambda node: 0.002,
        is_linked=linked.__contains__,
        neighbours=neighbours,
        broadcast_peers=neighbours or frozenset(),
        routes={A: (B,)},
    )
    me = view.members[ME]
    assert (me.me, me.reachable, me.neighbour, me.rtt_us) == (True, True, False, None)
    assert (A in view.offers) == (status in (Status.ALIVE, Status.SUSPECT))
    return view.members[A]


def test_a_view_made_from_the_changed_members_equals_one_made_from_all():
    record = Record(A, (1, 1), msgspec.msgpack.encode(NodeRecord(parts={"tasks": b"1"})))
    known = {"records": DecodedRecords({A: record}.get), "rtt_s": {}.get, "is_linked": bool, "routes": {}}
    known |= {"neighbours": frozenset((B,)), "broadcast_peers": frozenset()}
    view = make_view(claim(ME), [claim(B)], **known)
    for status in (Status.ALIVE, Status.DEAD, Status.SUSPECT):
        view = make_view(claim(ME), [], former=view, changed=[claim(A, status)], **known)
        assert view == make_view(claim(ME), [claim(B), claim(A, status)], **known)


def test_in_a_mesh_who_is_linked_is_reachable_and_all_are_neighbours():
    assert seen(linked=frozenset((A,))).reachable
    assert not seen(linked=frozenset((B,))).reachable
    assert seen().neighbour
    assert seen().via == (B,)
    assert seen().rtt_us == 2000


def test_where_links_are_few_one_is_in_touch_with_all_or_with_none():
    neighbours = frozenset((B,))
    assert seen(linked=frozenset((B,)), neighbours=neighbours).reachable
    assert not seen(neighbours=neighbours).reachable
    assert seen(linked=frozenset((A,)), neighbours=neighbours).reachable
    assert not seen(neighbours=neighbours).neighbour


@pytest.mark.parametrize("status", [Status.SUSPECT, Status.DEAD, Status.LEFT])
def test_an_unhealthy_member_is_not_reachable(status: Status):
    member = seen(status, linked=frozenset((A,)))
    assert not member.reachable
    assert member.neighbour == (status is Status.SUSPECT)


def test_a_member_that_reports_being_stuck_is_not_reachable():
    assert not seen(linked=frozenset((A,)), said=NodeState.WEDGED).reachable


def test_a_record_is_decoded_once_and_its_predecessor_is_released():
    held = {}
    records = DecodedRecords(held.get)
    assert records.adapts(A) is None
    held[A] = Record(A, (1, 1), msgspec.msgpack.encode(NodeRecord(adapts=True)))
    first = records.get(A)
    assert records.get(A) is first
    assert records.adapts(A)
    held[A] = Record(A, (1, 2), msgspec.msgpack.encode(NodeRecord()))
    assert records.adapts(A) is False
    unshared = object()
    assert sys.getrefcount(first) == sys.getrefcount(unshared)
