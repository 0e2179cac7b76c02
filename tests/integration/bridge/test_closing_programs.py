"""A running bridge passes on every message that its kernel has accepted, however the program's connection ends."""

import contextlib
import os
import queue
import socket
import struct
import threading

import pytest
import zmq
from zmq.utils.monitor import recv_monitor_message

from fdn.bridge import callers, relay
from fdn.bridge.goodbyes import unsent_bytes
from fdn.hosting.processes.ports import free_port
from fdn.testing import eventually
from tests.integration.bridge.linking import PATIENCE_S, busy

# More than the bridge's queues take with `limit=10`, and fewer than its kernel accepts.
MESSAGES = [b"%d " % number + bytes(20) for number in range(600)]
RESET = struct.pack("ii", 1, 0)


@contextlib.contextmanager
def closing_program(kind, address, *, binds=False, **options):
    """Yield a connected program. Then close it in order, and reset its connection as Linux does a minute later."""
    with zmq.Context() as context, context.socket(getattr(zmq, kind)) as program:
        program.rcvtimeo = program.sndtimeo = program.linger = PATIENCE_S * 1000
        for name, value in options.items():
            setattr(program, name, value)
        with program.get_monitor_socket(zmq.EVENT_ACCEPTED | zmq.EVENT_CONNECTED) as monitor:
            (program.bind if binds else program.connect)(address)
            assert monitor.poll(PATIENCE_S * 1000)
            connection = socket.socket(fileno=os.dup(recv_monitor_message(monitor)["value"]))
            program.disable_monitor()
        if kind == "XPUB":
            program.recv()
        yield program
    with connection:
        if connection.family != socket.AF_UNIX:
            eventually("the bridge's kernel has all bytes", lambda: not unsent_bytes(connection), PATIENCE_S)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)


@pytest.fixture(params=["bind ipc", "bind tcp", "connect ipc curve", "connect tcp", "bind tcp curve"])
def place(request, curve, tmp_path):
    """Return the options of a bridge's socket, and the keywords of `closing_program`."""
    verb, scheme, *secure = request.param.split()
    address = f"ipc://{tmp_path}/s" if scheme == "ipc" else f"tcp://127.0.0.1:{free_port()}"
    keys, options = curve if secure else ("", {})
    return f"{verb}={address} limit=10 {keys}", {"address": address, "binds": verb == "connect", **options}


def test_a_closed_push_keeps_its_messages_for_a_late_pull(link, place):
    bridge = link(f"push publish=late timeout=inf {place[0]}")
    with closing_program("PUSH", **place[1]) as pusher:
        for message in MESSAGES:
            pusher.send(message)
    puller = link("pull subscribe=late queue=q").program()
    assert [puller.recv() for _ in MESSAGES] == MESSAGES
    assert bridge.counts() == {"received": len(MESSAGES), "sent": len(MESSAGES)}


@pytest.mark.long(keep_one_in=5)
@pytest.mark.parametrize("durable", ["", "durable"])
def test_a_closed_pub_loses_no_event(link, place, durable):
    bridge = link(f"pub publish={'stored.' * bool(durable)}closed {durable} {place[0]}")
    with closing_program("XPUB", **place[1]) as publisher:
        for message in MESSAGES:
            publisher.send(message)
    eventually("all are sent", lambda: bridge.socket.sent == len(MESSAGES), PATIENCE_S)


@pytest.mark.long(keep_one_in=5)
def test_the_requests_of_a_closed_dealer_are_carried_out(link, client, place, monkeypatch):
    monkeypatch.setattr(callers, "_AHEAD_BYTES_MAX", 1000)
    handled = queue.SimpleQueue()
    has_closed = threading.Event()
    with client.serve("orphans", lambda it: has_closed.wait(PATIENCE_S) and handled.put(it)):
        link(f"dealer call=orphans concurrency=1 {place[0]}")
        with closing_program("DEALER", **place[1]) as dealer:
            for message in MESSAGES:
                dealer.send(message)
        has_closed.set()
        assert [handled.get(timeout=PATIENCE_S) for _ in MESSAGES] == MESSAGES


def test_a_busy_bridge_carries_out_the_request_of_a_closed_req(link, client, place):
    handled = queue.SimpleQueue()
    with client.serve("parting", lambda it: handled.put(it)), contextlib.ExitStack() as stack:
        bridge = link(f"req call=parting {place[0]}")
        with closing_program("REQ", **place[1]) as caller:
            caller.send(b"first")
            caller.recv()
            stack.enter_context(busy(bridge))
            caller.send(b"last")
        stack.close()
        assert [handled.get(timeout=PATIENCE_S) for _ in range(2)] == [b"first", b"last"]


def test_a_busy_bridge_passes_on_the_reply_of_a_closed_rep(link, place):
    bridge = link(f"rep serve=parted {place[0]}")
    caller = link("req call=parted retries=1").program()
    caller.send(b"last")
    with contextlib.ExitStack() as stack:
        with closing_program("REP", **place[1]) as replier:
            request = replier.recv()
            stack.enter_context(busy(bridge))
            replier.send(request)
        stack.close()
    assert caller.recv() == b"last"


def test_a_closed_connection_is_forgotten_after_its_last_message(link, place):
    bridge = link(f"pub {place[0]}")
    with closing_program("XPUB", **place[1]) as publisher:
        publisher.send(b"a")
    eventually("it has ended", lambda: bridge.socket.received and not bridge.socket.connections, PATIENCE_S)
    eventually("its descriptors are closed", lambda: not len(bridge.socket._relay), PATIENCE_S)


def test_programs_wait_while_too_many_closed_ones_have_unread_messages(link, logged, monkeypatch):
    monkeypatch.setattr(relay, "_BACKLOGGED_MAX", 2)
    bridge = link("push publish=crowd timeout=inf limit=2")
    for _ in range(2):
        with closing_program("PUSH", bridge.socket.address) as pusher:
            for message in MESSAGES:
                pusher.send(message)
    bridge.program().send(b"patient")
    logged("2 connections have unread messages")
    puller = link("pull subscribe=crowd queue=q").program()
    assert sorted(puller.recv() for _ in range(2 * len(MESSAGES) + 1)) == sorted([*MESSAGES, *MESSAGES, b"patient"])


def test_a_stopping_bridge_does_not_blame_the_program_for_its_own_close(link, context, caplog):
    with context.socket(zmq.REP) as replier:
        bridge = link(f"rep serve=large connect={replier.bind_to_random_port('tcp://127.0.0.1')}")
        caller = link("req call=large retries=1").program()
        caller.send(b"x")
        replier.send(replier.recv() * 10_000)  # more than any handshake
        assert len(caller.recv()) == 10_000
        bridge.close()
    assert "broke the protocol" not in caplog.text
