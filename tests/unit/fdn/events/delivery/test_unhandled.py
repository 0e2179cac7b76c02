import pytest

from fdn.events.delivery.message_copies import Message, MessageCopy
from fdn.events.delivery.unhandled import UnhandledCopies

FAST, SLOW = ("fast", "events"), ("slow", "events")


def filled(copies_max=100, bytes_max=10_000):
    copies = UnhandledCopies(copies_max, bytes_max)
    for number, way in enumerate((FAST, SLOW, SLOW, SLOW)):
        copy = MessageCopy(Message(14, "a", {}, b"x" * 36, key="k"), way, "g")
        copy.number = number
        copies.keep(way, 1, copy)
    return copies


@pytest.mark.parametrize("limit", [{"copies_max": 3}, {"bytes_max": 300}])
def test_the_slowest_receiver_loses_its_oldest_copy(limit):
    assert [(copy.destination, copy.number) for copy in filled(**limit).trim()] == [(SLOW, 1)]


def test_a_key_stays_with_a_receiver_until_its_copies_are_gone():
    copies = filled()
    assert (copies.take_older(SLOW, 1), copies.pinned_destination("g", "k")) == ([], SLOW)
    assert (len(copies.take_older(SLOW, 2)), copies.pinned_destination("g", "k")) == (3, FAST)
    assert len(copies.take(FAST, [0, 0, 99])) == 1
    assert (copies.pinned_destination("g", "k"), copies.count, copies.size, copies.numbers()) == (None, 0, 0, {})
