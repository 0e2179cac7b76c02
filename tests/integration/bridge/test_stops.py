"""A stopping bridge loses no durable event, and takes no message that it cannot forward."""

import itertools
import socket

import pytest
import zmq

from fdn.hosting.processes.ports import free_port
from fdn.testing import eventually
from tests.integration.bridge.linking import PATIENCE_S

_numbers = itertools.count()


@pytest.fixture
def stored(link):
    """Return a function that stores events, and returns them with the options of a PULL."""

    def store(count, size):
        name = f"stop{next(_numbers)}"
        sender = link(f"push publish=stored.{name} durable concurrency=64")
        pusher = sender.program()
        events = {b"%d " % number + bytes(size) for number in range(count)}
        for event in events:
            pusher.send(event)
        eventually("all are stored", lambda: sender.socket.sent == count, PATIENCE_S)
        return events, f"subscribe=stored.{name} queue={name} durable"

    return store


@pytest.fixture
def curve(tmp_path):
    """Return the options of a bridge's socket, and those of its programs."""
    own, program = zmq.curve_keypair(), zmq.curve_keypair()
    (tmp_path / "secret").write_bytes(own[1])
    (tmp_path / "secret").chmod(0o600)
    (tmp_path / "keys").write_bytes(program[0])
    options = {"curve_serverkey": own[0], "curve_publickey": program[0], "curve_secretkey": program[1]}
    return f"secret={tmp_path}/secret keys={tmp_path}/keys", options


@pytest.mark.parametrize(
    ("traits", "pulls", "size", "count"),
    [
        ("ipc", 1, 400, 500),
        ("ipc", 3, 2000, 200),
        ("tcp", 1, 1000, 900),
        ("tcp", 1, 200_000, 30),
        ("tcp curve", 1, 900_000, 8),
        ("tcp curve", 2, 900_000, 14),
        ("ipc curve", 2, 20_000, 40),
    ],
)
def test_a_stop_loses_no_durable_event(link, stored, curve, tmp_path, traits, pulls, size, count):
    events, group = stored(count, size)
    keys, options = curve if "curve" in traits else ("", {})
    line = f"pull bind={f'ipc://{tmp_path}/s' if 'ipc' in traits else free_port()} {group} {keys}"
    first = link(line)
    pullers = [first.program(rcvhwm=2, rcvbuf=65536, **options) for _ in range(pulls)]
    eventually("each PULL has events", lambda: all(it.poll(0) for it in pullers), PATIENCE_S)
    eventually("the PULLs are full", lambda: first.socket.received - first.socket.sent > 4, PATIENCE_S)
    assert first.counts().get("sent", 0) < count
    link(line)
    arrived = set()
    while arrived != events:
        readable = zmq.select(pullers, [], [], PATIENCE_S)[0]
        assert readable, f"{count - len(arrived)} events are lost"
        arrived.update(it.recv() for it in readable)


@pytest.mark.parametrize(("traits", "size", "count"), [("ipc", 100, 1500), ("tcp curve", 20_000, 500)])
def test_a_stalled_durable_pull_leaves_the_events_to_the_other(link, stored, curve, tmp_path, traits, size, count):
    events, group = stored(count, size)
    keys, options = curve if "curve" in traits else ("", {})
    bridge = link(f"pull bind={f'ipc://{tmp_path}/s' if 'ipc' in traits else 0} {group} {keys}")
    quick = bridge.program(**options)
    arrived = [quick.recv()]
    stalled = bridge.program(rcvhwm=1, rcvbuf=65536, **options)
    arrived += [quick.recv() for _ in range(count - 200)]
    while len(arrived) < count:
        arrived.append(zmq.select([stalled, quick], [], [], PATIENCE_S)[0][0].recv())
    assert sorted(arrived) == sorted(events)


def test_a_socket_closes_while_another_still_finishes_its_work(link, logged):
    bridge = link("push publish=prompt", "rep serve=lasting", grace_s=PATIENCE_S)
    replier = bridge.program("REP", address=bridge.others[0].address)
    logged("offers lasting")
    caller = link("req call=lasting").program()
    caller.send(b"")
    replier.recv()
    bridge.begin_stop()

    def is_closed():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", int(bridge.socket.address.rpartition(":")[2])))

    eventually("the PUSH's address is closed", is_closed, PATIENCE_S / 2)
    replier.send(b"done")
    assert caller.recv() == b"done"
