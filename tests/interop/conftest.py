"""Programs in other languages beside a cluster of real nodes that the tests of a file share."""

import contextlib
import fcntl
import json
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest

from fdn.testing import NodeProcess, ProcessCluster
from tests.interop.listener import Listener
from tests.interop.peers import LANGUAGES, PATIENT, Peer, why_not

APP = "tests.interop.apps:app"

StartPeer = Callable[..., Peer]


@pytest.fixture(scope="session")
def prepared(
    tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config
) -> Callable[[str], Sequence[str | Path]]:
    """How to start the program of a language; skips the test when it cannot run here. All workers share one build."""
    own = tmp_path_factory.getbasetemp()
    builds = (own.parent if hasattr(pytestconfig, "workerinput") else own) / "peers"

    def prepare(language: str) -> Sequence[str | Path]:
        if why_not(language):
            pytest.skip(why_not(language))
        (folder := builds / language).mkdir(parents=True, exist_ok=True)
        command = folder / "command.json"
        with (folder / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not command.exists():
                command.write_text(json.dumps([*map(str, LANGUAGES[language].prepare(folder))]))
        return json.loads(command.read_text())

    return prepare


@pytest.fixture(params=["node", "c"])
def language(request: pytest.FixtureRequest) -> str:
    """Those whose clients do all that the specification allows; the others go through `conformance.py` only."""
    return str(request.param)


@pytest.fixture
def start(prepared: Callable[[str], Sequence[str | Path]], language: str) -> Iterator[StartPeer]:
    """Start the program of the test's language, or of another; it is ended with the test."""
    with contextlib.ExitStack() as stack:

        def start(*nodes: NodeProcess, other: str | None = None) -> Peer:
            started = Peer(other or language, prepared(other or language))
            stack.callback(started.end)
            if nodes:
                started.ask("connect", endpoints=[node.endpoint for node in nodes], cluster="test")
            return started

        yield start


@pytest.fixture
def listener() -> Iterator[Listener]:
    with Listener() as opened:
        yield opened


@pytest.fixture(scope="module")
def town() -> Iterator[list[NodeProcess]]:
    """Two nodes, for tests that leave them as they found them."""
    with ProcessCluster(environment=PATIENT) as cluster:
        yield cluster(2, app=APP)


@pytest.fixture
def peer(start: StartPeer, town: list[NodeProcess]) -> Peer:
    """The program of the test's language, connected to the first node."""
    return start(town[0])
