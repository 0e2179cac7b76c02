import asyncio
import socket
import threading

import pytest

import fdn
import fdn.sync
from fdn.client.client_sockets import ClientSockets
from tests.unit.fdn.client.fake_node import FakeNode
from tests.unit.fdn.client.virtual import World, welcome


def test_both_clients_find_the_node_at_the_second_address(monkeypatch):
    found = [(0, 0, 0, "", (address, 0)) for address in ("127.0.0.2", "127.0.0.1")]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    node = FakeNode()
    at = node.endpoint.replace("127.0.0.1", "two.test")

    async def call():
        await asyncio.get_running_loop().shutdown_default_executor()
        async with fdn.Client(at, timeout=30) as client:
            return await client.call("x", 1)

    try:
        with fdn.sync.Client(at, timeout=30) as client:
            assert client.call("x", 1) == asyncio.run(call()) == 1
    finally:
        node.close()


def test_a_silent_name_server_is_named(monkeypatch):
    ended = threading.Event()
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: [] if ended.wait(30) else None)
    world = World("tcp://silent.test:1")
    connecting = world.run(world.verbs.connect())
    wires = ClientSockets(world.core, lambda: world.now, watch=id, unwatch=id, start_jobs=id, cancel_job=id)
    wires.pump()
    world.pass_time(5)
    wires.close()
    ended.set()
    assert "'silent.test' does not resolve: the name server does not answer" in str(connecting.go().error)


def test_addresses_share_the_timeout_and_a_refusal_outranks_silence():
    world = World("tcp://shop:1")
    connecting = world.run(world.verbs.connect())
    world.dialled()
    world.core.connection.on_resolved("coordination", ["127.0.0.2", "127.0.0.3", "[::1]"], world.now)
    world.pass_time(2)
    world.hear("coordination", (3, "", 0, 0, None, {"code": "wrong_cluster"}))
    world.lose("coordination")
    assert [at for _, at in world.dialled()] == ["tcp://127.0.0.2:1", "tcp://127.0.0.3:1", "tcp://[::1]:1"]
    assert isinstance(connecting.go().error, fdn.ConfigError)


@pytest.mark.parametrize("fault", ["refused", "silent", "another node"])
def test_an_unreachable_channel_names_the_node_that_gave_its_address(fault):
    world = World("tcp://tunnel:1")
    world.connect()
    call = world.run(world.verbs.ping("data", 1))
    if fault == "another node":
        world.hear("data", welcome(node="n2-1"))
    elif fault == "refused":
        world.lose("data")
    world.pass_time(1)
    for part in ("tcp://n1:3", "the node at tcp://tunnel:1 gave that address", "advertise"):
        assert part in str(call.go().error)


def test_an_unreachable_member_names_the_node_that_gave_its_address():
    world = World("tcp://tunnel:1")
    world.connect()
    member = {"endpoints": {"coordination": "tcp://n2:1"}, "reachable": True, "state": "serving"}
    world.core.connection.addresses.on_members([member])
    world.pass_time(2)
    world.lose("coordination")
    assert "tcp://n2:1; the node at tcp://tunnel:1 gave that address" in str(world.core.connection.failure())
