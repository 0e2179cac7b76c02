"""The bridge's queues have limits in bytes, which lose no message of a sender that can wait."""

import socket

import pytest
import zmq

from fdn.bridge import relay, sockets
from fdn.testing import eventually
from tests.integration.bridge.linking import PATIENCE_S

SIZE = 300_000


@pytest.fixture(autouse=True)
def small_queues(monkeypatch):
    monkeypatch.setattr(sockets, "_QUEUE_BYTES", 4 * SIZE)
    # Linux would grow a connection's buffers by itself, up to 32 MiB, which is 110 of these messages.
    monkeypatch.setitem(sockets._COMMON, zmq.RCVBUF, SIZE)
    monkeypatch.setitem(sockets._COMMON, zmq.SNDBUF, SIZE)
    monkeypatch.setattr(relay, "tune", lambda it: it.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, SIZE))


def numbered(count):
    return [b"%d " % number + bytes(SIZE) for number in range(count)]


def send_until_blocked(program, messages):
    """Return the messages that a program could send."""
    sent = []
    for message in messages:
        if not program.poll(1000, zmq.POLLOUT):
            break
        program.send(message)
        sent.append(message)
    return sent


def test_a_waiting_push_holds_many_small_messages_and_few_large_ones(link):
    bridge = link("push publish=heavy timeout=inf")
    pusher = bridge.program(sndhwm=2, sndbuf=65536)
    small = [b"%d " % number + bytes(500) for number in range(900)]
    for message in small:
        pusher.send(message)
    eventually("the bridge has read ahead", lambda: len(bridge.socket._ahead.frames) == len(small) - 1, PATIENCE_S)
    large = send_until_blocked(pusher, numbered(150))
    assert len(large) < 100
    puller = link("pull subscribe=heavy queue=q").program()
    assert [puller.recv() for _ in small + large] == small + large
    assert bridge.counts() == {"received": len(small + large), "sent": len(small + large)}


def test_large_events_wait_before_the_queue_of_a_slow_pull(link, logged, client):
    subject = "weighty"
    bridge = link(f"pull subscribe={subject} queue=heavy")
    puller = bridge.program(rcvhwm=1, rcvbuf=65536)
    logged("has joined")
    events = numbered(80)
    for event in events:
        client.publish(subject, event)
    client.flush()
    eventually("the queue is full", lambda: bridge.socket.received > 4, PATIENCE_S)
    for number, event in enumerate(events):
        assert bridge.socket.received < number + 45
        assert puller.recv() == event


def test_a_sub_that_holds_too_many_bytes_is_logged_and_spares_the_other(link, logged, client):
    bridge = link("sub")
    bridge.program(subscribe=b"bulky.", rcvhwm=1, rcvbuf=4096)
    reader = bridge.program(subscribe=b"bulky.one.")
    logged("has subscribed", 2)
    for event in numbered(50):
        client.publish("bulky.one.more", event)
        assert reader.recv_multipart()[1] == event
    logged("a slow SUB keeps")


def test_large_events_are_dropped_while_each_sub_is_full(link, logged, client):
    bridge = link("sub")
    bridge.program(subscribe=b"massive.", rcvhwm=1, rcvbuf=4096)
    logged("has subscribed")
    # The bridge judges a SUB by the kernel's buffer, which ZeroMQ's thread refills late on a busy machine. A burst
    # could pass whole in such a moment. Eight events exceed what the SUB and the kernels take.
    for count, event in enumerate(numbered(45), 1):
        client.publish("massive.more", event)
        if count >= 8:
            eventually("the bridge has the event", lambda count=count: bridge.socket.received == count, PATIENCE_S)
            eventually("the connection is congested", bridge.socket.connections.congested, PATIENCE_S)
        if bridge.socket.drops.count:
            break
    logged("a SUB is too slow")
    assert bridge.socket.queued < 25


def test_a_dealer_with_unread_large_replies_waits_and_spares_the_others(link, client):
    bridge = link("dealer call=large concurrency=2")
    with client.serve("large", lambda number: number + bytes(SIZE)):
        slow = bridge.program(rcvhwm=1, rcvbuf=65536)
        for number in range(80):
            slow.send(b"%d " % number)
        eventually("its queue is full", lambda: bridge.socket.overfull, PATIENCE_S)
        quick = bridge.program()
        for _ in range(40):
            quick.send(b"")
            assert quick.recv() == bytes(SIZE)
        assert bridge.socket.queued + bridge.socket.sent < 40 + 50
        assert [slow.recv() for _ in range(80)] == numbered(80)
