"""Tunnels through nodes and on the direct path: resumption, the choice of servers, ends and stops."""

import concurrent.futures
import contextlib
import ctypes
import itertools
import json
import logging
import os
import socket
import struct

import pytest
import zmq

import fdn
import fdn.sync
from fdn.bridge.tunnels.messages import RESUMABLE, LegHello
from fdn.testing import ProcessCluster, eventually, first_line
from tests.integration.bridge.linking import PATIENCE_S

SO_ATTACH_FILTER = 26
_numbers = itertools.count()


@pytest.fixture(autouse=True)
def patient_dials(monkeypatch):
    """On a starved machine, a repeated dial would leave a dead connection at a listener, or reach another server."""
    monkeypatch.setattr("fdn.bridge.tunnels.tunnel_end._DIAL_S", PATIENCE_S)


@pytest.fixture
def name():
    return f"path{next(_numbers)}"


@pytest.fixture
def stack(link):
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def listener(stack):
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    listener.settimeout(PATIENCE_S)
    return listener


@pytest.fixture
def nodes(stack):
    first = stack.enter_context(fdn.sync.Node(bind="tcp://127.0.0.1:0"))
    second = stack.enter_context(fdn.sync.Node(bind="tcp://127.0.0.1:0", join=[first.endpoint]))
    eventually("the nodes meet", lambda: len(first.members()) == len(second.members()) == 2, PATIENCE_S)
    return first, second


@pytest.fixture(params=["nodes", "direct"])
def path_to(request, link, client, name):
    """Return a function that returns the calling and the serving bridge of a path to a port."""

    def path_to(port, **options):
        if request.param == "nodes":
            return link(f"tunnel call={name}", **options), link(f"tunnel connect={port} serve={name}", **options)
        client.call("fdn.node.register", {"service": name, "endpoint": f"127.0.0.1:{port}"}, channel="coordination")
        return (link(f"tunnel call={name} direct=true", **options),) * 2

    return path_to


def dial(stack, end):
    return stack.enter_context(socket.create_connection(("127.0.0.1", int(end.address.rpartition(":")[2])), PATIENCE_S))


def connect(stack, bridge, listener):
    near = dial(stack, bridge.socket)
    far = stack.enter_context(listener.accept()[0])
    far.settimeout(PATIENCE_S)
    far.sendall(b"!")
    assert near.recv(1) == b"!"
    return near, far


def read(connection, size):
    with connection.makefile("rb") as stream:
        return stream.read(size)


def warnings(caplog):
    return [
        it.message
        for it in caplog.records
        if it.levelno >= logging.WARNING and "connections wait" not in it.message and it.name.startswith("fdn.bridge")
    ]


@pytest.mark.parametrize("stopping", [0, 1], ids=["calling", "serving"])
def test_unread_bytes_of_both_directions_outlive_a_node(nodes, link, stack, listener, stopping):
    serving = link(f"tunnel connect={listener.getsockname()[1]} serve=kept", endpoint=nodes[1].endpoint)
    calling = link("tunnel call=kept", endpoint=nodes[0].endpoint)
    ends = connect(stack, calling, listener)
    link("tunnel connect=1 serve=kept", endpoint=nodes[1 - stopping].endpoint)  # an idle rival for the resumption
    data = os.urandom(20_000_000)
    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        for end in ends:
            end.settimeout(3 * PATIENCE_S)
            pool.submit(end.sendall, data)
        eventually("bytes are under way", lambda: serving.socket.received > 1_000_000, PATIENCE_S)
        nodes[stopping].stop()
        assert [read(end, len(data)) == data for end in ends] == [True, True]


@pytest.mark.parametrize("calling", [0, 1], ids=["one node", "two nodes"])
def test_a_killed_calling_bridge_gets_no_grace(nodes, link, stack, listener, monkeypatch, calling):
    monkeypatch.setattr("fdn.bridge.tunnels.remote_end._GRACE_S", 3600)
    monkeypatch.setattr("fdn.bridge.tunnels.remote_end._SILENT_S", 3600)
    link(f"tunnel connect={listener.getsockname()[1]} serve=left", endpoint=nodes[0].endpoint)
    words = "bridge", "--json", "--join", nodes[calling].endpoint, "--tunnel", "bind=0 call=left timeout=inf"
    bridge = stack.enter_context(ProcessCluster()).spawn(*words, environment={"FDN_CLUSTER": "fdn"})
    port = json.loads(first_line(bridge, 3 * PATIENCE_S))["sockets"][0]["socket"].rpartition(":")[2]
    near = stack.enter_context(socket.create_connection(("127.0.0.1", int(port)), PATIENCE_S))
    near.sendall(b"!")
    far = stack.enter_context(listener.accept()[0])
    far.settimeout(PATIENCE_S)
    assert far.recv(1) == b"!"
    bridge.kill()
    with pytest.raises(ConnectionResetError):
        far.recv(1)


