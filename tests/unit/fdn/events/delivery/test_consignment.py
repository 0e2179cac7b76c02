from fdn.events.delivery.message_copies import Message, destination_of
from fdn.transports.wire.envelope import Kind


def test_casts_and_events_take_their_own_channels():
    assert [destination_of("n", kind) for kind in (Kind.CAST, Kind.EVENT)] == [("n", "data"), ("n", "events")]


def test_a_copy_of_a_message_is_confirmed_on_its_own():
    message = Message(Kind.EVENT, "a", {}, b"x", key="k")
    message.unconfirmed.append(("n", "dead"))
    copy = message.copy()
    assert (copy.body, copy.key, copy.unconfirmed) == (b"x", "k", [])
