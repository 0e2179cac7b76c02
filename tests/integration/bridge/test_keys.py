"""A tunnel acts with its bridge's key, and needs the permissions `call NAME` and `serve NAME`."""

import os
import select
import socket
import subprocess
import sys

import pytest

import fdn.sync
from fdn.keys.rules import Rule
from tests.integration.bridge.linking import PATIENCE_S
from tests.integration.node.keyed import Keys


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Yield a function that returns the options of a bridge with the key of one client."""
    keys = Keys(tmp_path_factory.mktemp("tunnel") / "keys")
    for name in ("front", "back"):
        keys.make(name, "client")
    for rule in ("allow front call vault", "allow back serve vault"):
        keys.set_rule(Rule.parse(rule))
    with fdn.sync.Node(bind="tcp://127.0.0.1:0", key_file=keys.of("n1")) as node:
        yield lambda name: {"endpoint": node.endpoint, "key_file": keys.of(name)}


@pytest.fixture
def listener():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(PATIENCE_S)
        yield listener


def dial(bridge):
    return socket.create_connection(("127.0.0.1", int(bridge.socket.address.rpartition(":")[2])), PATIENCE_S)


def test_only_a_permitted_key_gets_a_connection_through(cluster, link, logged, listener):
    serving = link(f"tunnel connect={listener.getsockname()[1]} serve=vault", **cluster("back"))
    logged("offers vault")
    with dial(link("tunnel call=vault", **cluster("shop"))) as refused, pytest.raises(ConnectionError):  # noqa: PT012
        refused.sendall(b"secret")
        refused.recv(1)
    logged("a connection to vault is closed: 'shop' may not call 'vault'")
    assert not select.select([listener], [], [], 0)[0]
    assert serving.socket.received == 0

    data = os.urandom(50_000)
    with dial(link("tunnel call=vault", **cluster("front"))) as near, listener.accept()[0] as far:
        for sender, receiver in ((near, far), (far, near)):
            sender.sendall(data)
            with receiver.makefile("rb") as stream:
                assert stream.read(len(data)) == data


def test_a_key_without_the_permission_cannot_offer_the_name(cluster, link, logged, listener):
    link(f"tunnel connect={listener.getsockname()[1]} serve=vault", **cluster("front"))
    logged("'front' may not serve 'vault'")
    with dial(link("tunnel call=vault timeout=200ms", **cluster("front"))) as near, pytest.raises(ConnectionError):
        near.recv(1)
    assert not select.select([listener], [], [], 0)[0]


def test_a_tunnel_binds_beyond_loopback_only_if_insecure(cluster):
    line = "bind=0,tcp://*:0 call=vault"
    refused = subprocess.run(
        [sys.executable, "-m", "fdn", "bridge", "--join", cluster("front")["endpoint"], "--tunnel", line],
        capture_output=True,
        text=True,
        timeout=3 * PATIENCE_S,
        check=False,
    )
    assert refused.returncode
    assert "--insecure" in refused.stderr


@pytest.fixture
def own_node(tmp_path):
    """Yield a node whose rules and registry a test may change, and its keys."""
    keys = Keys(tmp_path / "keys")
    for rule in ("allow shop call vault", "allow shop serve vault"):
        keys.set_rule(Rule.parse(rule))
    with fdn.sync.Node(bind="tcp://127.0.0.1:0", key_file=keys.of("n1")) as node:
        yield node, keys


@pytest.mark.parametrize("act", ["call", "serve"])
def test_a_revoked_permission_resets_both_ends(own_node, link, listener, act, monkeypatch):
    # The node's word must suffice, as after a bridge's death.
    monkeypatch.setattr("fdn.bridge.tunnels.remote_end._GRACE_S", 3600)
    monkeypatch.setattr("fdn.bridge.tunnels.remote_end._SILENT_S", 3600)
    node, keys = own_node
    options = {"endpoint": node.endpoint, "key_file": keys.of("shop")}
    link(f"tunnel connect={listener.getsockname()[1]} serve=vault", **options)
    with dial(link("tunnel call=vault", **options)) as near, listener.accept()[0] as far:
        far.sendall(b"x")
        assert near.recv(1) == b"x"
        keys.set_rule(Rule.parse(f"deny shop {act} vault"))
        for end in (near, far):
            end.settimeout(3 * PATIENCE_S)
            with pytest.raises(ConnectionResetError):
                end.recv(1)


def test_the_direct_path_needs_the_permission_to_call(own_node, link, logged, listener):
    node, keys = own_node
    options = {"endpoint": node.endpoint, "key_file": keys.of("shop")}
    for name in ("vault", "safe"):
        node.registry.register(name, endpoint=f"127.0.0.1:{listener.getsockname()[1]}")
    with pytest.raises(ConnectionError), dial(link("tunnel call=safe direct=true", **options)) as refused:
        refused.recv(1)
    logged("'shop' may not call 'safe'")
    logged("does not encrypt")
    with dial(link("tunnel call=vault direct=true", **options)) as near, listener.accept()[0] as far:
        far.sendall(b"x")
        assert near.recv(1) == b"x"
