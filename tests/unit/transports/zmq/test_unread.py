"""Whatever peers send, and however rarely a loop runs: what nobody has read has a bound."""

import asyncio
import contextlib
import os
import random
import socket
import time

import pytest
import zmq

from fdn.transports.channel import Channel
from fdn.transports.limits import Limits
from fdn.transports.transport import EventKind, Listener
from fdn.transports.wire.batch import encode_batch
from fdn.transports.zmq import ZmqTransport
from fdn.transports.zmq.unread_limit import (
    ConnectionTally,
    ListenerTallies,
    UnreadLimit,
    received_bytes,
    resident,
    shut_down_connection,
    traffic,
)
from fdn.transports.zmq.unread_watchdog import watch
from tests.unit.transports.harness import Dialled, Inbox, Rig, cast, scenario

KIB = 1024
MIB = 1024 * KIB
LIMITS = Limits(unread_bytes_max=512 * KIB)
GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x00NULL" + bytes(48)
READY = b"\x05READY\x0bSocket-Type\x00\x00\x00\x06DEALER"


@pytest.fixture
def rig(monkeypatch: pytest.MonkeyPatch) -> Rig:
    monkeypatch.setattr(watch, "check", lambda: None)  # each test decides when connections are closed
    return Rig("zmq")


async def arrived(port: int, octets: int) -> None:
    """Wait until the connections of a port that are open have brought so much."""

    def have() -> bool:
        return sum(count for _, count in traffic().get(port, {}).values()) >= octets

    def wait() -> None:
        gives_up_at = time.monotonic() + 20
        while not have() and time.monotonic() < gives_up_at:
            time.sleep(0.01)  # the system tells nobody

    await asyncio.to_thread(wait)
    assert have()


def _stuck(rig: Rig) -> tuple[ZmqTransport, Listener, int]:
    _, stuck = rig.parked(LIMITS)
    assert isinstance(stuck, ZmqTransport)
    listener = stuck.listen(Channel.DATA, "tcp://127.0.0.1:0", print)
    return stuck, listener, int(listener.endpoint.rpartition(":")[2])


@scenario
async def test_only_the_peer_that_floods_a_stalled_loop_is_disconnected(rig: Rig):
    stuck, listener, port = _stuck(rig)
    honest, hostile = Dialled(rig.transport(), listener.endpoint), Dialled(rig.transport(), listener.endpoint)
    await honest.connected()
    await hostile.connected()
    honest.connection.send(cast(1, bytes(100 * KIB)))
    for number in range(4):
        hostile.connection.send(cast(number, bytes(100 * KIB)))
    await arrived(port, 500 * KIB)
    stuck.close_flooders(traffic())
    assert not stuck.is_full  # there is room yet
    hostile.connection.send(cast(4, bytes(100 * KIB)))
    await arrived(port, 600 * KIB)
    stuck.close_flooders(traffic())
    await hostile.events.kind(EventKind.CLOSED)
    assert EventKind.CLOSED not in honest.events.kinds
    assert listener.stats().turned_away == 1
    assert stuck.is_full  # what it has brought is still here


@scenario
async def test_many_that_bring_little_each_are_bounded_together(rig: Rig):
    stuck, listener, port = _stuck(rig)
    many = [await Dialled(rig.transport(), listener.endpoint).connected() for _ in range(12)]
    for number, dialled in enumerate(many):
        dialled.connection.send(cast(1, bytes((50 + number) * KIB)))
    await arrived(port, sum(50 + number for number in range(12)) * KIB)
    stuck.close_flooders(traffic())
    count = listener.stats().turned_away
    assert 0 < count < 12  # as many as hold a multiple of what is too much
    for dialled in many[-count:]:
        await dialled.events.kind(EventKind.CLOSED)
    stuck.close_flooders(traffic())
    assert listener.stats().turned_away == count  # nothing more has come, so nobody else has to go
    assert EventKind.CLOSED not in many[0].events.kinds


