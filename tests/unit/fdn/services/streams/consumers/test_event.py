import msgspec

from fdn.services.log.records import StoredEvent
from fdn.services.streams.consumers.event import mentions, order_key


def stored(payload, meta=None):
    return StoredEvent(1, 0.0, "orders.eu", msgspec.Raw(msgspec.msgpack.encode(payload)), meta, "the-id", "n1-0")


def test_a_word_must_equal_a_whole_value():
    event = stored({"lines": [{"item": 4711}]}, {2: b"the-key", 11: {"tenant": "blue"}})
    assert all(mentions(event, {word}) for word in ["4711", "eu", "the-id", "the-key", "blue"])
    assert not mentions(event, {"471", "item", "tenant", "orders.e"})


def test_order_needs_a_key_or_a_field():
    assert order_key(stored({"id": 1}), "") == b""
    assert (
        order_key(stored({"id": 1}), "id") == order_key(stored(0, {2: "1"}), "") != order_key(stored({}), "id") != b""
    )


def test_the_order_takes_the_python_name_of_a_renamed_field():
    for rename in ("camel", "pascal", "kebab"):
        order = msgspec.defstruct("Order", ["customer_id"], rename=rename)
        assert order_key(stored(order(7)), "customer_id") == order_key(stored({"customer_id": 7}), "customer_id")