def test_a_resumption_needs_the_connections_secret(link, stack, listener, client, name):
    link(f"tunnel connect={listener.getsockname()[1]} serve={name}")
    calling = link(f"tunnel call={name}")
    near, far = connect(stack, calling, listener)
    hello = LegHello(caller=calling.socket.greeting(), token=bytes(16), leg=9)
    with pytest.raises(fdn.Conflict):
        list(client.stream(name, items=[hello, b"foreign"], headers={RESUMABLE: "1"}))
    near.sendall(b"own")
    assert far.recv(9) == b"own"


def test_a_call_without_the_tunnels_header_is_refused_before_the_dial(link, logged, listener, client, name):
    link(f"tunnel connect={listener.getsockname()[1]} serve={name}")
    logged(f"offers {name}")
    with pytest.raises(fdn.BadRequest, match="is a tunnel"):
        next(client.stream(name, items=[b"question", b""]))
    listener.setblocking(False)
    with pytest.raises(BlockingIOError):
        listener.accept()


class Servers:
    """Two programs, each with a ROUTER for the names `a` and `b`."""

    def __init__(self, context):
        self.sockets = {(server, name): context.socket(zmq.ROUTER) for server in range(2) for name in "ab"}
        self.ports = {key: it.bind_to_random_port("tcp://127.0.0.1") for key, it in self.sockets.items()}

    def reached_by(self, dealer):
        mark = os.urandom(8)

        def arrivals():
            dealer.send(mark)
            return [key for key, it in self.sockets.items() if mark in self._messages(it)]

        return eventually("a message arrives", arrivals, PATIENCE_S)[0][0]

    def await_both(self, bridge):
        seen = set()

        def have_both_served():
            with bridge.program("DEALER", linger=0) as dealer:
                seen.add(self.reached_by(dealer))
            return len(seen) == 2

        eventually("both serve", have_both_served, PATIENCE_S)

    def _messages(self, router):
        while router.poll(10):
            yield router.recv_multipart()[1]


@pytest.fixture
def servers(context, stack):
    servers = Servers(context)
    for each in servers.sockets.values():
        stack.callback(each.close, 0)
    return servers


def test_a_clients_sockets_stay_and_move_together_and_a_lone_name_is_spread(link, logged, servers):
    for server in range(2):
        link(*(f"tunnel connect={servers.ports[server, it]} serve={it}" for it in "ab"))
    logged(" offers ", 4)
    servers.await_both(link("tunnel call=a"))
    calling = link("tunnel call=a", "tunnel call=b")
    dealers = [calling.program("DEALER", it.address) for it in (calling.socket, *calling.others * 3)]
    (home,) = {servers.reached_by(it) for it in dealers}
    servers.sockets.pop((home, "a")).close(0)
    assert {servers.reached_by(it) for it in dealers} == {1 - home}


def test_a_clients_sockets_reach_the_same_of_several_addresses(link, servers):
    link(*(f"tunnel connect={servers.ports[0, it]},{servers.ports[1, it]} serve=list_{it}" for it in "ab"))
    calling = link("tunnel call=list_a", "tunnel call=list_b")
    dealers = [calling.program("DEALER", it.address) for it in (calling.socket, *calling.others * 3)]
    assert len({servers.reached_by(it) for it in dealers}) == 1


def test_the_direct_path_keeps_sockets_together_fails_over_and_outlives_all_nodes(nodes, link, servers):
    for node in nodes:
        node.serve("inner", lambda: None)  # it is not external, so it forms no group
    for (server, name), port in servers.ports.items():
        nodes[server].registry.register(name, endpoint=f"127.0.0.1:{port}")
    eventually(
        "all are listed", lambda: all(len(nodes[0].registry.find(f"service={it}")) == 2 for it in "ab"), PATIENCE_S
    )
    servers.await_both(link("tunnel call=a direct=true", "tunnel call=inner direct=true", endpoint=nodes[0].endpoint))
    calling = link("tunnel call=a direct=true", "tunnel call=b direct=true", endpoint=nodes[0].endpoint)
    dealers = [calling.program("DEALER", it.address) for it in (calling.socket, *calling.others * 3)]
    (home,) = {servers.reached_by(it) for it in dealers}
    for name in "ab":
        servers.sockets.pop((home, name)).close(0)
    assert {servers.reached_by(it) for it in dealers} == {1 - home}
    for node in nodes:
        node.stop()
    assert {servers.reached_by(it) for it in dealers} == {1 - home}


