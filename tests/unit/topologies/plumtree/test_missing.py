import math

from fdn.topologies.identity import NodeId
from fdn.topologies.plumtree.messages import SHARED, BroadcastId, HeldBroadcast
from fdn.topologies.plumtree.missing_broadcasts import MissingBroadcasts

A, B, C = (NodeId(name) for name in "abc")


def announcement(number, round=1):
    return HeldBroadcast(BroadcastId(NodeId("r"), 1, number), round, SHARED)


def test_announcers_are_tried_one_after_another_in_order_of_arrival():
    missing = MissingBroadcasts(10)
    for peer in (A, B):
        assert missing.announced(peer, announcement(1), due=5.0)
    assert missing.next_deadline() == 5.0
    assert missing.next_graft(4.9, 1.0) is None
    assert missing.next_graft(5.0, 1.0) == (announcement(1).id, A, announcement(1))
    assert missing.next_graft(5.0, 1.0) is None
    assert missing.next_deadline() == 6.0
    assert missing.pop_exhausted(6.0) is None
    assert missing.next_graft(6.0, 1.0) == (announcement(1).id, B, announcement(1))
    assert missing.pop_exhausted(7.0) == (announcement(1).id, (A, B))
    assert missing.pop_exhausted(7.0) is None
    assert len(missing) == 0
    assert missing.next_deadline() == math.inf


def test_an_arrived_message_is_not_requested_and_its_announcers_are_returned():
    missing = MissingBroadcasts(10)
    missing.announced(A, announcement(1, round=4), due=5.0)
    assert missing.arrived(announcement(1).id) == {A: announcement(1, round=4)}
    assert missing.arrived(announcement(1).id) == {}
    assert missing.next_deadline() == math.inf


def test_a_gone_announcer_gets_no_request():
    missing = MissingBroadcasts(10)
    for peer in (A, B):
        missing.announced(peer, announcement(1), due=5.0)
    missing.forget(A)
    assert missing.next_graft(5.0, 1.0) == (announcement(1).id, B, announcement(1))
    missing.announced(C, announcement(2), due=5.0)
    missing.forget(C)
    assert missing.pop_exhausted(5.0) == (announcement(2).id, ())


def test_past_the_bound_no_other_message_is_waited_for():
    missing = MissingBroadcasts(2)
    assert missing.announced(A, announcement(1), due=5.0)
    assert missing.announced(A, announcement(2), due=5.0)
    assert not missing.announced(A, announcement(3), due=5.0)
    assert missing.announced(B, announcement(2), due=5.0)
    assert len(missing) == 2


def test_a_message_that_is_announced_again_after_it_arrived_has_one_timer():
    missing = MissingBroadcasts(10)
    missing.announced(A, announcement(1), due=5.0)
    missing.arrived(announcement(1).id)
    missing.announced(A, announcement(1), due=6.0)
    assert missing.next_deadline() == 6.0
    assert announcement(1).id in missing
