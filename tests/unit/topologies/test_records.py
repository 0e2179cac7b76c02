import random

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fdn.topologies.anti_entropy.messages import Compare, Entries, Listing, VersionedEntry, Want
from fdn.topologies.errors import RemoteProtocolError
from fdn.topologies.identity import NodeId
from fdn.topologies.records import (
    PeerAlive,
    PeerDown,
    PeerGone,
    PeerUp,
    PublishRecord,
    Record,
    RecordChanged,
    RecordPublished,
    RecordReceived,
    Records,
    RecordSend,
    RecordsSettings,
    SetBroadcastMode,
    decode,
    encode,
)
from fdn.topologies.swim import Tick

A, B, C = NodeId("a"), NodeId("b"), NodeId("c")
NOTHING = bytes(16)  # the digest of an empty replica


def make(me=A, generation=1, seed=1, **settings):
    return Records(me, generation, RecordsSettings(**settings), random.Random(seed))


def push(*records):
    return Entries(tuple(VersionedEntry(record.owner.encode(), record.version, record.payload) for record in records))


def payloads(node, owners):
    return {owner: record.payload for owner in map(NodeId, owners) if (record := node.get(owner)) is not None}


def settle(*nodes):
    """Connect all with all and carry messages until there are none."""
    by_id = {node._me: node for node in nodes}
    queue = []
    for node in nodes:
        for peer in by_id:
            if peer != node._me:
                queue += [(node._me, effect) for effect in node.handle(PeerUp(peer), 0.0)]
    carried = 0
    while queue:
        sender, effect = queue.pop(0)
        if isinstance(effect, RecordSend):
            carried += 1
            message = decode(encode(effect.message))
            queue += [(effect.peer, it) for it in by_id[effect.peer].handle(RecordReceived(sender, message), 0.0)]
    return carried


def test_a_publication_is_pushed_to_all_peers():
    node = make()
    node.handle(PeerUp(B), 0.0)
    node.handle(PeerUp(C), 0.0)
    message = push(Record(A, (1, 1), b"x"))
    assert node.handle(PublishRecord(b"x"), 0.0) == [RecordSend(B, message), RecordSend(C, message)]


def test_a_publication_is_broadcast_where_there_are_few_links():
    node = make()
    node.handle(PeerUp(B), 0.0)
    assert node.handle(SetBroadcastMode(True), 0.0) == []
    assert node.handle(PublishRecord(b"x"), 0.0) == [RecordPublished(push(Record(A, (1, 1), b"x")))]
    node.handle(SetBroadcastMode(False), 0.0)
    assert node.handle(PublishRecord(b"y"), 0.0) == [RecordSend(B, push(Record(A, (1, 2), b"y")))]


def test_a_former_neighbour_is_sent_nothing_and_its_records_are_accepted():
    node = make()
    node.handle(PeerUp(B), 0.0)
    node.handle(PeerDown(B), 0.0)
    assert node.next_deadline() is None
    assert node.handle(PublishRecord(b"x"), 0.0) == []
    assert node.handle(RecordReceived(B, push(Record(B, (1, 1), b"b"))), 0.0) == [RecordChanged(B, (1, 1), b"b")]


def test_the_same_again_is_no_publication():
    node = make()
    node.handle(PeerUp(B), 0.0)
    node.handle(PublishRecord(b"x"), 0.0)
    assert node.handle(PublishRecord(b"x"), 0.0) == []


def test_an_own_record_too_long_is_the_callers_mistake():
    with pytest.raises(ValueError, match="record_bytes_max=4"):
        make(record_bytes_max=4).handle(PublishRecord(b"12345"), 0.0)


def test_newest_wins_whatever_the_order():
    node = make()
    assert node.handle(RecordReceived(B, push(Record(B, (1, 2), b"new"))), 0.0) == [RecordChanged(B, (1, 2), b"new")]
    assert node.handle(RecordReceived(B, push(Record(B, (1, 1), b"old"))), 0.0) == []
    assert node.handle(RecordReceived(B, push(Record(B, (2, 1), b"next life"))), 0.0) == [
        RecordChanged(B, (2, 1), b"next life")
    ]


def test_a_link_that_opens_begins_with_a_comparison():
    node = make()
    (compared,) = node.handle(PeerUp(B), 0.0)
    assert compared == RecordSend(B, Compare((("", NOTHING),)))
    node.handle(PublishRecord(b"x"), 0.0)
    (compared,) = node.handle(PeerUp(C), 0.0)
    assert compared != RecordSend(C, Compare((("", NOTHING),)))


