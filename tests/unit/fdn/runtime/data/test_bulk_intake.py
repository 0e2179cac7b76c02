import logging
from typing import Any, cast

import msgspec
import pytest

from fdn.runtime.data.chunk_receiver import BULK, ChunkReceiver, read_bulk_credit
from fdn.runtime.data.flow_credit import FlowTicket
from fdn.runtime.links.sessions import Session
from fdn.transports.limits import Limits
from fdn.transports.parcel import Parcel
from fdn.transports.wire.batch import encode_batch
from fdn.transports.wire.envelope import Envelope, Kind

LIMITS = Limits(transfer_bytes_max=1000, bulk_window_bytes=400, transfers_max=1)


class Peer:
    """What a session is to the intake."""

    peer = "n2-0000000000000002"
    filter = None

    def __init__(self) -> None:
        self.answers: list[Envelope] = []
        self.hello = type("Said", (), {"epoch": 7})

    def reply(self, envelope: Envelope) -> None:
        self.answers.append(envelope)


class Taken:
    def __init__(self) -> None:
        self.envelopes: list[Envelope] = []
        self.tickets: list[FlowTicket] = []

    def __call__(self, session: Session, envelope: Envelope, ticket: FlowTicket) -> None:
        ticket.held += 1
        self.envelopes.append(envelope)
        self.tickets.append(ticket)


def on_dispatched(ticket: FlowTicket) -> None:
    assert ticket.credit is not None
    ticket.credit.tickets[ticket.target] = ticket
    ticket.release()


def raw(value: object) -> msgspec.Raw:
    return msgspec.Raw(msgspec.msgpack.encode(value))


def chunk(transfer: int, size: int) -> Envelope:
    return Envelope(Kind.CHUNK, "", transfer, 0, None, Parcel(raw([size, 0, size, 0]), [memoryview(bytes(size))]))


def end(transfer: int, kind: int = Kind.CAST) -> Envelope:
    inner = encode_batch((Envelope(kind, "t", 5, 0, {6: [0]}, raw(msgspec.msgpack.Ext(1, b"\0\0"))),))[2:]
    return Envelope(Kind.CHUNK, "", transfer, 0, None, raw(inner))


@pytest.fixture
def taken() -> Taken:
    return Taken()


@pytest.fixture
def intake(taken: Taken) -> ChunkReceiver:
    return ChunkReceiver(LIMITS, {Kind.CAST: cast(Any, taken)}, float, on_dispatched)


@pytest.fixture
def peer() -> Any:
    return Peer()


def test_a_whole_message_goes_to_its_handler_and_more_is_granted_once_it_is_taken_up(
    intake: ChunkReceiver, taken: Taken, peer: Any
):
    intake.on_chunk(peer, chunk(1, 300))
    intake.on_chunk(peer, end(1))
    [envelope], [ticket] = taken.envelopes, taken.tickets
    assert len(envelope.body) > 300
    assert peer.answers == []
    ticket.release()
    [grant] = peer.answers
    assert (grant.kind, grant.to, grant.id) == (Kind.CREDIT, BULK, 0)
    assert msgspec.msgpack.decode(grant.body) == [7, 700]
    assert intake.stats().held_bytes == 0


def test_a_refusal_is_reported_to_the_sender_and_logged_ever_more_rarely(
    intake: ChunkReceiver, peer: Any, caplog: pytest.LogCaptureFixture
):
    with caplog.at_level(logging.WARNING):
        for number in range(1, 9):
            intake.on_chunk(peer, chunk(number, 2000))
    refusals = [each for each in peer.answers if each.id]
    assert [each.id for each in refusals] == list(range(1, 9))
    said = read_bulk_credit(refusals[0])
    assert said is not None
    assert said[0] == 7
    assert "2000 bytes" in str(said[1])
    assert len(caplog.records) == 4
    assert intake.stats().refused == 8


def test_unhandled_messages_and_nested_chunks_are_dropped(intake: ChunkReceiver, taken: Taken, peer: Any):
    for number, kind in enumerate((Kind.EVENT, Kind.CHUNK), 1):
        intake.on_chunk(peer, chunk(number, 10))
        intake.on_chunk(peer, end(number, kind))
    assert taken.envelopes == []
    assert intake.stats().held_bytes == 0


def test_a_lost_connection_drops_what_was_not_whole_and_keeps_the_count(intake: ChunkReceiver, taken: Taken, peer: Any):
    intake.on_chunk(peer, chunk(1, 300))
    intake.on_chunk(peer, end(1))
    intake.on_chunk(peer, Envelope(Kind.CHUNK, "", 2, 0, None, Parcel(raw([99, 0, 99, 0]), [memoryview(b"a")])))
    intake.session_closed(peer)
    stats = intake.stats()
    assert (stats.whole, stats.lost, stats.open) == (1, 1, 0)
    taken.tickets[0].release()  # its handler is done only now
    assert peer.answers == []
    another = cast(Any, Peer())
    for number in (1, 2):
        intake.on_chunk(another, chunk(number, 300))
        intake.on_chunk(another, end(number))
    assert intake.stats().whole == 3


def test_a_sender_that_announces_and_sends_nothing_yields_its_capacity(taken: Taken):
    now = [0.0]
    limits = Limits(transfer_bytes_max=1 << 20, bulk_window_bytes=1 << 20, assembly_bytes_max=2 << 20)
    intake = ChunkReceiver(limits, {Kind.CAST: cast(Any, taken)}, lambda: now[0], on_dispatched)
    greedy, honest, other = (cast(Any, Peer()) for _ in range(3))

    def begin(peer: Any, number: int, comes: int, size: int = 1 << 20) -> None:
        piece = Parcel(raw([size, 0, size, 0]), [memoryview(bytes(comes))])
        intake.on_chunk(peer, Envelope(Kind.CHUNK, "", number, 0, None, piece))

    def refused(peer: Any) -> list[int]:
        return [each.id for each in peer.answers if each.id]

    begin(greedy, 1, 1)
    begin(other, 1, 512 * 1024)
    begin(honest, 1, 1000)
    assert refused(honest) == [1]  # nobody can be told from those who have only begun
    now[0] = 2.0
    begin(honest, 2, 1 << 20)
    intake.on_chunk(honest, end(2))
    assert (refused(greedy), refused(other), refused(honest)) == ([1], [], [1])
    assert len(taken.envelopes) == 1


def test_an_invalid_credit_is_ignored():
    for body in (None, [1], [1, 2.5], "x", [1, 2, 3]):
        assert read_bulk_credit(Envelope(Kind.CREDIT, BULK, body=raw(body))) is None


def test_memory_is_given_back_when_idle(intake: ChunkReceiver, peer: Any):
    intake.on_chunk(peer, Envelope(Kind.CHUNK, "", 2, 0, None, Parcel(raw([99, 0, 99, 0]), [memoryview(b"a")])))
    intake.session_closed(peer)
    assert intake.pooled_bytes > 0
    intake.trim()
    intake.trim()
    assert intake.pooled_bytes == 0
