"""A tunnel between plain sockets. `test_patterns.py` runs ZeroMQ's patterns through it."""

import concurrent.futures
import contextlib
import os
import socket

import pytest
import zmq

import fdn
from tests.integration.bridge.linking import PATIENCE_S


@pytest.fixture
def tunnel(link, request):
    """Yield both bridges, and a function that returns both ends of a new connection."""

    def connect():
        port = int(calling.socket.address.rpartition(":")[2])
        near = stack.enter_context(socket.create_connection(("127.0.0.1", port), PATIENCE_S))
        far = stack.enter_context(listener.accept()[0])
        far.settimeout(PATIENCE_S)
        return near, far

    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        listener.settimeout(PATIENCE_S)
        serving = link(f"tunnel connect={listener.getsockname()[1]} serve={request.node.originalname}")
        calling = link(f"tunnel call={request.node.originalname}")
        yield calling, serving, connect


def read_all(connection):
    return b"".join(iter(lambda: connection.recv(2**20), b""))


def fill(connection):
    """Send until back-pressure stops the sender, which must happen within 100 MiB."""
    connection.settimeout(0.5)
    with pytest.raises(TimeoutError):
        sum(connection.send(bytes(2**20)) for _ in range(100))


def test_each_direction_ends_after_its_last_byte(tunnel):
    calling, serving, connect = tunnel
    near, far = connect()
    data = os.urandom(5_000_000)
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        for sender, receiver in ((far, near), (near, far)):
            arrived = pool.submit(read_all, receiver)
            sender.sendall(data)
            sender.shutdown(socket.SHUT_WR)
            assert arrived.result() == data
    assert calling.counts() == serving.counts() == {"received": 2 * len(data), "sent": 2 * len(data)}


@pytest.mark.parametrize("sender", [0, 1])
def test_an_unread_connection_holds_back_only_its_sender(tunnel, sender):
    fill(tunnel[2]()[sender])
    near, far = tunnel[2]()
    for one, other in ((near, far), (far, near)):
        one.sendall(b"x")
        assert other.recv(1) == b"x"


def test_a_break_does_not_look_like_an_end(tunnel, logged):
    _, serving, connect = tunnel
    near, _ = connect()
    serving.close()  # its program answers no end of file
    logged("has broken")
    assert near.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)


def test_connections_avoid_a_bridge_whose_program_is_gone(link, logged, context, tmp_path):
    for name in "ab":
        link(f"tunnel connect=ipc://{tmp_path}/none,ipc://{tmp_path}/{name} serve=twice")
    calling = link(f"tunnel bind=ipc://{tmp_path}/in call=twice")
    for name in "aba":
        with context.socket(zmq.ROUTER) as server:
            server.bind(f"ipc://{tmp_path}/{name}")
            callers = [calling.program("DEALER", linger=0) for _ in range(3)]
            for caller in callers:
                caller.send(name.encode())
                assert server.recv_multipart()[1] == name.encode()
            for caller in callers:
                caller.close()
    logged("no program accepts connections")


def test_a_misspelt_name_is_logged_and_a_later_program_gets_the_message(link, logged, context):
    link("tunnel call=absent").program("PUSH").send(b"kept")
    logged("connections wait for absent")
    with context.socket(zmq.PULL) as pull:
        link(f"tunnel connect={pull.bind_to_random_port('tcp://127.0.0.1')} serve=absent")
        assert pull.recv() == b"kept"


def test_a_tunnel_takes_no_path_that_is_in_use(link, tmp_path):
    link(f"req bind=ipc://{tmp_path}/live")
    with pytest.raises(fdn.ConfigError, match="in use"):
        link(f"tunnel bind=ipc://{tmp_path}/live call=a")


def test_a_name_with_two_pubs_is_logged_without_a_further_subscriber(link, context, logged):
    with context.socket(zmq.PUB) as reached, context.socket(zmq.XPUB) as other:
        ports = [str(it.bind_to_random_port("tcp://127.0.0.1")) for it in (other, reached)]
        link(f"tunnel connect={','.join(ports)} serve=feeds")  # the first connection takes the second address
        logged(" offers ")
        link("tunnel call=feeds").program("SUB")
        logged("hears only one")
        assert not other.poll(0)