def test_differing_records_are_sent_including_third_party_records():
    node = make()
    node.handle(PublishRecord(b"mine"), 0.0)
    node.handle(RecordReceived(C, push(Record(C, (1, 5), b"third party"))), 0.0)
    effects = node.handle(RecordReceived(B, Listing((("", ()),))), 0.0)
    (given,) = [effect.message for effect in effects]
    assert set(given.entries) == set(push(Record(A, (1, 1), b"mine"), Record(C, (1, 5), b"third party")).entries)


def test_all_end_up_with_all_records_through_one_in_the_middle():
    nodes = [make(NodeId(name)) for name in "abcdefg"]
    for node in nodes:
        node.handle(PublishRecord(node._me.encode()), 0.0)
    middle = nodes[0]
    for other in nodes[1:]:
        settle(middle, other)
    settle(middle, nodes[1])
    assert payloads(nodes[1], "abcdefg") == {NodeId(name): name.encode() for name in "abcdefg"}


def test_equal_record_sets_agree_in_a_few_bytes_whatever_their_size():
    nodes = [make(A), make(B)]
    for node in nodes:
        for number in range(1000):
            node.handle(RecordReceived(C, push(Record(NodeId(f"n{number}"), (1, 1), b"x" * 100))), 0.0)
    assert settle(*nodes) == 2  # one from each
    assert len(encode(nodes[0].handle(PeerUp(B), 0.0)[0].message)) < 40


def test_a_gone_members_record_is_removed():
    node = make()
    node.handle(RecordReceived(B, push(Record(B, (1, 1), b"x"))), 0.0)
    assert node.handle(PeerGone(B), 0.0) == [RecordChanged(B, (1, 1), None)]
    assert node.handle(PeerGone(B), 0.0) == []
    assert node.stats().records == 0
    assert node.stats().total_bytes == 0


def test_a_gone_members_record_is_neither_accepted_nor_requested():
    node = make()
    node.handle(PeerGone(B), 0.0)
    assert node.handle(RecordReceived(C, push(Record(B, (1, 1), b"x"))), 0.0) == []
    assert node.handle(RecordReceived(B, push(Record(B, (1, 2), b"x"))), 0.0) == []
    assert node.stats().ignored == 2


def test_a_returning_member_brings_its_record_back():
    ours, theirs = make(A), make(B)
    theirs.handle(PublishRecord(b"x"), 0.0)
    settle(ours, theirs)
    ours.handle(PeerGone(B), 0.0)
    settle(ours, theirs)
    record = ours.get(B)
    assert record is not None
    assert record.payload == b"x"


def test_a_member_wrongly_declared_dead_has_its_record_back_at_once():
    node = make()
    node.handle(RecordReceived(B, push(Record(B, (1, 1), b"x"))), 0.0)
    node.handle(PeerGone(B), 0.0)
    assert node.get(B) is None
    assert node.handle(PeerAlive(B), 0.0) == [RecordChanged(B, (1, 1), b"x")]
    for _ in range(2):  # dead, then forgotten
        node.handle(PeerGone(B), 0.0)
    assert node.handle(PeerAlive(B), 0.0) == []


def test_a_record_from_before_a_restart_is_ignored():
    node = make()
    node.handle(RecordReceived(B, push(Record(B, (1, 1), b"x"))), 0.0)
    node.handle(PeerGone(B), 0.0)
    assert node.handle(PeerAlive(B, restarted=True), 0.0) == []
    assert node.get(B) is None


def test_records_set_aside_are_bounded():
    node = make(total_bytes_max=10)
    for peer in (B, C):
        node.handle(RecordReceived(peer, push(Record(peer, (1, 1), b"x" * 8))), 0.0)
        node.handle(PeerGone(peer), 0.0)
    assert node._hidden_bytes == 9
    assert node.handle(RecordReceived(B, push(Record(B, (1, 1), b"x"))), 0.0) == []  # it is gone all the same
    assert node.handle(PeerAlive(B), 0.0) == []
    assert node.handle(PeerAlive(C), 0.0) == [RecordChanged(C, (1, 1), b"x" * 8)]
    assert node._hidden_bytes == 0


