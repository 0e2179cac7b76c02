import dataclasses
import datetime
from typing import Any

import msgpack
import msgspec
import pytest

from fdn.client.codec import (
    Kind,
    ReceivedEnvelope,
    batch,
    decode,
    encode,
    encode_send_options,
    envelope,
    headers_of,
    pair_of,
)
from fdn.errors import BadRequest
from tests.unit.fdn.client.virtual import decode_whole


def frame(*envelopes: Any) -> bytes:
    return b"\x01" + bytes(msgpack.packb(envelopes))


def test_encoded_values_are_readable_by_msgpack():
    written = batch([envelope(5, "math.add", 2**64 - 1, 500, {11: {"a": "b"}}, encode([1, 2])) for _ in range(3)])
    assert written[:1] == b"\x01"
    assert (
        msgpack.unpackb(written[1:], strict_map_key=False)
        == [[5, "math.add", 2**64 - 1, 500, {11: {"a": "b"}}, [1, 2]]] * 3
    )


@pytest.mark.parametrize("count", [1, 15, 16, 512])
def test_batches_of_every_size(count: int):
    written = batch([envelope(11, "x", n, 0, None, encode(n)) for n in range(count)])
    assert [received.body for received in decode_whole(written)] == list(range(count))


def test_reading_fills_in_what_was_left_out_and_passes_over_what_is_more():
    assert decode(frame([6], [6, "a", 3, 4, {1: 2}, "body", "more", "still more"])) == [
        ReceivedEnvelope(6, "", 0, 0, {}, b"\xc0"),
        ReceivedEnvelope(6, "a", 3, 4, {1: 2}, encode("body")),
    ]


@pytest.mark.parametrize(
    "odd",
    [
        [6, "a", 1, 2, {1: 2}, "regular"],
        [6, "a", 1, 2, "no map", 0],
        [6, "a", 1, 2, None],
        [6, "a", 1, 2, None, 0, "more"],
        [-1, "a", 1, 2, None, 0],
        [True, "a", 1, 2, None, 0],
        [6, None, 1, 2, None, 0],
        [6, "a", None, 2, None, 0],
        [6, "a", 1, 2.5, None, 0],
        "sixsix",
        7,
    ],
)
def test_an_odd_envelope_changes_no_other_of_its_batch(odd: Any):
    regular = [[5, "x", number, 9, None, number] for number in range(3)]
    assert decode(frame(*regular, odd, *regular)) == [
        *decode(frame(*regular)),
        *decode(frame(odd)),
        *decode(frame(*regular)),
    ]


@pytest.mark.parametrize("meta", [None, {11: {"long": "x" * 20_000}}])
@pytest.mark.parametrize("further", [(), ("a further field",)])
def test_a_large_body_arrives_whole(meta: Any, further: Any):
    value = bytes(range(256)) * 200
    assert [it.body for it in decode_whole(frame([6, "", 1, 0, meta, value, *further]))] == [value]


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("further", [(), ("a further field",)])
def test_a_view_of_a_large_frame_is_split_as_its_bytes_are(count: int, further: Any):
    packed = frame(*[[6, "", 1, 0, None, bytes(100_000), *further]] * count)
    assert decode(memoryview(packed)) == decode(packed) != []
    assert [type(it.body) for it in decode(memoryview(packed))] == [type(it.body) for it in decode(packed)]


def test_a_frame_that_ends_early_has_no_envelopes():
    packed = frame([6, "to", 1000, 0, {1: 2}, "body"])
    assert not any(decode(packed[:size]) for size in range(len(packed)))


def test_a_body_keeps_the_bytes_that_were_sent():
    long = b"\xdb\x00\x00\x00\x01x"  # a str32 of one character, which nobody would write that is in their right mind
    item = b"\x96\x08\xa0\x01\x00\xc0" + long
    other = msgpack.packb([8, "", 1, 0, None, [1, 2, 3], "more"])
    found = decode(b"\x01\x93" + item + other + msgpack.packb([8]))
    assert [received.body for received in found] == [long, b"\x93\x01\x02\x03", b"\xc0"]


