"""The pause before a retry, across a change of the stream's leader."""

import msgspec
import pytest

from fdn.services.streams.consumers.durable_group import DurableGroup, GroupPosition, UnackedEvent


@pytest.mark.parametrize(("passed_s", "left_s"), [(0, 25), (17, 8), (-60, 25)])
def test_a_new_leader_counts_the_time_since_the_save(passed_s, left_s):
    group = DurableGroup(GroupPosition(">"), (), 0)
    group.admit(UnackedEvent(1, b"", 1, due_at=125))
    shards = group.changed_shards(100, 1e9).values()
    assert (group.due_at, DurableGroup(group.position, shards, 7, 1e9 + passed_s).due_at) == (125, 7 + left_s)
    saved_at, (event,) = msgspec.msgpack.decode(*shards, type=tuple[float, list[UnackedEvent]])
    assert event.due_at - saved_at == 25  # all that 0.6.0 uses


def test_a_pause_that_an_earlier_release_has_stored_keeps_its_length():
    shard = msgspec.msgpack.encode((100.0, [UnackedEvent(1, b"", 1, due_at=125)]))
    assert DurableGroup(GroupPosition(">"), [shard], 7, 1e9).due_at == 32
