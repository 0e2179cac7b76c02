"""A tunnel ends a connection between two messages, when a bridge stops or a group moves."""

import contextlib
import socket

import pytest
import zmq

from fdn.testing import eventually
from tests.integration.bridge.linking import PATIENCE_S


@pytest.fixture
def bound(context):
    """Return a function that returns a bound socket and its port."""
    with contextlib.ExitStack() as stack:

        def bound(kind, **options):
            program = context.socket(getattr(zmq, kind))
            stack.callback(program.close, 0)
            for name, value in options.items():
                setattr(program, name, value)
            return program, program.bind_to_random_port("tcp://127.0.0.1")

        yield bound


def test_a_move_lets_an_open_request_of_another_name_finish(link, logged, bound):
    servers = [{name: bound("ROUTER") for name in "ab"} for _ in range(2)]
    lines = [[f"tunnel connect={port} serve=moved_{name}" for name, (_, port) in it.items()] for it in servers]
    link(*lines[0])
    logged(" offers ", 2)
    calling = link("tunnel call=moved_a", "tunnel call=moved_b")
    caller = calling.program("REQ", calling.others[0].address)
    caller.send(b"question")
    request = servers[0]["b"][0].recv_multipart()
    link(*lines[1])
    logged(" offers ", 4)
    servers[0]["a"][0].close(0)
    dealer = calling.program("DEALER")
    eventually("the group moves", lambda: dealer.send(b"") or servers[1]["a"][0].poll(10), PATIENCE_S)
    servers[0]["b"][0].send_multipart(request)
    assert caller.recv() == b"question"


def handshake(kind):
    ready = b"\5READY\x0bSocket-Type" + len(kind).to_bytes(4) + kind
    return b"\xff".ljust(64, b"\0") + bytes([4, len(ready)]) + ready


@pytest.mark.parametrize("order", [1, -1], ids=["calling", "serving"])
def test_the_backlog_of_a_slow_pull_outlives_the_senders_bridge(link, caplog, order):
    data = handshake(b"PUSH") + bytes(14_000_000)  # more than the window and the kernel's buffers
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        listener.settimeout(PATIENCE_S)
        serving = link(f"tunnel connect={listener.getsockname()[1]} serve=slow{order}", grace_s=3 * PATIENCE_S)
        calling = link(f"tunnel call=slow{order}", grace_s=3 * PATIENCE_S)
        port = int(calling.socket.address.rpartition(":")[2])
        near = stack.enter_context(socket.create_connection(("127.0.0.1", port), PATIENCE_S))
        far = stack.enter_context(listener.accept()[0])
        far.settimeout(PATIENCE_S)
        (push, stopping), (pull, staying) = ((near, calling), (far, serving))[::order]
        push.sendall(data[:1000])
        eventually("the handshake arrives", lambda: staying.socket.received == 1000, PATIENCE_S)
        stopping.begin_stop()
        push.sendall(data[1000:])
        push.shutdown(socket.SHUT_WR)
        (program,) = staying.socket.programs
        eventually("the end of file arrives", lambda: program._is_ending, PATIENCE_S)
        for task in [*stopping.socket._tasks]:  # the grace ends
            stopping.socket.loop.call_soon_threadsafe(task.cancel)
        stopping.close()
        eventually("the stop is noticed", lambda: "goes on writing" in caplog.text, 3 * PATIENCE_S)
        with pull.makefile("rb") as stream:
            assert stream.read() == data


def test_a_slow_pull_gets_the_bytes_that_its_stopped_bridge_has_written(link, bound):
    pull, port = bound("PULL", rcvhwm=1, rcvbuf=2**12)
    serving = link(f"tunnel connect={port} serve=written")
    push = link("tunnel call=written").program("PUSH")
    for _ in range(20):
        push.send(bytes(2000))
    eventually("the kernel has all", lambda: serving.socket.sent > 40_300, PATIENCE_S)
    serving.close()
    assert sum(len(pull.recv()) for _ in range(20)) == 40_000