@pytest.mark.parametrize(
    "garbage",
    [
        b"",
        b"\x01",
        b"\x02\x90",
        b"\x01\xc1",
        b"\x01\x05",
        b"\x01" + b"\x91" * 3000,
        b"\x01\x91\x96\x08",
        frame("text", 7, [], ["x"], [True, ""], [5, "", "id"], [5, "", 1.5]),
    ],
)
def test_garbage_is_nothing(garbage: bytes):
    assert decode(garbage) == []


def test_one_envelope_that_cannot_be_read_does_not_take_its_neighbours_with_it():
    assert [received.id for received in decode(frame([6, "", 1], "junk", [6, "", 2]))] == [1, 2]


def test_strange_fields_count_as_left_out():
    assert decode(frame([6, 5, 1, 0, "meta"])) == [ReceivedEnvelope(6, "", 1, 0, {}, b"\xc0")]


def test_plain_values_dataclasses_and_structs():
    @dataclasses.dataclass
    class Point:
        x: int

    class Order(msgspec.Struct):
        at: Point

    now = datetime.datetime(2026, 1, 2, tzinfo=datetime.UTC)
    for value, plain in [(Point(1), {"x": 1}), (Order(Point(2)), {"at": {"x": 2}}), (now, now), ((1, b"x"), [1, b"x"])]:
        [received] = decode_whole(batch([envelope(Kind.REPLY, "", 1, 0, None, encode(value))]))
        assert received.body == plain


@pytest.mark.parametrize("value", [object(), {1: object()}, 2**70, int])
def test_an_unsendable_value_is_a_bad_request(value: Any):
    with pytest.raises(BadRequest, match="cannot be sent"):
        encode(value)


def test_windows_and_headers():
    assert pair_of([3, 4]) == (3, 4)
    for bad in (None, [], [1], [1, 2, 3], [-1, 2], ["1", 2], "ab"):
        assert pair_of(bad) is None
    assert headers_of(None) == {}
    assert headers_of({"a": "b"}) == {"a": "b"}
    bad_headers: Any
    for bad_headers in ({"a": 1}, {1: "a"}):
        with pytest.raises(BadRequest, match="header"):
            headers_of(bad_headers)


def test_key_and_priority_travel_as_meta():
    assert encode_send_options(None, 0) == {}
    assert encode_send_options("k", 0) == {2: "k"}
    assert encode_send_options(b"k", -4) == {2: b"k", 3: -4}


@pytest.mark.parametrize(("key", "priority"), [("", 0), (7, 0), ("x" * 257, 0), (None, 5), (None, True), (None, "1")])
def test_a_key_or_priority_that_cannot_be_is_refused(key: Any, priority: Any):
    with pytest.raises(BadRequest, match=r"key=|priority="):
        encode_send_options(key, priority)


def test_strided_views_and_subclasses_are_sent_as_the_values_that_they_show():
    class LastValues(dict[str, Any]):
        def items(self) -> Any:
            return [(key, values[-1]) for key, values in super().items()]

    class Octets(bytearray):
        pass

    view, row = memoryview(b"abcd")[::2], dataclasses.make_dataclass("Row", ["data"])
    for value, shown in (
        (view, b"ac"),
        ([row(view)], [{"data": b"ac"}]),
        (LastValues(a=[1, 2]), {"a": 2}),
        (Octets(b"a"), b"a"),
    ):
        assert msgpack.unpackb(encode(value)) == shown


def test_an_encoding_may_interrupt_another_or_follow_a_failed_one():
    class Interrupting(dict):
        def items(self):
            return [("inner", encode([2]))]

    encode(0)
    assert msgpack.unpackb(encode([1, Interrupting()])) == [1, {"inner": msgpack.packb([2])}]
    with pytest.raises(BadRequest):
        encode([1, 2**64])
    assert encode(3) == msgpack.packb(3)
