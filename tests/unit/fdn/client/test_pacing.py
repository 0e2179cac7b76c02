"""Between a client and a node on another host, small messages pass large calls and large replies."""

import asyncio

import msgspec
import pytest

from fdn.client.chunks import ChunkReader
from fdn.client.client_send_queue import PING, ClientSendQueue, ConnectionCredit, QueuedEnvelope
from fdn.client.codec import TO_CALLEE, Kind, Meta, decode, encode
from fdn.messages.conflation import LATEST
from fdn.testing import until, virtual
from fdn.transports.limits import Limits
from fdn.transports.parcel import Parcel
from fdn.transports.reply_batching import ListenerSender, SendOutcome
from fdn.transports.wire.envelope import Envelope
from tests.unit.fdn.client.virtual import opened

VALUE = bytes(range(250)) * 40_000
LARGE = encode(VALUE)
MEDIUM = encode(VALUE[:200_000])
WELCOME = {"frame_bytes_max": 2**24, "body_bytes_max": 2**30}


class Path:
    """A window that takes `chunks` further chunks, and the messages that have arrived whole."""

    poll_s = 0.01

    def __init__(self):
        self.chunks = 1
        self.arrived = []
        self.outcome = SendOutcome.SENT
        self._reader = ChunkReader()

    @property
    def chunk_bytes(self):
        return 100_000 if self.chunks > 0 else 0

    @property
    def numbers(self):
        return [it.id for it in self.arrived]

    def has_space(self, size):
        return size <= self.chunks * 100_000

    def on_sent(self, size):
        self.chunks -= 1

    def write(self, source, frame, attachments):
        if self.outcome is SendOutcome.SENT:
            envelopes = decode(frame, attachments := [*map(bytes, attachments)])
            is_chunk = envelopes[0].kind == Kind.CHUNK
            self.arrived += map(opened, self._reader.on_batch(envelopes, attachments) if is_chunk else envelopes)
        return self.outcome

    def queue(self, *messages, welcome=WELCOME):
        queue = ClientSendQueue()
        queue.on_welcome(welcome)
        queue.sample_window = lambda now: self
        for message in messages:
            queue.put(message)
        return queue

    def carry(self, queue, chunks):
        self.chunks, queue.resumes_at = chunks, 0.0
        while frame := queue.next_batch(ConnectionCredit((0, 0), 0), 1.0):
            self.write(b"", *((frame, ()) if isinstance(frame, bytes) else (frame[0], frame[1:])))
        return self.numbers

    def sender(self, **limits):
        sender = ListenerSender(asyncio.get_running_loop(), Limits(**limits), self.write)
        sender.pace(b"a", lambda now: self)
        return sender


def call(number, body=b"\xc0", to="", meta=None):
    return QueuedEnvelope(Kind.CALL, to or f"service{number}", number, body, meta=meta)


def reply(sender, number, body=LARGE, kind=Kind.REPLY):
    body = body if isinstance(body, Parcel) else msgspec.Raw(body)
    return sender.send(b"a", Envelope(kind, "", number, 0, None, body), takes_chunks=True)


def test_small_calls_pass_large_ones_and_a_ping_does_not():
    path = Path()
    queue = path.queue(call(1, LARGE), call(2, LARGE), call(3), call(4, to=PING))
    assert path.carry(queue, chunks=1) == [3]
    assert not queue.full
    assert path.carry(queue, chunks=1000) == [3, 1, 2, 4]
    assert path.arrived[1].body == VALUE
    assert not len(queue)


def cast(number, body=b"\xc0", to="shop.add", meta=None):
    return QueuedEnvelope(Kind.CAST, to, number, body, meta=meta)


def item(body, kind=Kind.ITEM):
    return QueuedEnvelope(kind, TO_CALLEE, 1, body)


KEY = {Meta.PARTITION_KEY: "k"}


@pytest.mark.parametrize("body", [MEDIUM, LARGE], ids=["medium", "large"])
@pytest.mark.parametrize(
    "make",
    [
        lambda body: [cast(1, body), cast(2), cast(3, body), cast(4, to="other"), call(5, to="shop.total@n1")],
        lambda body: [call(1, body, "shop.put"), call(2, to="shop.get"), call(3, body, "shop.put"), cast(4)],
        lambda body: [call(1, body, meta=KEY), cast(2, meta=KEY), call(3, to="shop")],
        lambda body: [call(1, body, meta={Meta.REQUEST_STREAM: True}), item(body), item(b"\x01"), item(b"", Kind.END)],
    ],
    ids=["casts", "calls", "key", "stream"],
)
def test_ordered_messages_keep_their_order_and_an_unrelated_call_passes_them(make, body):
    path, ordered = Path(), make(body)
    ordered[-1].body = b"\xc0"
    queue = path.queue(*ordered, call(9))
    assert path.carry(queue, chunks=1) == [9]
    path.carry(queue, chunks=1000)
    assert [(it.kind, it.id, encode(it.body)) for it in path.arrived[1:]] == [
        (it.kind, it.number, it.body) for it in ordered
    ]
    assert (len(queue), queue.has_backlog) == (0, False)