@scenario
async def test_a_message_that_never_ends_is_noticed_by_a_loop_that_sees_nothing_of_it(rig: Rig):
    transport = rig.transport(LIMITS)
    assert isinstance(transport, ZmqTransport)
    inbox = Inbox()
    listener = transport.listen(Channel.DATA, "tcp://127.0.0.1:0", inbox)
    port = int(listener.endpoint.rpartition(":")[2])
    honest = Dialled(rig.transport(), listener.endpoint)
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(GREETING)
    await reader.readexactly(64)
    writer.write(b"\x04" + bytes([len(READY)]) + READY)
    numbers = iter(range(1, 100))
    sent = 0
    while not transport.is_full:
        for _ in range(10):
            writer.write(b"\x03" + (10 * KIB).to_bytes(8, "big") + bytes(10 * KIB))  # and more to come
        sent += 100 * KIB
        assert sent < 2 * MIB
        await arrived(port, sent)
        honest.connection.send(cast(next(numbers)))  # messages of others are read meanwhile
        await inbox.count(sent // (100 * KIB))
        transport.close_flooders(traffic())
    with contextlib.suppress(ConnectionResetError):
        while await reader.read(100):
            pass
    honest.connection.send(cast(100))
    await inbox.until(lambda: 100 in inbox.ids)
    writer.close()


@scenario
async def test_a_listener_that_floods_its_dialler_is_disconnected(rig: Rig):
    loop, stuck = rig.parked(LIMITS)
    assert isinstance(stuck, ZmqTransport)
    with zmq.Context() as context, context.socket(zmq.ROUTER) as hostile:
        hostile.linger = 0
        port = hostile.bind_to_random_port("tcp://127.0.0.1")

        async def dial() -> Dialled:
            dialled = await Dialled(stuck, f"tcp://127.0.0.1:{port}").connected()
            dialled.connection.send(cast(1))
            return dialled

        dialled = await asyncio.to_thread(loop.run_until_complete, dial())
        source, _ = await asyncio.to_thread(hostile.recv_multipart)
        here = next(at for at, found in traffic().items() if any(received_bytes(each, port) for each in found))
        hostile.send_multipart([source, bytes(600 * KIB)])
        await arrived(here, 600 * KIB)
        stuck.close_flooders(traffic())
        await asyncio.to_thread(loop.run_until_complete, dialled.events.kind(EventKind.CLOSED))


@scenario
async def test_a_connection_that_is_still_dialling_counts_no_bytes(rig: Rig):
    transport = rig.transport()
    assert isinstance(transport, ZmqTransport)
    dialled = Dialled(transport, rig.nowhere())
    transport.close_flooders(traffic())
    await dialled.events.kind(EventKind.REFUSED)


@scenario
async def test_read_data_is_counted_to_the_octet(rig: Rig):
    inbox = Inbox()
    transport = rig.transport(LIMITS)
    assert isinstance(transport, ZmqTransport)
    listener = transport.listen(Channel.DATA, "tcp://127.0.0.1:0", inbox)
    rng = random.Random(1)
    with zmq.Context() as context, context.socket(zmq.DEALER) as dealer:
        dealer.connect(listener.endpoint)
        for _ in range(2000):
            sizes = [rng.choice((0, 1, 100, 255, 256, 1000)) for _ in range(rng.choice((1, 1, 2, 5)))]
            await asyncio.to_thread(dealer.send_multipart, [bytes(size) for size in sizes])
        await asyncio.to_thread(dealer.send, encode_batch([cast(1)]))
        await inbox.until(lambda: 1 in inbox.ids)
        [tally] = listener._tallies._open.values()
        transport.close_flooders(traffic())
        assert 0 < tally.received - tally._read < 1000  # the greeting


def test_growth_of_unread_data_disconnects_the_contributing_connections() -> None:
    """A thousand connections, each with as much as the others, while nothing is read."""
    for share in (1, 4, 40):  # KiB that each brings between two looks
        unread, held, left, most = UnreadLimit(256 * MIB), dict.fromkeys(range(1000), 0), 0, 0
        while held:
            for each in held:
                held[each] += share * KIB
            most = max(most, left + sum(held.values()))
            for each in unread.choose_to_close(held, left):
                left += held.pop(each)
        assert most < 256 * MIB * 4 / 3 + 1000 * share * KIB * 2


def test_a_connection_with_little_unread_data_stays_when_nothing_more_comes() -> None:
    unread = UnreadLimit(100)
    held = {1: 10, 2: 5, 3: 90}
    assert unread.choose_to_close(held, 0) == [3]
    assert unread.is_full
    del held[3]
    assert unread.choose_to_close(held, 90) == []
    assert unread.choose_to_close(held, 0) == []
    assert not unread.is_full


def test_tiny_messages_count_as_what_they_take() -> None:
    tally = ConnectionTally(with_keys=False, now=0.0)
    for _ in range(10):
        tally.on_read(bytes(10))
    tally.received = 100 * KIB
    assert tally.unread_bytes(0.0) > 1000 * KIB


def test_unread_data_of_an_ended_connection_counts_until_all_was_read() -> None:
    tallies = ListenerTallies("tcp://127.0.0.1:7", with_keys=False, now=lambda: 0.0)
    tallies.begin(b"a", 3)
    assert tallies.measure({7: {3: ("127.0.0.1", 100 * KIB)}}, was_empty=False) == ({3: 96 * KIB}, 0)
    assert tallies.measure({}, was_empty=False) == ({}, 96 * KIB)  # it has gone, and the loop has not heard of it
    tallies.on_ended(3)
    assert tallies.measure({}, was_empty=False) == ({}, 96 * KIB)
    tally = tallies.of(b"a")
    assert tally is not None
    tally.on_read(bytes(50 * KIB))
    assert 0 < tallies.measure({}, was_empty=False)[1] < 60 * KIB
    assert tallies.measure({}, was_empty=True) == ({}, 0)


def test_a_descriptor_that_is_used_again_is_another_connection() -> None:
    tallies = ListenerTallies("tcp://127.0.0.1:7", with_keys=False, now=lambda: 0.0)
    tallies.begin(b"a", 3).on_read(bytes(100 * KIB))
    tallies.on_ended(3)
    assert tallies.measure({7: {3: ("127.0.0.1", 100 * KIB)}}, was_empty=False) == ({3: 96 * KIB}, 0)
    tallies.begin(b"b", 3).on_read(bytes(100 * KIB))
    assert tallies.measure({7: {3: ("127.0.0.1", 101 * KIB)}}, was_empty=False) == ({3: 0}, 0)


def test_connections_of_another_address_are_not_ours() -> None:
    tallies = ListenerTallies("tcp://127.0.0.1:7", with_keys=False, now=lambda: 0.0)
    assert tallies.measure({7: {3: ("127.0.0.2", 100 * KIB)}}, was_empty=False) == ({}, 0)
    anywhere = ListenerTallies("tcp://0.0.0.0:7", with_keys=False, now=lambda: 0.0)
    assert anywhere.measure({7: {3: ("127.0.0.2", 100 * KIB)}}, was_empty=False) == ({3: 96 * KIB}, 0)


def test_a_peer_that_may_use_an_old_zmtp_is_not_counted() -> None:
    """Nobody tells which descriptor is his."""
    tallies = ListenerTallies("tcp://127.0.0.1:7", with_keys=False, now=lambda: 0.0)
    tallies.begin(b"old", None)
    tallies.begin(b"new", 4)
    found = {7: {3: ("127.0.0.1", 100 * KIB), 4: ("127.0.0.1", 100 * KIB)}}
    assert tallies.measure(found, was_empty=False) == ({4: 96 * KIB}, 0)


def test_of_connections_that_have_ended_no_more_than_some_are_remembered() -> None:
    tallies = ListenerTallies("tcp://127.0.0.1:7", with_keys=False, now=lambda: 0.0)
    for number in range(3000):
        tallies.begin(b"%d" % number, 3)
        tallies.on_ended(3)
    assert len(tallies._of) == len(tallies._ended) == 1024


def test_a_connection_that_ended_long_ago_is_forgotten() -> None:
    tallies = ListenerTallies("tcp://127.0.0.1:7", with_keys=False, now=lambda: at)
    for at in (0.0, 200.0, 400.0):
        tallies.begin(b"%d" % at, 3)
        tallies.on_ended(3)
    assert [tallies.of(source) is not None for source in (b"0", b"200", b"400")] == [False, True, True]


def test_memory_of_this_process_is_known() -> None:
    assert resident() > 10 * 1024 * KIB


def test_only_connections_of_that_port_are_shut() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        with socket.create_connection(("127.0.0.1", port)) as mine, server.accept()[0] as accepted:
            assert shut_down_connection(mine.fileno(), port) == ""
            assert shut_down_connection(server.fileno(), port) == ""
            assert shut_down_connection(10**6, port) == ""
            with open(os.devnull) as file:
                assert shut_down_connection(file.fileno(), port) == ""
            mine.sendall(b"here")
            assert accepted.recv(4) == b"here"
            assert traffic()[port][accepted.fileno()] == ("127.0.0.1", 4)
            assert shut_down_connection(accepted.fileno(), port) == f"127.0.0.1:{mine.getsockname()[1]}"
            assert mine.recv(1) == b""
