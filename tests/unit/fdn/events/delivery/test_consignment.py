from fdn.events.delivery.consignment import Message, way_to
from fdn.transports.wire.envelope import Kind


def test_casts_and_events_take_their_own_channels():
    assert [way_to("n", kind) for kind in (Kind.CAST, Kind.EVENT)] == [("n", "data"), ("n", "events")]


def test_a_copy_of_a_message_is_confirmed_on_its_own():
    message = Message(Kind.EVENT, "a", {}, b"x", key="k")
    message.unconfirmed.append(("n", "dead"))
    copy = message.copy()
    assert (copy.body, copy.key, copy.unconfirmed) == (b"x", "k", [])