@pytest.mark.parametrize("bound", [{"records_max": 3}, {"total_bytes_max": 300}])
def test_records_of_unknown_nodes_are_evicted_for_records_of_members(bound):
    node = make(**bound)
    node.handle(PublishRecord(b"ours"), 0.0)
    lies = [Record(NodeId(f"nobody-{number}"), (1, 1), b"x" * 100) for number in range(9)]
    node.handle(RecordReceived(C, push(*lies)), 0.0)
    assert node.handle(RecordReceived(C, push(Record(B, (1, 1), b"b" * 99))), 0.0) == []  # nobody yet
    node.handle(PeerAlive(B), 0.0)
    effects = node.handle(RecordReceived(C, push(Record(B, (1, 1), b"b" * 99))), 0.0)
    assert effects[-1] == RecordChanged(B, (1, 1), b"b" * 99)
    assert payloads(node, ["a", "b", *(lie.owner for lie in lies)]) == {A: b"ours", B: b"b" * 99}


def test_a_later_record_of_ours_than_we_know_is_outdone():
    node = make()
    node.handle(PeerUp(B), 0.0)
    node.handle(PublishRecord(b"now"), 0.0)
    effects = node.handle(RecordReceived(B, push(Record(A, (3, 7), b"from a lost disk"))), 0.0)
    assert effects == [RecordSend(B, push(Record(A, (3, 8), b"now")))]
    assert node.handle(RecordReceived(B, push(Record(A, (3, 8), b"now"))), 0.0) == []


def test_another_record_of_our_version_is_outdone():
    node = make()
    node.handle(PeerUp(B), 0.0)
    node.handle(PublishRecord(b"now"), 0.0)
    effects = node.handle(RecordReceived(B, push(Record(A, (1, 1), b"forged"))), 0.0)
    assert effects == [RecordSend(B, push(Record(A, (1, 2), b"now")))]


def test_a_record_with_an_irrefutably_high_version_is_ignored():
    owner, reader, liar = make(), make(B), NodeId("liar")
    owner.handle(PublishRecord(b"true"), 0.0)
    settle(owner, reader)
    for version in ((1, 2**53 - 1), (2**53 - 1, 2**53 - 1)):
        lie = push(Record(A, version, b"a lie"))
        assert reader.handle(RecordReceived(liar, lie), 0.0) == []
        assert owner.handle(RecordReceived(liar, lie), 0.0) == [
            RecordSend(liar, push(Record(A, (1, 1), b"true")))
        ]  # and does not follow
    assert payloads(reader, "a") == {A: b"true"}


def test_the_owners_word_counts_against_a_lie_that_came_first():
    owner, reader = make(), make(B)
    reader.handle(RecordReceived(C, push(Record(A, (1, 2**40), b"a lie"))), 0.0)
    assert payloads(reader, "a") == {A: b"a lie"}
    owner.handle(PublishRecord(b"true"), 0.0)
    settle(owner, reader)
    assert payloads(reader, "a") == {A: b"true"}


def test_a_linked_owner_is_sent_third_party_versions_of_its_record():
    owner, reader, liar = make(), make(B), NodeId("liar")
    owner.handle(PublishRecord(b"true"), 0.0)
    settle(owner, reader)
    lie = push(Record(A, (1, 9), b"a lie"))
    assert reader.handle(RecordReceived(liar, lie), 0.0) == [RecordSend(A, lie), RecordChanged(A, (1, 9), b"a lie")]
    (answer,) = owner.handle(RecordReceived(B, lie), 0.0)
    assert answer == RecordSend(B, push(Record(A, (1, 10), b"true")))
    assert reader.handle(RecordReceived(A, answer.message), 0.0) == [RecordChanged(A, (1, 10), b"true")]


def test_many_lies_in_one_message_are_one():
    owner = make()
    owner.handle(PeerUp(B), 0.0)
    owner.handle(PublishRecord(b"true"), 0.0)
    lies = push(*(Record(A, (1, number), b"a lie") for number in range(1, 1000)))
    assert owner.handle(RecordReceived(C, lies), 0.0) == [RecordSend(B, push(Record(A, (1, 1000), b"true")))]


def test_before_the_first_publication_it_only_learns_how_high_to_go():
    node = make()
    node.handle(RecordReceived(B, push(Record(A, (3, 7), b"from a lost disk"))), 0.0)
    node.handle(PublishRecord(b"now"), 0.0)
    own = node.get(A)
    assert own is not None
    assert own.version == (3, 8)


@pytest.mark.parametrize(
    "record",
    [
        Record(NodeId(""), (1, 1), b""),
        Record(NodeId("x" * 300), (1, 1), b""),
        Record(B, (1, -1), b""),
        Record(B, (1, 2**60), b""),
        Record(B, (1, 1), b"x" * 11),
        Record(A, (1, 2**60), b""),
    ],
)
def test_absurd_records_are_counted_and_dropped(record):
    node = make(record_bytes_max=10)
    assert node.handle(RecordReceived(C, push(record)), 0.0) == []
    assert node.stats().ignored == 1


