from collections.abc import Iterator

import pytest

import fdn.sync
from tests.unit.fdn.client.fake_node import FakeNode


@pytest.fixture
def node() -> Iterator[FakeNode]:
    """A stand-in for a node, for clients to talk to."""
    made = FakeNode()
    try:
        yield made
    finally:
        made.close()


@pytest.fixture
def short_drain(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a client's close give up on a hung handler soon."""
    monkeypatch.setattr("fdn.client.client_stops.DRAIN_S", 0.2)


@pytest.fixture(scope="session")
def agreeing() -> Iterator[fdn.sync.Node]:
    """A real node that agrees with itself, for clients that take locks."""
    with fdn.sync.Node(data_dir=":temp:", name="alone") as made:
        made.kv.put("begun", "yes")
        yield made
