"""Equal workers get equal shares of the work, however they are spread over the nodes."""

import collections
import contextlib
import subprocess
import sys
from pathlib import Path

import pytest

from fdn.hosting.processes.launcher import launch
from fdn.testing import ProcessCluster, eventually
from fdn.testing.node_process import first_line

PROGRAM = Path(__file__).with_name("equal_worker.py")
SPREAD = {"n1": 5, "n2": 2, "n3": 1}
MESSAGES = 400

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    """Three nodes, and the names of their eight workers. Each node and each worker is a process."""
    folder = tmp_path_factory.mktemp("shares")
    with ProcessCluster(folder) as cluster, contextlib.ExitStack() as stack:
        cluster.start(len(SPREAD))
        workers = {}
        for node, count in SPREAD.items():
            for name in (f"worker-{node}-{number}" for number in range(count)):
                command = [sys.executable, PROGRAM, name, cluster[node].endpoint, cluster.name]
                workers[name] = stack.enter_context(
                    launch(command, log=folder / name, stdout=subprocess.PIPE, text=True)
                )
        assert [first_line(it).strip() for it in workers.values()] == [*workers]
        cluster.settle()
        yield cluster, {*workers}


def by_calls(front):
    return [front.call("generate") for _ in range(MESSAGES)]


def by_streams(front):
    return [name for _ in range(MESSAGES) for name in {*front.stream("tokens")}]


def by_group_events(front):
    with front.subscribe("metered") as reports:
        names = []
        for _ in range(MESSAGES):
            front.publish("usage", None)
            names.append(next(reports).payload)
        return names


@pytest.mark.long(keep_one_in=11)
@pytest.mark.parametrize("node", SPREAD)
@pytest.mark.parametrize("served", [by_calls, by_streams, by_group_events])
def test_eight_equal_workers_get_shares_within_a_tenth_of_each_other(shop, served, node):
    cluster, workers = shop
    with cluster[node].client() as front:
        eventually("every worker replies", lambda: {*front.call_all("generate").values()} == workers)
        shares = collections.Counter(served(front))
    assert shares.keys() == workers
    assert max(shares.values()) <= 1.1 * min(shares.values()), shares