def test_a_full_table_takes_no_new_owners_but_new_versions():
    node = make(records_max=1)
    node.handle(RecordReceived(B, push(Record(B, (1, 1), b""))), 0.0)
    assert node.handle(RecordReceived(C, push(Record(C, (1, 1), b""))), 0.0) == []
    assert node.handle(RecordReceived(B, push(Record(B, (1, 2), b"x"))), 0.0) == [RecordChanged(B, (1, 2), b"x")]


def test_all_payloads_together_are_bounded():
    node = make(total_bytes_max=10)
    node.handle(RecordReceived(B, push(Record(B, (1, 1), b"x" * 8))), 0.0)
    assert node.handle(RecordReceived(C, push(Record(C, (1, 1), b"x" * 3))), 0.0) == []
    assert node.stats().total_bytes == 9  # its owner's name included


def test_the_memory_of_gone_members_is_bounded():
    node = make(records_max=3)
    for index in range(10):
        node.handle(PeerGone(NodeId(f"n{index}")), 0.0)
    assert len(node._gone) == 3


def test_a_random_peer_is_compared_with_from_time_to_time():
    node = make(sync_interval_s=4.0)
    assert node.next_deadline() is None
    node.handle(PeerUp(B), 0.0)
    due = node.next_deadline()
    assert due is not None
    assert 3.0 <= due <= 5.0
    assert node.handle(Tick(), due - 0.1) == []
    assert node.handle(Tick(), due) == [RecordSend(B, Compare((("", NOTHING),)))]
    node.handle(PeerGone(B), due)
    assert node.next_deadline() is None


def test_where_links_are_few_any_living_member_may_be_compared_with():
    node = make()
    node.handle(SetBroadcastMode(True), 0.0)
    node.handle(PeerUp(B), 0.0)
    node.handle(PeerAlive(C), 0.0)
    asked = {effect.peer for now in range(10, 200, 10) for effect in node.handle(Tick(), float(now))}
    assert asked == {B, C}


def test_records_of_a_member_that_proves_alive_are_accepted_without_a_link():
    node = make()
    node.handle(PeerGone(C), 0.0)
    record = Record(C, (1, 1), b"x")
    assert node.handle(RecordReceived(B, push(record)), 0.0) == []
    node.handle(PeerAlive(C), 0.0)
    assert node.handle(RecordReceived(B, push(record)), 0.0) == [RecordChanged(C, (1, 1), b"x")]


def test_our_own_messages_are_not_for_us():
    assert make().handle(RecordReceived(A, Want((b"a",))), 0.0) == []


def test_messages_are_plain_arrays():
    assert msgpack.unpackb(encode(push(Record(B, (1, 2), b"x")))) == ["Entries", [[b"b", [1, 2], b"x"]]]


@given(st.binary(max_size=64))
def test_no_bytes_get_through_as_anything_but_a_message(data):
    try:
        message = decode(data)
    except RemoteProtocolError:
        return
    make().handle(RecordReceived(B, message), 0.0)


@given(
    st.permutations(
        [Record(B, (1, 1), b"1"), Record(B, (1, 2), b"2"), Record(B, (2, 0), b"3"), Record(C, (1, 0), b"4")]
    )
)
def test_any_order_ends_the_same(records):
    node = make()
    for record in records:
        node.handle(RecordReceived(C, push(record)), 0.0)
    assert payloads(node, "bc") == {B: b"3", C: b"4"}


def test_a_pace_of_zero_is_refused():
    with pytest.raises(ValueError, match="sync_interval_s"):
        RecordsSettings(sync_interval_s=0)


def test_with_few_links_only_every_sixth_round_may_dial_a_non_neighbour():
    node = make()
    for input in (SetBroadcastMode(True), PeerUp(B), PeerAlive(C, False)):
        node.handle(input, 0.0)
    partners = [node.handle(Tick(), node.next_deadline())[0].peer for _ in range(120)]
    assert {number % 6 for number, partner in enumerate(partners) if partner == C} == {5}


def test_the_end_of_a_full_mesh_chooses_no_partners_for_members_without_a_link(monkeypatch):
    node, choices = make(), []
    node.handle(PeerUp(B), 0.0)
    monkeypatch.setattr(Records, "_choose_partners", lambda self: choices.append(self))
    for peer in (B, *map(str, range(100))):
        node.handle(PeerDown(peer), 0.0)
    assert len(choices) == 1
