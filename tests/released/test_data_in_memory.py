"""A real node of 0.6.0 without a disk hands its data to the first disk, and admits no new node that would lose it."""

import contextlib
import subprocess
import sys

import pytest

import fdn
from fdn import sync
from fdn.hosting.processes.launcher import launch

pytestmark = pytest.mark.slow

OLD_NODE = """
import signal, fdn.sync
assert fdn.__version__ == "0.6.0"
with fdn.sync.Node(name="old") as node:
    print(node.endpoint, flush=True)
    signal.pause()
"""
WRITES = {
    "key": lambda it: it.kv.put("key", "kept"),
    "queue item": lambda it: it.queue("jobs").put(b"job"),
    "CRDT": lambda it: it.eventual.counter("visits").add(),
    "register": lambda it: it.quorum("carts", ["old"]).write("cart", b"full"),
    "task": lambda it: it.submit("bill", id="march", after="1h"),
}


@pytest.fixture
def release(checkout):
    return checkout("0.6.0")


@contextlib.contextmanager
def old_node(release):
    with launch([sys.executable, "-c", OLD_NODE], cwd=release, stdout=subprocess.PIPE, text=True) as process:
        endpoint = process.stdout.readline().strip()
        with sync.Client(endpoint, timeout=60) as client:
            yield process, endpoint, client


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize(("kind", "data_dir"), [*((it, "") for it in WRITES), ("key", ":temp:")])
def test_a_node_without_a_disk_joins_only_while_nothing_is_stored(release, kind, data_dir):
    with old_node(release) as (_, endpoint, client):
        client.kv.put("here", "", ephemeral=True)
        with client.lock("oven"), sync.Node(join=[endpoint], join_timeout_s=60):
            pass
        WRITES[kind](client)
        with pytest.raises(fdn.ConfigError, match=r"no lasting data_dir.*memory of old"):
            sync.Node(join=[endpoint], join_timeout_s=60, data_dir=data_dir).start()


def test_the_first_disk_holds_the_data_when_it_is_ready(release, tmp_path):
    with old_node(release) as (process, endpoint, client):
        for write in WRITES.values():
            write(client)
        client.close()
        with sync.Node(join=[endpoint], join_timeout_s=60, data_dir=str(tmp_path)):
            process.close()
    with sync.Node(data_dir=str(tmp_path)) as node, sync.Client(node.endpoint, timeout=60) as client:
        assert client.kv.get("key").value == b"kept"
        assert client.queue("jobs").size() == 1
        assert client.eventual.counter("visits").value() == 1
        assert client.tasks.run("bill", "march").info().state == "scheduled"
