"""A node without `data_dir` finds its identity and its data again, when the same command runs in the same directory."""

import json
import signal
from pathlib import Path

import pytest

import fdn.sync
from fdn.hosting.processes.ports import free_port
from fdn.testing import ProcessCluster, first_line

pytestmark = pytest.mark.slow


class Commands:
    """Runs `fdn run` without a name or a `data_dir`, on a range of ports."""

    def __init__(self, cluster: ProcessCluster) -> None:
        (cluster.folder / "empty.py").write_text("import fdn\napp = fdn.App()\n")
        self._cluster = cluster
        self._bind = f"tcp://127.0.0.1:{free_port(16)}+"

    def spawn(self, *flags: str):
        return self._cluster.spawn("run", "empty:app", "--json", "--bind", self._bind, *flags)


def nodes_of(process) -> list[dict]:
    ready = json.loads(first_line(process))
    return ready.get("workers", [ready])


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize(
    ("flags", "stop"),
    [
        ("", signal.SIGKILL),
        ("--workers 2", signal.SIGTERM),
        pytest.param("--reload", signal.SIGTERM, marks=pytest.mark.long),
    ],
)
def test_the_same_command_finds_its_identity_and_data(flags, stop, cluster):
    commands = Commands(cluster)
    process = commands.spawn(*flags.split())
    before = nodes_of(process)
    with fdn.sync.Client(before[0]["endpoint"], timeout=60) as client:
        client.kv.put("price", "4")
    process.send_signal(stop)
    process.wait(60)
    after = nodes_of(commands.spawn(*flags.split()))
    assert [it["node"] for it in after] == [it["node"] for it in before]
    with fdn.sync.Client(after[0]["endpoint"], timeout=60) as client:
        assert client.kv.get("price").value == b"4"


@pytest.mark.long
def test_simultaneous_commands_get_different_folders_and_a_restart_keeps_each(cluster):
    commands = Commands(cluster)
    processes = [commands.spawn(), commands.spawn()]
    nodes = {nodes_of(it)[0]["node"]: it for it in processes}
    identities = sorted(Path(cluster.folder, "fdn-data").glob("*/*/identity.json"))
    first, second = (json.loads(it.read_text())["node"] for it in identities)
    assert nodes.keys() == {first, second}

    nodes[first].terminate()  # frees the lower folder, which the other node must not take
    nodes[first].wait(60)
    stored = json.loads(identities[1].read_text())
    cluster.spawn("restart", stored["name"], "--join", stored["endpoint"], "--yes", "--force")
    assert nodes_of(nodes[second])[0]["node"] == second


@pytest.mark.long
def test_a_joiner_without_data_follows_its_seed_into_a_new_cluster(cluster):
    commands = Commands(cluster)
    for price in (b"4", b"5"):
        seed = commands.spawn("--data-dir", ":temp:")
        address = nodes_of(seed)[0]["endpoint"]
        joiner = commands.spawn("--join", address)
        with fdn.sync.Client(nodes_of(joiner)[0]["endpoint"], timeout=60) as client:
            client.kv.put("price", price)
            assert client.kv.get("price").value == price
        for process in (joiner, seed):
            process.terminate()
            process.wait(60)