@pytest.mark.parametrize("order", [1, -1])
def test_a_reset_follows_the_last_byte(path_to, stack, listener, order, caplog):
    bridges = path_to(listener.getsockname()[1])
    one, other = connect(stack, bridges[0], listener)[::order]
    one.sendall(b"last")
    one.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    one.close()
    assert other.recv(9) == b"last"
    with pytest.raises(ConnectionResetError):
        other.recv(9)
    eventually("both bridges forget it", lambda: not any(it.socket.programs for it in bridges), PATIENCE_S)
    assert not warnings(caplog)


def test_a_busy_connection_ends_with_the_servers_machine(path_to, stack, listener, caplog, monkeypatch):
    monkeypatch.setattr("fdn.bridge.listeners._SILENCE_MS", 100)
    monkeypatch.setattr("fdn.bridge.tunnels.program_socket._SILENCE_CHECK_S", 0.05)
    near, far = connect(stack, path_to(listener.getsockname()[1])[0], listener)
    # With this socket filter, the kernel discards every packet for `far`.
    return_zero = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))
    far.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(return_zero)))
    near.sendall(b"request")
    with pytest.raises(ConnectionResetError):
        near.recv(1)
    assert any("machine does not answer" in it for it in warnings(caplog))


def test_a_half_closed_connection_carries_a_large_reply(path_to, stack, listener):
    near, far = connect(stack, path_to(listener.getsockname()[1])[0], listener)
    near.shutdown(socket.SHUT_WR)
    assert far.recv(1) == b""
    data = os.urandom(10_000_000)
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: (far.sendall(data), far.close()))
        assert read(near, len(data) + 1) == data


@pytest.mark.parametrize("stopping", [0, 1], ids=["calling", "serving"])
@pytest.mark.parametrize("is_answered", [True, False])
def test_a_stop_awaits_a_reply_or_warns(path_to, context, caplog, stack, stopping, is_answered):
    replier = stack.enter_context(context.socket(zmq.REP))
    bridges = path_to(replier.bind_to_random_port("tcp://127.0.0.1"), grace_s=PATIENCE_S if is_answered else 0.6)
    caller = bridges[0].program("REQ")
    caller.send(b"question")
    replier.recv()
    bridges[stopping].begin_stop()
    if is_answered:
        assert not caller.poll(400)
        replier.send(b"answer")
        assert caller.recv() == b"answer"
    bridges[stopping].close()
    assert bool(warnings(caplog)) != is_answered


@pytest.mark.parametrize("stopping", [0, 1], ids=["calling", "serving"])
def test_a_stop_awaits_no_reply_to_a_one_way_dealer(path_to, context, caplog, stack, stopping, monkeypatch):
    monkeypatch.setattr("fdn.bridge.tunnels.exchange._FIRST_REPLY_S", 0.2)
    router = stack.enter_context(context.socket(zmq.ROUTER))
    bridges = path_to(router.bind_to_random_port("tcp://127.0.0.1"), grace_s=2 * PATIENCE_S)
    bridges[0].program("DEALER", reconnect_ivl=-1).send(b"line")
    router.recv_multipart()
    bridges[stopping].begin_stop()
    eventually("the connection ends", lambda: not bridges[stopping].socket.programs, PATIENCE_S)
    assert not warnings(caplog)


@pytest.mark.parametrize("stopping", [0, 1], ids=["calling", "serving"])
def test_a_stop_ends_a_steady_push_without_a_break(path_to, context, caplog, stack, stopping):
    pull = stack.enter_context(context.socket(zmq.PULL))
    bridges = path_to(pull.bind_to_random_port("tcp://127.0.0.1"), grace_s=PATIENCE_S)
    push = bridges[0].program("PUSH", sndhwm=0)
    push.send(b"first")
    pull.recv()
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        closing = pool.submit(bridges[stopping].close)
        while not concurrent.futures.wait([closing], 0.02).done:
            push.send(b"next")
    assert not [it for it in warnings(caplog) if "may have lost" in it]


def test_closed_waiting_connections_do_not_fill_the_limit(link, stack, name):
    calling = link(f"tunnel bind=tcp://lo:0 call={name} limit=1 timeout=inf")
    for _ in range(2):
        near = dial(stack, calling.socket)
        near.shutdown(socket.SHUT_WR)
        with pytest.raises(ConnectionResetError):
            near.recv(1)
