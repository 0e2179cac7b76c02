"""Runs a case through one of the four classes, on three nodes in memory."""

import asyncio
import contextlib
import itertools
from pathlib import Path

import fdn
import fdn.sync
from fdn.settings import CallSettings
from fdn.testing import Cluster
from fdn.testing.clock import VirtualLoop
from tests.contract import forms
from tests.contract.app import app
from tests.contract.differences import BEHAVIOUR, CLASSES

CASE_FILES = sorted(Path(__file__).with_name("cases").glob("*.py"))
CASES = {name: path for path in CASE_FILES for name in forms.load(path, blocks=False) if name.startswith("case_")}
RELEASED_CASES = [name for name, path in CASES.items() if path.stem != "unreleased"]
_numbers = itertools.count()


class Scene:
    """The second argument of a case.

    Attributes:
        name: A name that no other case uses, and that begins no other name.
    """

    def __init__(self, kind):
        self.name = f"{kind.replace('.', '').lower()}{next(_numbers)}x"
        self.is_client = kind.endswith("Client")
        self._kind = kind

    def differs(self, subject, observed):
        """Assert that the table of differences has this observation for the class under test."""
        cell = {True: "yes", False: "no"}[observed] if isinstance(observed, bool) else str(observed)
        listed = dict(zip(CLASSES, BEHAVIOUR.get(subject, ()), strict=False)).get(self._kind)
        assert cell == listed, f"{subject}: {self._kind} shows {cell!r}, and the reference lists {listed!r}"


def blocks(kind):
    return kind.startswith("sync.")


async def call(kind, function, *arguments):
    """Await an asyncio function, or run a blocking function on a thread."""
    return await (asyncio.to_thread(function, *arguments) if blocks(kind) else function(*arguments))


async def play(kind, api, case):
    await call(kind, forms.load(CASES[case], blocks=blocks(kind))[case], api, Scene(kind))


@contextlib.asynccontextmanager
async def opened(kind, cluster, node):
    """Yield the node in the form `kind`, or a client of the node. The cluster's faults know a client by its id."""
    if kind == "Node":
        yield node
    elif kind == "sync.Node":
        yield fdn.sync.Node._wrap(node)  # as a handler on a thread receives its node
    else:
        client = CLASSES[kind](node.endpoint, timeout=forms.PATIENCE_S)
        cluster.network.clients[client.id] = cluster.network.clients[cluster.client(name=client.id).id]
        try:
            await call(kind, client.connect)
            yield client
        finally:
            await call(kind, client.close)


@contextlib.contextmanager
def running_cluster():
    """Yield a cluster with three voters, and the function that runs a coroutine on its virtual clock."""
    faults = []
    cluster = Cluster(app=app, calls=CallSettings(timeout_s=forms.PATIENCE_S))

    async def start():
        asyncio.get_running_loop().set_exception_handler(lambda _, fault: faults.append(fault))
        for name in ("n1", "n2", "n3"):
            await cluster.start(name)
        await cluster.settle()
        await cluster[0].kv.put("founded", "")
        await cluster.advance(12)  # the learners become voters

    with asyncio.Runner(loop_factory=lambda: VirtualLoop(busy_s_max=120)) as runner:
        try:
            runner.run(start())
            yield cluster, runner.run
        finally:
            runner.run(cluster.close())
    assert not faults
