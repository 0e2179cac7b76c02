"""The queue alone, without a network; what a sender sees of it is in `test_contract.py`."""

import asyncio
import itertools
import random
from collections.abc import Callable, Coroutine, Sequence
from functools import wraps
from typing import Any
from unittest import mock

import msgspec
import pytest

from fdn.testing import until
from fdn.transports.batch_intake import Intake
from fdn.transports.chunk_window import ChunkWindow
from fdn.transports.connection_send_queue import SendQueue
from fdn.transports.errors import OversizedEnvelope
from fdn.transports.limits import Limits
from fdn.transports.parcel import Buffer, Parcel
from fdn.transports.transport import ConnectionStats
from fdn.transports.wire.batch import decode_batch
from fdn.transports.wire.envelope import NIL, Envelope, Kind, MetaKey
from tests.unit.transports.harness import cast, reply


class Wire(SendQueue):
    """Takes `room` frames, then no more until `open`."""

    def __init__(self, limits: Limits | None = None, room: int = 1000) -> None:
        super().__init__(asyncio.get_running_loop(), limits or Limits())
        self.frames: list[bytes] = []
        self.attachments: list[Sequence[Buffer]] = []
        self.room = room
        self.shut = False
        self.turns = 0

    def open(self, room: int = 1000) -> None:
        self.room = room
        self._resume()

    def counters(self) -> ConnectionStats:
        return self._stats(Intake("", lambda batch: None, Limits()))

    @property
    def ids(self) -> list[list[int]]:
        return [[envelope.id for envelope in decode_batch(frame)[0]] for frame in self.frames]

    @property
    def kinds(self) -> list[list[int]]:
        return [[envelope.kind for envelope in decode_batch(frame)[0]] for frame in self.frames]

    @property
    def delivered(self) -> list[int]:
        """What a receiver has whole, in order."""
        found: list[int] = []
        for envelope in (each for frame in self.frames for each in decode_batch(frame)[0]):
            body = msgspec.msgpack.decode(envelope.body)
            if envelope.kind != Kind.CHUNK:
                found.append(envelope.id)
            elif isinstance(body, bytes):
                found.append(msgspec.msgpack.decode(body)[2])
        return found

    def _write(self, frame: bytes, attachments: Sequence[Buffer] = ()) -> bool:
        self.frames.append(frame)
        self.attachments.append(attachments)
        self.room -= 1
        return self.room > 0

    def _read_count(self) -> int:
        return self.turns

    def _mute_callbacks(self) -> None:
        pass

    def _shut_down(self) -> None:
        self.shut = True
        self._end()