@pytest.mark.parametrize(("chunks", "arrived"), [(1, [99]), (1000, [*range(1, 51), 99])], ids=["thin", "fast"])
def test_a_small_call_passes_a_burst_of_medium_ones_unless_they_fit_the_window(chunks, arrived):
    path = Path()
    queue = path.queue(*(call(number, MEDIUM) for number in range(1, 51)), call(99))
    assert path.carry(queue, chunks) == arrived
    assert sorted(path.carry(queue, chunks=1000)) == [*range(1, 51), 99]


@pytest.mark.parametrize(
    ("first", "welcome"),
    [
        (call(1, LARGE), {}),
        (call(1, MEDIUM, to="fdn.request"), WELCOME),
        (cast(1, MEDIUM, meta={LATEST: "name"}), WELCOME),
        (cast(1, MEDIUM), WELCOME | {"bulk": 1000}),
    ],
    ids=["node without transfers", "system request", "latest", "no credit for transfers"],
)
def test_nothing_passes_a_message_that_is_not_paced(first, welcome):
    path = Path()
    assert path.carry(path.queue(first, call(2), welcome=welcome), chunks=1) == [1, 2]


def test_a_paced_cast_and_its_run_of_followers_outlast_their_connection_and_hold_a_ping_back():
    path, successor = Path(), Path()
    queue = path.queue(cast(0, LARGE))
    for body in (b"\x01", b"\x02"):
        queue.put_one_way(Kind.CAST, "shop.add", body)
    path.carry(queue, chunks=1)
    assert queue.has_queued_one_way
    queue.put_one_way(Kind.CAST, "shop.add", b"\x03")
    queue.put(call(4, to=PING))
    assert not path.carry(queue, chunks=1)
    queue.on_lost()
    queue.on_welcome(WELCOME)
    queue.sample_window = lambda now: successor
    successor.carry(queue, chunks=1)
    successor.carry(queue, chunks=1000)
    assert [it.body for it in successor.arrived] == [VALUE, [1, 2], 3, None]
    assert (queue.unconfirmed, len(queue)) == (4, 0)


@virtual
async def test_a_small_reply_passes_a_burst_of_medium_ones():
    path = Path()
    sender = path.sender()
    for number in range(50):
        reply(sender, number, MEDIUM)
    reply(sender, 99, b"\xc0")
    assert path.numbers == [99]
    path.chunks = 1000
    await until(lambda: len(path.arrived) == 51)
    assert {it.body for it in path.arrived[1:]} == {VALUE[:200_000]}


def test_a_flood_of_small_calls_does_not_starve_a_large_one():
    path = Path()
    queue = path.queue(call(1, LARGE), *(call(number, encode(bytes(50_000))) for number in range(2, 100)))
    assert 0 < len(path.carry(queue, chunks=1)) < 5


def test_a_half_sent_call_goes_whole_to_the_next_node_unless_it_is_cancelled():
    path, successor = Path(), Path()
    queue = path.queue(call(1, LARGE), cancelled := call(2, LARGE))
    path.carry(queue, chunks=3)
    cancelled.dropped = True
    queue.on_lost()
    queue.on_welcome(WELCOME)
    queue.sample_window = lambda now: successor
    assert successor.carry(queue, chunks=1000) == [1]
    assert successor.arrived[0].body == VALUE


@virtual
async def test_a_large_reply_follows_earlier_messages_and_lets_later_ones_pass():
    path = Path()
    sender = path.sender()
    for number, body in enumerate([b"\xc0", b"\xc0", LARGE, LARGE, b"\xc0"]):
        assert reply(sender, number, body) is SendOutcome.SENT
    await until(lambda: path.numbers == [0, 1, 4])
    path.chunks, path.outcome = 1000, SendOutcome.FULL
    await asyncio.sleep(1)
    path.outcome = SendOutcome.SENT
    await until(lambda: len(path.arrived) == 5)
    assert [it.body for it in path.arrived[3:]] == [VALUE, VALUE]


@virtual
async def test_a_bye_follows_a_snapshot_of_the_large_reply():
    path, memory = Path(), bytearray(VALUE)
    sender = path.sender()
    reply(sender, 1, Parcel.of_buffer(memoryview(memory)))
    memory[-3:] = b"new"
    reply(sender, 2, b"\xc0", Kind.BYE)
    assert path.numbers == [1, 2]
    assert path.arrived[0].body == VALUE


@virtual
async def test_waiting_replies_are_bounded_and_end_with_their_client():
    path = Path()
    sender = path.sender(answers_bytes_max=2 * len(LARGE))
    assert [reply(sender, number) for number in range(3)] == [SendOutcome.SENT, SendOutcome.SENT, SendOutcome.FULL]
    path.chunks, path.outcome = 1, SendOutcome.GONE
    await until(lambda: sender.refused == 3)


def test_a_value_with_latest_stays_replaceable_while_the_window_is_full():
    path, queue, credit = Path(), ClientSendQueue("events"), ConnectionCredit((0, 0), 0)
    queue.sample_latest_window = lambda now: path
    for n in range(5):
        queue.put(QueuedEnvelope(Kind.EVENT, "camera", 0, encode(n), meta={LATEST: "frame"}))
        if frame := queue.next_batch(credit, 1.0):
            path.write(b"", frame, ())
    assert queue.resumes_at == 1.0 + path.poll_s
    path.chunks = 1
    path.write(b"", queue.next_batch(credit, 2.0), ())
    assert [it.body for it in path.arrived] == [0, 4]
