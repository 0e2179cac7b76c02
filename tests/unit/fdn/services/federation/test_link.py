"""Links on a virtual clock: when a cut is noticed, who is asked meanwhile, and that nothing goes in circles."""

import asyncio

import pytest

import fdn
from fdn.errors import Denied, NotFound, Unreachable
from fdn.runtime.diagnostics.facts import ClusterLinkDown, ClusterLinkUp
from fdn.testing import until, virtual
from tests.unit.fdn.services.federation.bridges import World


def app() -> fdn.App:
    made = fdn.App()

    @made.service("where")
    async def where(context: fdn.Context) -> str:
        return context.node

    return made


def offers(node: fdn.Node, service: str) -> bool:
    return any(offer.name == service for offers in node.offers().values() for offer in offers)


@virtual
async def test_a_cut_is_noticed_named_and_healed(monkeypatch: pytest.MonkeyPatch):
    async with World(monkeypatch) as world:
        west = await world.start("west", "w1", app(), east={"exports": ["where"]})
        gate = await world.start("east", "e1", west={"gateways": ["w1"]})
        caller = await world.start("east", "e2")
        facts = gate.facts()
        await until(lambda: offers(caller, "west.where"), "it is offered")
        assert await caller.call("west.where") == "w1"
        world.cut.add(west.endpoint)
        loop = asyncio.get_running_loop()
        cut_at = loop.time()
        with pytest.raises(Unreachable, match="link west to cluster 'west' was lost"):
            await caller.call("west.where", timeout=60)
        assert loop.time() - cut_at < 3
        with pytest.raises(
            Unreachable, match=r"west\.where is in cluster 'west', and the link west has been cut"
        ) as cut:
            await caller.call("west.where", timeout=60)
        assert cut.value.facts["link"] == "west"
        (instance,) = caller.registry.instances("west.where")
        assert (instance.health, instance.note) == ("critical", "the link to cluster west is cut")
        world.cut.clear()
        healed_at = loop.time()
        await until(lambda: gate._parts.get("federation")._links["west"].state.state == "up", "it heals")
        assert loop.time() - healed_at < 7  # the longest pause, and one answer
        await asyncio.sleep(0.1)
        assert await caller.call("west.where") == "w1"
    told = [fact async for fact in facts if isinstance(fact, ClusterLinkUp | ClusterLinkDown)]
    assert [type(fact) for fact in told] == [ClusterLinkDown, ClusterLinkUp]


@virtual
async def test_a_gateway_that_has_its_link_stands_in_for_one_that_has_not(monkeypatch: pytest.MonkeyPatch):
    async with World(monkeypatch) as world:
        for name in ("w1", "w2"):
            await world.start("west", name, app(), east={"exports": ["where"]})
        await world.start("east", "e1", west={"gateways": ["w1"]})
        await world.start("east", "e2", west={"gateways": ["w2"]})
        caller = await world.start("east", "e3")
        await until(lambda: len(caller.registry.instances("west.where")) == 2, "both gateways offer it")
        world.cut.add(world.nodes[next(each for each in world.nodes if "w1" in each)].endpoint)
        await asyncio.sleep(5)
        assert {await caller.call("west.where", timeout=1) for _ in range(8)} == {"w1", "w2"}  # of all there
        assert caller._directory.route("west.where").only  # the one whose link is up


@virtual
async def test_members_come_before_other_clusters_and_nothing_goes_in_circles(monkeypatch: pytest.MonkeyPatch):
    async with World(monkeypatch) as world:
        # Both take from each other under the same names, and let everything through: the worst case.
        open_to_all = {"exports": [">"], "same_names": True, "transit": True}
        west = await world.start("west", "w1", east={**open_to_all})
        east = await world.start("east", "e1", app(), west={**open_to_all, "gateways": ["w1"]})
        await west._parts.get("federation")._set({"name": "east", "new": False, "gateways": ["memory://e1"]})
        await until(lambda: offers(west, "where"), "the west has it from the east")
        assert await west.call("where") == "e1"
        late = await world.start("west", "w2", app())
        await until(lambda: west._directory.route("where").nodes == (late.id,), "its own node comes first")
        assert {await west.call("where") for _ in range(4)} == {"w2"}
        # Now nobody has it, and each still takes the other for the one who does.
        await late.withdraw("where")
        await east.withdraw("where")
        with pytest.raises((NotFound, Unreachable)):
            await east.call("where", timeout=30)


@virtual
async def test_traffic_from_one_cluster_transits_to_another_only_where_allowed(monkeypatch: pytest.MonkeyPatch):
    async with World(monkeypatch) as world:
        far = await world.start("c", "c1", app(), b={"exports": [">"]})
        middle = await world.start(
            "b", "b1", a={"exports": [">"]}, c={"gateways": ["c1"], "transit": True, "events": ["news.>"]}
        )
        near = await world.start("a", "a1", b={"gateways": ["b1"], "events": ["news.>", "own.>"]})
        await until(lambda: offers(near, "b.c.where"), "the chain is known")
        assert await near.call("b.c.where") == "c1"
        async with await far.subscribe("news.>") as news, await middle.subscribe(">") as all_of_it:
            await asyncio.sleep(1)
            await near.publish("own.one", 1)
            await near.publish("news.two", 2)
            told = await anext(news)
            assert (told.subject, told.payload, told.clusters) == ("news.two", 2, ("a", "b"))
            assert [(await anext(all_of_it)).subject for _ in range(2)] == ["own.one", "news.two"]
            await middle._parts.get("federation")._set({"name": "c", "new": False, "transit": False})
            await until(
                lambda: middle._parts.get("federation")._links["c"].state.state == "up", "the link is there again"
            )
            with pytest.raises((Denied, NotFound)):
                await near.call("b.c.where")
            await near.publish("news.three", 3)
            await middle.publish("news.four", 4)
            assert (await anext(news)).payload == 4
            await until(lambda: not offers(near, "b.c.where"), "nobody is told of it any more")


@virtual
async def test_new_calls_go_elsewhere_when_the_remote_gateway_is_stopping(monkeypatch: pytest.MonkeyPatch):
    async with World(monkeypatch) as world:
        nodes = {name: await world.start("west", name, app(), east={"exports": ["where"]}) for name in ("w1", "w2")}
        gate = await world.start("east", "e1", west={"gateways": ["w1", "w2"]})
        await until(lambda: offers(gate, "west.where"), "it is offered")
        link = gate._parts.get("federation")._links["west"]
        before = link.state.gateway
        await nodes["w1" if "w1" in before else "w2"].drain()
        await gate.call("west.where")
        await until(lambda: link.state.gateway != before, "the link leads to the other one")
        assert link.state.state == "up"