def on_loop(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    @wraps(test)
    def run(**cases) -> None:
        asyncio.run(test(**cases))

    return run


async def turn(passes: int = 1) -> None:
    for _ in range(passes):
        await asyncio.sleep(0)


@on_loop
async def test_small_messages_obey_a_lowered_batch_size():
    wire = Wire()
    wire.open()
    wire.limit_batches(4096)
    for number in range(100):
        wire.send(cast(number, bytes(500)))
    await turn(3)
    assert wire.delivered == list(range(100))
    assert max(map(len, wire.frames)) < 2 * 4096


@on_loop
async def test_a_large_buffer_leaves_beside_the_batch_unless_the_connection_is_plain():
    wire = Wire()
    wire.open()
    wire.send(cast(1, bytes(300_000)))
    assert (len(wire.frames[-1]) > 300_000, wire.attachments[-1]) == (True, ())
    wire.use_payload_forms()
    for send in (wire.send, wire.send_exempt):
        send(cast(2, bytes(300_000)))
        await turn(3)
        assert len(wire.frames[-1]) < 100
        assert [len(part) for part in wire.attachments[-1]] == [300_000]
    assert wire.counters().bytes_sent == sum(map(len, wire.frames)) + 600_000


@on_loop
async def test_payloads_of_some_100_kib_share_a_batch_with_what_was_sent_before_and_after():
    wire = Wire(room=0)
    wire.use_payload_forms()
    sizes = [10, 100_000, 65_536, 10, 200_000, 10, 200_000, 10]
    for number, size in enumerate(sizes):
        body = bytes(size)
        wire.send(cast(number, Parcel.of_buffer(body) if number == 2 else body))
    wire.open()
    await turn(3)
    assert wire.ids == [[0, 1, 2, 3, 4, 5], [6, 7]]
    assert [len(parts) for parts in wire.attachments] == [0, 0]
    assert [len(each.body) for frame in wire.frames for each in decode_batch(frame)[0]] == [
        size + (2 if size < 256 else 3 if size < 65_536 else 5) for size in sizes
    ]


@on_loop
async def test_one_with_attachments_travels_alone_and_in_its_place():
    wire = Wire(room=0)
    wire.use_payload_forms()
    for number in range(5):
        wire.send(cast(number, bytes(300_000) if number in (1, 3) else b""))
    wire.open()
    await turn(3)
    assert wire.ids == [[0], [1], [2], [3], [4]]
    assert [len(parts) for parts in wire.attachments] == [0, 1, 0, 1, 0]


@on_loop
async def test_a_parcel_is_flattened_on_a_plain_connection():
    wire = Wire()
    wire.open()
    wire.send(Envelope(Kind.CAST, "t", 1, 0, None, Parcel.of_buffer(bytes(100_000))))
    [envelope], _ = decode_batch(wire.frames[0])
    assert len(envelope.body) == 100_005
    assert envelope.meta is None


@on_loop
async def test_no_part_may_be_larger_than_a_frame():
    wire = Wire(Limits(frame_bytes_max=300_000))
    wire.use_payload_forms()
    wire.send(Envelope(Kind.CAST, "t", 1, 0, None, Parcel(NIL, [bytes(150_000)] * 4)))
    with pytest.raises(OversizedEnvelope):
        wire.send(Envelope(Kind.CAST, "t", 1, 0, None, Parcel.of_buffer(bytes(200_000))))


# -- by rank


@on_loop
async def test_ranked_ones_leave_at_once_when_nothing_waits_and_first_when_something_does():
    wire = Wire()
    wire.send_ranked(cast(1), 1)
    assert wire.ids == []
    wire.open()
    assert wire.ids == [[1]]
    await turn(3)
    wire.send_ranked(cast(2), -1)
    assert wire.ids[1:] == [[2]]  # idle: at once
    wire.send(cast(3))
    wire.send_ranked(cast(4), 1)
    wire.send_ranked(cast(5), -1)
    wire.send_exempt(reply(6))
    await turn(2)
    assert wire.ids[2:] == [[6], [4], [3], [5]]
    assert wire.counters().queued_messages == wire.counters().queued_bytes == 0


@on_loop
async def test_ranked_ones_need_credit_and_count_as_queued():
    wire = Wire(Limits(outbox_messages_max=4, batch_messages_max=2))
    wire.open()
    wire.grant(1, 10_000)
    wire.send(cast(1))
    for number in range(2, 5):
        wire.send_ranked(cast(number, bytes(100)), number)
    assert not wire.full
    wire.send_ranked(cast(5), 5)
    assert wire.full
    assert wire.counters().queued_messages == 4
    assert wire.backlog == wire.counters().queued_bytes > 300
    await turn(2)
    assert wire.ids == [[1]]
    wire.grant(100, 100_000)
    assert wire.ids == [[1], [5], [4], [3], [2]]
    assert not wire.full


@on_loop
async def test_a_superseded_one_is_counted_and_leaves_no_trace():
    wire = Wire()
    for number in range(100):
        wire.send_ranked(cast(number, bytes(number)), 0, "speed")
    assert wire.counters().queued_messages == 1
    wire.open()
    assert wire.ids == [[99]]
    assert (wire.counters().superseded, wire.counters().queued_bytes) == (99, 0)


@on_loop
async def test_ranked_ones_expire_and_are_dropped_with_the_connection():
    wire = Wire()
    expired: list[int] = []
    past = asyncio.get_running_loop().time() - 1
    wire.send_ranked(cast(1), 1, "", past, lambda envelope: expired.append(envelope.id))
    wire.send_ranked(cast(2), 1)
    wire.open(room=1)
    assert (wire.ids, expired) == ([[2]], [1])
    wire.send_ranked(cast(3), 1)
    wire.send_ranked(cast(4), 0)
    wire.close()
    assert wire.counters().dropped == 2
    wire.send_ranked(cast(5), 1)
    assert wire.counters().queued_messages == 0


@on_loop
async def test_waiters_go_on_in_the_order_of_waiting():
    wire = Wire(Limits(outbox_messages_max=2, batch_messages_max=1))
    wire.send(cast(1))
    wire.send(cast(2))
    order: list[int] = []

    async def wait(number: int) -> None:
        await wire.wait_capacity()
        order.append(number)

    tasks = [asyncio.create_task(wait(number)) for number in range(50)]
    await turn()
    wire.open()
    await asyncio.gather(*tasks)
    assert order == list(range(50))


@on_loop
async def test_a_flood_does_not_starve_another_sender():
    wire = Wire(Limits(outbox_messages_max=2, batch_messages_max=1))

    async def send(numbers: range) -> None:
        for number in numbers:
            await wire.wait_capacity()
            wire.send(cast(number))

    tasks = [asyncio.create_task(send(numbers)) for numbers in (range(1, 41), range(100, 101))]
    while not all(it.done() for it in tasks):
        await turn(3)
        wire.open(room=1)
    assert wire.ids.index([100]) < 10


def chunked(room: int = 1000, **limits: Any) -> Wire:
    wire = Wire(Limits(chunk_bytes=100_000, frame_bytes_max=600_000, **limits), room)
    wire.use_payload_forms()
    wire.grant_bulk(0)
    return wire


def congested(granted: int = 0, **limits: Any) -> Wire:
    """Return an open wire on a link that has acknowledged nothing."""
    wire, window = Wire(Limits(**limits)), ChunkWindow()
    wire.use_payload_forms()
    wire.grant_bulk(granted)
    wire._sample_path = lambda now: window
    wire.open()
    return wire


@on_loop
async def test_a_small_call_passes_medium_calls_that_overfill_the_window():
    wire = congested()
    for number in range(1, 21):
        wire.send(Envelope(Kind.CALL, "big", number, 0, {MetaKey.PARTITION_KEY: "k"}, bytes(100_000)))
    wire.send(Envelope(Kind.CALL, "big", 21, 0, {MetaKey.PARTITION_KEY: "k"}, NIL))
    wire.send(Envelope(Kind.CALL, "small", 99, 0, None, NIL))
    await turn(3)
    assert wire.delivered == [1, 99]
    wire._sample_path = lambda now: None
    await until(lambda: len(wire.delivered) == 22)
    assert wire.delivered == [1, 99, *range(2, 22)]


@on_loop
async def test_medium_calls_keep_their_place_among_the_messages_for_their_service():
    wire = congested()
    for number, size in enumerate([900_000, 200_000, 1, 70_000, 1], 1):
        wire.send(Envelope(Kind.CAST if number == 5 else Kind.CALL, "big", number, 0, None, bytes(size)))
    wire.send(Envelope(Kind.CALL, "small", 99, 0, None, NIL))
    await turn(3)
    wire._sample_path = lambda now: None
    await until(lambda: len(wire.delivered) == 6)
    assert wire.delivered == [99, 1, 2, 3, 4, 5]


@pytest.mark.parametrize(("to", "granted", "large"), [("fdn.request", 0, 0), ("big", 1000, 0), ("big", 0, 4)])
@on_loop
async def test_a_medium_call_stays_whole_if_its_transfer_would_wait_for_more_than_the_link(to, granted, large):
    wire = congested(granted)
    for number in range(large):
        wire.send(Envelope(Kind.CALL, "big", 10 + number, 0, None, bytes(3_000_000)))
    wire.send(Envelope(Kind.CALL, to, 1, 0, None, bytes(200_000)))
    await turn(3)
    assert wire.delivered == [1]


async def with_held_replies(**limits: Any) -> Wire:
    """Return a congested wire without credit. Reply 1 has overfilled its window, and the replies 2 to 30 wait."""
    wire = congested(**limits)
    wire.grant(1, 1)
    wire.send(cast(0))
    for number in range(1, 31):
        wire.send_exempt(Envelope(Kind.REPLY, "", number, 0, None, bytes(200_000)))
        await turn()
    return wire


@on_loop
async def test_a_small_reply_passes_medium_replies_that_need_no_credit_and_block_no_sender():
    wire = await with_held_replies()
    wire.send_exempt(Envelope(Kind.REPLY, "", 99, 0, None, NIL))
    await turn(3)
    assert wire.delivered == [0, 1, 99]
    assert wire.counters().queued_messages == 29
    assert wire.has_capacity(100)
    wire._sample_path = lambda now: None
    wire.send_exempt(Envelope(Kind.REPLY, "", 31, 0, None, bytes(200_000)))
    await until(lambda: len(wire.delivered) == 33)
    assert wire.delivered == [0, 1, 99, *range(2, 32)]
    assert wire.counters().queued_messages == 0


@pytest.mark.parametrize("kind", [Kind.CAST, Kind.REPLY])
@on_loop
async def test_small_messages_that_keep_the_window_full_do_not_starve_a_held_reply(kind):
    wire = congested()
    wire._sample_path(0).on_sent(1_000_000)
    wire.send_exempt(Envelope(Kind.REPLY, "", 99, 0, None, bytes(200_000)))
    send = wire.send if kind == Kind.CAST else wire.send_exempt
    for number in range(5):
        await turn(3)
        assert 99 not in wire.delivered
        send(Envelope(kind, "", number, 0, None, bytes(45_000)))
    await until(lambda: 99 in wire.delivered, timeout_s=5)


@on_loop
async def test_chunks_leave_the_window_to_a_held_reply():
    wire = congested()
    wire._sample_path(0).on_sent(100_000)
    wire.send_exempt(Envelope(Kind.REPLY, "", 1, 0, None, bytes(200_000)))
    wire.send(Envelope(Kind.CALL, "big", 2, 0, None, bytes(3_000_000)))
    await turn(3)
    assert wire.frames == []
    wire._sample_path = lambda now: None
    await until(lambda: sorted(wire.delivered) == [1, 2])


@on_loop
async def test_held_replies_leave_before_a_bye_and_before_a_lingering_close():
    greeted, closed = await with_held_replies(), await with_held_replies()
    greeted.send_exempt(Envelope(Kind.BYE, "", 31))
    closed.close(60)
    await until(lambda: closed.shut)
    assert greeted.delivered == list(range(32))
    assert closed.delivered == list(range(31))


@on_loop
async def test_held_replies_count_as_dropped_when_their_connection_ends():
    wire = await with_held_replies()
    wire.drop_queued("a test")
    wire.close()
    assert (wire.counters().dropped, wire.counters().queued_messages) == (29, 0)


@on_loop
async def test_the_oldest_held_replies_leave_beyond_the_limit():
    wire = await with_held_replies(exempt_bytes_max=4_000_000)
    await turn(3)
    assert wire.delivered == list(range(27))


@on_loop
async def test_small_messages_pass_between_the_chunks_of_a_large_one():
    wire = chunked(room=0)
    wire.send(cast(1, bytes(500_000)))
    for number in (2, 3):
        wire.send(Envelope(Kind.CAST, "other", number, 0, None, bytes(60_000)))
    wire.send_exempt(reply(4))
    wire.open()
    await turn(3)
    sizes = [[len(part) for part in parts] for parts in wire.attachments]
    # The answer, a piece; as much of small messages as the piece was; the other pieces, and last the message.
    assert sizes == [[], [100_000], [], [100_000], [100_000], [100_000], [100_000], []]
    assert wire.kinds[:4] == [[Kind.REPLY], [Kind.CHUNK], [Kind.CAST, Kind.CAST], [Kind.CHUNK]]


@on_loop
async def test_messages_with_the_same_key_keep_their_order_around_a_large_message():
    wire = chunked(room=0)
    key = {int(MetaKey.PARTITION_KEY): "k"}

    def keyed(number: int, size: int) -> Envelope:
        return Envelope(Kind.CAST, "t", number, 0, dict(key), bytes(size))

    for number, size in ((1, 10), (2, 300_000), (3, 10), (4, 300_000), (5, 10)):
        wire.send(keyed(number, size))
    wire.send(cast(6))
    wire.open()
    await turn(5)
    assert [number for number in wire.delivered if number != 6] == [1, 2, 3, 4, 5]
    assert wire.delivered.index(6) < 3  # another key, or none, does not wait
    assert wire.counters().queued_messages == 0


@pytest.mark.parametrize(("priority", "latest"), [(0, ""), (2, ""), (-1, ""), (0, "frame")])
@on_loop
async def test_order_holds_among_chunked_ranked_and_cancelled_messages(priority, latest):
    meta = None if latest else {int(MetaKey.PARTITION_KEY): "k"}
    for rng in map(random.Random, range(25)):
        wire, cancelled = chunked(room=0), set()
        for number in range(1, 31):
            body = bytes(rng.choice((10, 60_000, 60_000, 140_000)))
            envelope = Envelope(Kind.CAST if latest else Kind.CALL, "t", number, 0, meta, body)
            if priority or latest:
                wire.send_ranked(envelope, priority, latest)
            else:
                wire.send(envelope)
            if rng.random() < 0.2:
                cancelled.add(victim := rng.randrange(number))
                wire.withdraw((Kind.CALL,), victim)
            if rng.random() < 0.2:
                wire.open(rng.randint(1, 9))
                await turn()
        wire.open()
        await turn(5)
        delivered = wire.delivered
        assert delivered == sorted(delivered)
        assert set(delivered) >= ({30} if latest else set(range(1, 31)) - cancelled)
        assert (wire.counters().queued_messages, wire.backlog) == (0, 0)


def must_precede(first: Envelope, second: Envelope) -> bool:
    """The guarantee of order, for two messages in their order of sending."""
    if first.meta and first.meta == second.meta:
        return True
    is_one_way = first.kind in (Kind.CAST, Kind.EVENT)
    return is_one_way and first.to == second.to and (first.kind == Kind.EVENT) == (second.kind == Kind.EVENT)


@on_loop
async def test_every_mix_of_sizes_targets_and_keys_keeps_the_guaranteed_order():
    for rng in map(random.Random, range(60)):
        wire, sent, cancelled = chunked(room=0), {}, set()
        wire._takes_whole = mock.Mock(return_value=rng.random() < 0.5)
        for number in range(1, 41):
            meta = rng.choice((None, None, {int(MetaKey.PARTITION_KEY): rng.choice("jk")}))
            kind = rng.choice((Kind.CAST, Kind.CAST, Kind.EVENT, Kind.CALL))
            sent[number] = Envelope(kind, rng.choice("ab"), number, 0, meta, bytes(rng.choice((10, 70_000, 250_000))))
            wire.send(sent[number])
            if rng.random() < 0.2:
                cancelled.add(victim := rng.randrange(number))
                wire.withdraw((Kind.CALL,), victim)
            if rng.random() < 0.2:
                wire.open(rng.randint(1, 9))
                await turn()
        wire.open()
        await turn(5)
        delivered = wire.delivered
        assert set(delivered) >= sent.keys() - cancelled
        for early, late in itertools.combinations(delivered, 2):
            assert not (late < early and must_precede(sent[late], sent[early]))
        assert (wire.counters().queued_messages, wire.backlog) == (0, 0)


@on_loop
async def test_a_large_message_yields_to_every_message_that_order_lets_pass():
    wire = chunked(room=0)
    wire.send(Envelope(Kind.CAST, "a", 1, 0, None, bytes(500_000)))
    key = {int(MetaKey.PARTITION_KEY): "k"}
    wire.send(Envelope(Kind.CALL, "b", 2, 0, key, bytes(500_000)))
    wire.send(Envelope(Kind.CALL, "b", 7, 0, key))
    wire.send(Envelope(Kind.CALL, "a", 3))
    wire.send(Envelope(Kind.CALL, "b", 4))
    wire.send(Envelope(Kind.CAST, "b", 5))
    wire.send_ranked(Envelope(Kind.CAST, "a", 6), 1)
    wire.open()
    await turn(5)
    assert sorted(wire.delivered[:3]) == [4, 5, 6]
    assert wire.delivered.index(1) < wire.delivered.index(3)


@on_loop
async def test_latest_replaces_large_messages_and_their_followers_that_have_not_begun():
    wire = chunked(room=1)
    wire.open(1)
    for number, size in enumerate((500_000, 500_000, 10, 10, 500_000), 1):
        wire.send_ranked(Envelope(Kind.EVENT, "a", number, 0, None, bytes(size)), 0, "frame")
    wire.open()
    await turn(5)
    assert (wire.delivered, wire.counters().superseded) == ([1, 5], 3)


@on_loop
async def test_a_cancelled_call_sends_no_further_chunk():
    wire = chunked(room=2)
    wire.open(2)
    wire.send(Envelope(Kind.CALL, "t", 7, 0, None, bytes(500_000)))
    assert len(wire.frames) == 2
    wire.send_exempt(Envelope(Kind.CANCEL, "", 7))
    wire.open()
    await turn(3)
    assert [kinds[0] for kinds in wire.kinds[2:]] == [Kind.CANCEL, Kind.CHUNK]
    assert wire.attachments[-1] == ()  # says that it is given up
    assert wire.counters().transfers == 0


@on_loop
async def test_chunks_leave_a_quarter_of_the_credit_to_small_messages():
    wire = chunked()
    wire.open()
    wire.grant(1000, 400_000)
    wire.send(cast(1, bytes(1_000_000)))
    await turn(3)
    assert len(wire.frames) == 3
    wire.send(Envelope(Kind.CAST, "other", 2, 0, None, bytes(50_000)))
    await turn(3)
    assert wire.kinds[3] == [Kind.CAST]
    wire.grant(1000, 2_000_000)
    await turn(3)
    assert wire.delivered == [2, 1]


@on_loop
async def test_senders_of_large_messages_wait_for_capacity_and_others_do_not():
    wire = chunked(room=0, outbox_bulk_bytes_max=400_000)
    wire.send(cast(1, bytes(300_000)))
    wire.send(cast(2, bytes(300_000)))
    assert (wire.full, wire.bulk_full, wire.has_capacity(10), wire.has_capacity(200_000)) == (False, True, True, False)
    await wire.wait_capacity(10)
    waiting = asyncio.ensure_future(wire.wait_capacity(200_000))
    await turn(2)
    assert not waiting.done()
    wire.open()
    await waiting
    assert not wire.bulk_full


@on_loop
async def test_a_refused_transfer_is_given_back_and_the_next_goes_on():
    wire = chunked(room=1)
    wire.open(1)
    wire.send(Envelope(Kind.CALL, "t", 7, 0, {2: "k"}, bytes(300_000)))
    wire.send(Envelope(Kind.CALL, "t", 8, 0, {2: "k"}, bytes(10)))
    message = wire.on_refused(1)
    assert message is not None
    assert (message.kind, message.id) == (Kind.CALL, 7)
    assert wire.on_refused(1) is None
    wire.open()
    await turn(3)
    assert wire.delivered == [8]
    assert wire.counters().transfers_refused == 1


@on_loop
async def test_a_large_message_that_is_late_is_given_up_and_handed_back():
    wire = chunked(room=1)
    wire.open(1)
    late: list[int] = []
    now = asyncio.get_running_loop().time()
    wire.send(cast(1, bytes(300_000)), now + 0.001, lambda envelope: late.append(envelope.id))
    wire._now = lambda: now + 1
    wire.open()
    await turn(3)
    assert late == [1]
    assert wire.counters().expired == 1
    assert wire.delivered == []


@on_loop
async def test_pacing_holds_back_only_chunks():
    wire = chunked(bulk_bytes_per_s=100_000.0)
    wire.open()
    wire.send(cast(1, bytes(300_000)))
    wire.send(Envelope(Kind.CAST, "other", 2))
    await turn(5)
    assert wire.delivered == [2]
    assert len(wire.frames) == 2
    started = wire._now()
    for second in range(1, 4):
        now = started + second
        wire._now = lambda now=now: now  # type: ignore[misc]
        wire._on_pace()
        await turn(3)
    assert wire.delivered == [2, 1]


@on_loop
async def test_large_replies_are_bounded_and_a_lost_connection_drops_them():
    wire = chunked(room=0, exempt_bulk_bytes_max=500_000)
    for number in (1, 2, 3):
        wire.send_exempt(reply(number, bytes(300_000)))
    assert wire.counters().transfers == 1
    wire._shut_down()
    assert wire.counters().dropped == 3
    assert wire.counters().transfers_bytes == 0


@on_loop
async def test_a_large_message_is_refused_where_it_can_never_go():
    wire = chunked(transfer_bytes_max=400_000)
    with pytest.raises(OversizedEnvelope):
        wire.send(cast(1, bytes(500_000)))


# -- runs


class RunsWire(Wire):
    """An open wire that sends runs."""

    def __init__(self, limits: Limits | None = None) -> None:
        super().__init__(limits)
        self.use_payload_forms()
        self.open()

    @property
    def messages(self) -> list[list[Any]]:
        """What each frame holds."""
        return [
            [(envelope.kind, envelope.to, msgspec.msgpack.decode(envelope.body)) for envelope in decode_batch(frame)[0]]
            for frame in self.frames
        ]


def packed(value: object) -> msgspec.Raw:
    return msgspec.Raw(msgspec.msgpack.encode(value))


@on_loop
async def test_casts_to_one_address_leave_as_one_envelope_and_nothing_overtakes_them():
    wire = RunsWire()
    one, other = "log.write", "log.flush"
    for number in range(4):
        wire.send_plain(Kind.CAST, one, packed(number))
    wire.send(Envelope(Kind.CALL, one, 7, body=packed(4)))
    for number in (5, 6):
        wire.send_plain(Kind.CAST, one, packed(number))
    wire.send_plain(Kind.CAST, other, None)
    wire.send_plain(Kind.CAST, one, packed(7))
    assert wire.counters().queued_messages == 8
    await turn()
    assert wire.messages == [
        [(Kind.CAST, one, 0)],  # the first of an idle period waits for no others
        [
            (Kind.RUN, one, [1, 2, 3]),
            (Kind.CALL, one, 4),
            (Kind.RUN, one, [5, 6]),
            (Kind.CAST, other, None),
            (Kind.CAST, one, 7),
        ],
    ]
    assert wire.counters().messages_sent == 9


@on_loop
async def test_each_message_of_a_run_counts_for_credit_and_for_the_bounds():
    wire = RunsWire(Limits(batch_messages_max=4, outbox_messages_max=4))
    wire.grant(5, 1 << 20)
    to = "log.write"
    for number in range(12):
        wire.send_plain(Kind.CAST, to, packed(number))
    assert wire.full
    assert [body for frame in wire.messages for _, _, body in frame] == [0, [1, 2, 3, 4]]
    wire.grant(100, 1 << 20)
    await turn()
    assert [body for frame in wire.messages for _, _, body in frame] == [0, [1, 2, 3, 4], [5, 6, 7, 8], [9, 10, 11]]
    assert not wire.full
    wire.send_plain(Kind.CAST, to, None)
    wire.close()
    assert wire.counters().dropped == 1


@on_loop
async def test_a_peer_that_takes_no_runs_gets_casts():
    wire = Wire()
    wire.open()
    to = "log.write"
    for number in range(3):
        wire.send_plain(Kind.CAST, to, packed(number))
    await turn()
    assert wire.kinds == [[Kind.CAST], [Kind.CAST] * 2]


@on_loop
async def test_a_run_ends_with_its_batch_and_large_bodies_are_in_none():
    wire = RunsWire(Limits(batch_bytes_max=4096))
    to = "log.write"
    for size in (1, 3000, 3000, 5000, 1):
        wire.send_plain(Kind.CAST, to, bytes(size))
    await turn()
    sizes = [(kind, len(body)) for frame in wire.messages for kind, _, body in frame]
    assert sizes == [(Kind.CAST, size) for size in (1, 3000, 3000, 5000, 1)]


@on_loop
async def test_a_body_above_the_frame_limit_with_a_small_attachment_reaches_a_node_of_this_host():
    wire = Wire()
    wire.use_payload_forms()
    wire.grant_bulk(0)
    wire.set_lender(mock.Mock())
    wire.open()
    wire.send(Envelope(Kind.CAST, "t", 7, 0, None, Parcel(packed("x" * 17_000_000), [bytes(70_000)])))
    assert wire.delivered == [7]


@on_loop
async def test_a_value_with_latest_stays_replaceable_while_the_window_is_full():
    wire = congested()
    for number in range(1, 11):
        wire.send_ranked(Envelope(Kind.EVENT, "camera", number, 0, None, bytes(50_000)), 0, "frame")
        await turn(2)
    wire.send_ranked(Envelope(Kind.EVENT, "stop", 99, 0, None, NIL), 4)
    await until(lambda: 99 in itertools.chain(*wire.ids))
    wire._sample_path = lambda now: None
    await until(lambda: [10] in wire.ids)
    assert wire.ids == [[1], [2], [3], [99], [10]]
