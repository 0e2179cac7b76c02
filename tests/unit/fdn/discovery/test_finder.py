"""Nodes find each other by what their sources say, on a virtual clock."""

import asyncio
import random
from collections.abc import Sequence
from typing import Any, ClassVar

import pytest

import fdn
from fdn.discovery import discovery_loop as finder_module
from fdn.discovery.discovery_loop import DiscoveryLoop
from fdn.discovery.strategy import DiscoveryContext, LookFailed, LookupResult
from fdn.runtime.diagnostics.facts import DiscoveryFailed, Fact, NodesFound
from fdn.settings import DiscoverySettings, Settings
from fdn.values.discovery_sources import Source
from tests.unit.fdn.harness import World, until, virtual

ENDPOINTS = {"coordination": "tcp://127.0.0.1:7400"}
A, B = "tcp://a:7400", "tcp://b:7400"


class Scripted:
    """A strategy that says what it is told to: lists of addresses, or errors; the last one for ever."""

    is_watching: ClassVar[bool] = False
    script: ClassVar[list[Any]] = []
    looks: ClassVar[int] = 0

    def __init__(self, source: Source, around: DiscoveryContext) -> None:
        type(self).looks = 0

    async def lookup(self) -> LookupResult:
        type(self).looks += 1
        said = self.script.pop(0) if len(self.script) > 1 else self.script[0]
        if isinstance(said, Exception):
            raise said
        return LookupResult(dict.fromkeys(said, "scripted"))

    async def close(self) -> None:
        pass


class Control:
    """Stands in for the control plane."""

    def __init__(self, answers: bool = True) -> None:
        self.answers = answers
        self.joined: list[tuple[str, ...]] = []
        self.seeds: tuple[str, ...] = ()
        self.facts: list[Fact] = []

    async def join(self, seeds: Sequence[str], *, is_discovered: bool = False) -> None:
        assert is_discovered
        self.joined.append(tuple(seeds))
        self.seeds = tuple(seeds)
        if not self.answers:
            raise fdn.Unreachable("nobody")

    def set_discovered(self, seeds: Sequence[str]) -> None:
        self.seeds = tuple(seeds)

    def publish_fact(self, fact: Fact) -> None:
        self.facts.append(fact)


@pytest.fixture
def scripted(monkeypatch: pytest.MonkeyPatch) -> type[Scripted]:
    monkeypatch.setattr(finder_module, "make_strategy", Scripted)
    return Scripted


def make(control: Control, **settings: Any) -> DiscoveryLoop:
    chosen = Settings(discovery=DiscoverySettings(sources=("dns://fdn.test",), **settings))
    return DiscoveryLoop(chosen, ENDPOINTS, control, asyncio.get_running_loop(), random.Random(1).getrandbits(64))


@virtual
async def test_whom_it_finds_first_is_joined(scripted: type[Scripted]) -> None:
    scripted.script = [[A, B]]
    control = Control()
    finder = make(control)
    await finder.start()
    assert control.joined == [(A, B)]
    await finder.close()


@virtual
async def test_finding_no_node_is_not_an_error(scripted: type[Scripted]) -> None:
    for script, answers in (([[]], True), ([LookFailed("no resolver")], True), ([[A]], False)):
        scripted.script = script
        finder = make(Control(answers))
        await finder.start()
        await finder.close()


@virtual
async def test_an_error_is_no_empty_cluster(scripted: type[Scripted]) -> None:
    # libcluster PR 82, and its 403 which disconnected everybody.
    scripted.script = [[A, B], LookFailed("403"), LookFailed("403"), LookFailed("500"), ValueError("odd"), [A, B]]
    control = Control()
    finder = make(control, misses_max=0)
    await finder.start()
    await until(lambda: scripted.looks == 7)
    assert control.seeds == (A, B)
    failures = [fact.reason for fact in control.facts if isinstance(fact, DiscoveryFailed)]
    assert failures == ["403", "500", "ValueError: odd"]
    assert [fact.found for fact in control.facts if isinstance(fact, NodesFound)] == [(A, B)]
    await finder.close()


@virtual
async def test_a_node_missing_too_often_is_gone(scripted: type[Scripted]) -> None:
    scripted.script = [[A, B], [A], [A, B], [A], [A], [A]]
    control = Control()
    finder = make(control, misses_max=2)
    await finder.start()
    await until(lambda: scripted.looks == 5)
    assert control.seeds == (A, B)
    await until(lambda: control.seeds == (A,))
    assert scripted.looks == 6
    await finder.close()


@virtual
async def test_more_than_its_share_is_left_out(scripted: type[Scripted], caplog: pytest.LogCaptureFixture) -> None:
    scripted.script = [[f"tcp://10.0.0.{number}:7400" for number in range(9)]]
    control = Control()
    finder = make(control, nodes_max=4)
    await finder.start()
    assert len(control.seeds) == 4
    assert "names 9 nodes; discovery.nodes_max is 4" in caplog.text
    await finder.close()


# -- in a node


def everybody(*names: str) -> DiscoverySettings:
    return DiscoverySettings(sources=tuple(f"memory://{name}" for name in names))


@virtual
async def test_nodes_with_one_list_find_each_other_in_any_order() -> None:
    async with World() as world:
        nodes = [world.make(name, join=(), discovery=everybody("n1", "n2", "n3")) for name in ("n1", "n2", "n3")]
        await asyncio.gather(*(node.start() for node in nodes))
        await world.settle()
        assert [member.name for member in nodes[2].members()] == ["n1", "n2", "n3"]


@virtual
async def test_a_connection_that_dropped_is_made_again() -> None:
    # libcluster 148: never connected again, unless the record bounced.
    async with World() as world:
        for name in ("n1", "n2"):
            await world.start(name, join=(), discovery=everybody("n1", "n2"))
        await world.settle()
        world.partition([0], [1])
        await until(lambda: [member.status for member in world[0].members()] == ["alive", "dead"])
        world.heal()
        await world.settle()


@virtual
async def test_a_node_that_drains_or_has_left_is_left_alone() -> None:
    # libcluster 202: a node that drained was connected to again, because its record was still there.
    async with World() as world:
        for name in ("n1", "n2"):
            await world.start(name, join=(), discovery=everybody("n1", "n2"))
        await world.settle()
        facts = world[0].facts()
        await world[1].drain()
        await world.advance(10)
        await world[1].stop()
        await world.advance(60)
        assert {member.name: member.status for member in world[0].members()} == {"n1": "alive", "n2": "left"}
        await world[0].stop()
        came = [type(fact).__name__ async for fact in facts]
        assert "MemberLeft" in came
        assert "MemberAlive" not in came


@virtual
async def test_a_node_with_discovery_does_not_bootstrap_consensus_alone() -> None:
    async with World() as world:
        node = await world.start("n1", join=(), discovery=everybody("n1", "n2"))
        with pytest.raises(fdn.NoQuorum):
            await node.kv.put("a", b"1", timeout=1.0)


@virtual
async def test_the_events_of_libcluster_are_reported_as_facts() -> None:
    # libcluster PR 204. Its four events: connect_node ok and error, disconnect_node ok and error.
    async with World() as world:
        first = await world.start("n1", join=(), discovery=everybody("n2"))
        facts = first.facts()
        await world.start("n2", join=())
        await until(lambda: len(first.reachable()) == 2)
        world.kill("n2")
        await world.advance(20)
        await first.stop()
        told = [type(fact).__name__ async for fact in facts]
        assert told.count("DialFailed") == 1  # many attempts, one reason
        assert {"MemberAlive", "LinkUp", "LinkDown", "MemberDead"} <= {*told}
