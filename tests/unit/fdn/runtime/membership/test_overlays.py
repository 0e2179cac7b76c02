"""Whole nodes under each overlay, on the in-memory network."""

import asyncio

import pytest

import fdn
from fdn.errors import DeadlineExceeded
from fdn.runtime.diagnostics import facts
from fdn.runtime.membership.overlay_driver import shape_named
from fdn.topologies.switching import Shape
from tests.unit.fdn.harness import World, until, virtual
from tests.unit.fdn.runtime.harness import spin

OVERLAYS = ("full-mesh", "hyparview", "client-server", "static")
COUNT = 7
RING = tuple(f"n{one}:n{one % COUNT + 1}" for one in range(1, COUNT + 1))


async def cluster(world: World, topology: str, count: int = COUNT, *apps: fdn.App) -> list[fdn.Node]:
    """Every fourth is a server, and static links are a ring."""
    for index in range(count):
        await world.start(
            f"n{index + 1}",
            *apps,
            topology=topology,
            tags=("server",) if index % 4 == 0 else (),
            overlay=fdn.settings.OverlaySettings(links=RING, active_max=3),
        )
    await world.settle()
    return world.nodes


def linked(node: fdn.Node) -> set[str]:
    return {member.name for member in node.neighbours()}


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("topology", OVERLAYS)
def test_everybody_knows_everybody_and_holds_few_links(topology: str):
    @virtual
    async def scenario() -> None:
        async with World(seed=1) as world:
            nodes = await cluster(world, topology)
            assert all(len(node.members()) == COUNT for node in nodes)
            await asyncio.sleep(20)  # links that were made for a message are closed
            most = {"full-mesh": COUNT - 1, "hyparview": 3, "static": 2}.get(topology, COUNT - 1)
            for node in nodes:
                assert 0 < len(node.neighbours()) <= most
                links = (await node.stats()).control.links
                assert len(links) <= 2 * (most + 2)  # two channels each, and a probe of a stranger
            for node in nodes:  # what one holds the other does, too
                assert all(node.name in linked(world[name]) for name in linked(node))

    scenario()


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("topology", OVERLAYS)
def test_the_dead_are_found_and_who_comes_back_is_one_member(topology: str):
    @virtual
    async def scenario() -> None:
        async with World(seed=2) as world:
            nodes = await cluster(world, topology)
            world.kill("n6")
            others = [node for node in nodes if node.name != "n6"]
            await until(lambda: all(_status(node, "n6") == "dead" for node in others))
            assert all("n6" not in linked(node) for node in others)
            await world.start("n6")
            await world.settle()
            assert all(len(node.members()) == COUNT for node in world.nodes)

    scenario()


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("topology", OVERLAYS)
def test_a_member_that_leaves_is_gone_for_all_and_never_dialled_again(topology: str):
    @virtual
    async def scenario() -> None:
        async with World(seed=3) as world:
            nodes = await cluster(world, topology)
            leaving, others = nodes[5], [*nodes[:5], *nodes[6:]]
            await leaving.stop()
            await until(lambda: all(_status(node, "n6") == "left" for node in others))
            await asyncio.sleep(30)
            for node in others:
                assert not any(key.startswith(leaving.id) for key in (await node.stats()).control.links)
                assert _status(node, "n6") == "left"

    scenario()


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("topology", ["hyparview", "client-server"])
def test_a_new_service_is_known_everywhere_at_once(topology: str):
    @virtual
    async def scenario() -> None:
        async with World(seed=4) as world:
            nodes = await cluster(world, topology)
            loop = asyncio.get_running_loop()
            await asyncio.sleep(3)
            nodes[3].serve("early", lambda: 7)  # repairs the tree, which the joins' concurrent broadcasts may have torn
            await asyncio.sleep(3)
            asked = loop.time()
            nodes[3].serve("late", lambda: 7)
            await until(lambda: all("late" in {o.name for o in node.offers()[nodes[3].id]} for node in nodes))
            assert loop.time() - asked < 0.5  # by broadcast: digests alone would take seconds
            assert await nodes[-1].call("late") == 7

    scenario()


@virtual
async def test_a_new_service_is_known_everywhere_though_the_overlay_is_fragmented():
    """No broadcast leaves a piece. With two neighbours each, HyParView makes a triangle and a pair of five nodes in one
    of twelve seeds; here they are listed.
    """
    async with World(seed=13) as world:
        pieces = fdn.settings.OverlaySettings(links=("n1:n4", "n2:n3", "n3:n5", "n5:n2"))
        for _ in range(5):
            await world.start(topology="static", overlay=pieces)
        await until(lambda: all(len(node.reachable()) == 5 for node in world.nodes))
        await asyncio.sleep(10)  # all that comes with joining is over
        for node in world.nodes:
            node.serve("who", lambda: None)
        await world.settle()
        assert (linked(world["n1"]), linked(world["n2"])) == ({"n4"}, {"n3", "n5"})


@pytest.mark.long
@virtual
async def test_the_services_of_a_member_wrongly_declared_dead_are_known_again():
    async with World(seed=14) as world:
        nodes = await cluster(world, "hyparview")
        nodes[3].serve("who", lambda: None)
        await world.settle()
        world.partition(["n4"])
        others = [node for node in nodes if node.name != "n4"]
        await until(lambda: all(_status(node, "n4") == "dead" for node in others))
        world.heal()
        await world.settle()  # also by those that are no neighbours of it


@pytest.mark.long
@virtual
async def test_an_isolated_node_reaches_no_member_though_it_remembers_all():
    async with World(seed=5) as world:
        nodes = await cluster(world, "hyparview")
        world.partition(["n4"])
        await until(lambda: [member.name for member in nodes[3].reachable()] == ["n4"])
        assert len(nodes[3].members()) == COUNT
        await until(lambda: all(_status(node, "n4") == "dead" for node in nodes if node.name != "n4"))
        world.heal()
        await world.settle()


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("topology", ["hyparview", "client-server"])
def test_an_unconnectable_member_is_reached_over_others(topology: str):
    @virtual
    async def scenario() -> None:
        async with World(seed=10) as world:
            nodes = await cluster(world, topology)
            for node in nodes:
                node.serve("who", lambda name=node.name: name)
            one, other = next(
                (one, other)
                for one in nodes[1:]
                for other in nodes
                if other is not one and other.name not in linked(one)
            )
            await until(lambda: "who" in {offer.name for offer in one.offers()[other.id]})
            world.cut(one.name, other.name)
            assert await one.call(f"who@{other.name}", retry=fdn.Retry(8), timeout=30.0) == other.name
            via = next(member.via for member in one.members() if member.name == other.name)
            assert via
            assert _status(one, other.name) == "alive"
            for _ in range(5):
                assert await one.call(f"who@{other.name}") == other.name

    scenario()


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_many_that_join_at_the_same_instant_are_one_cluster(seed: int):
    @virtual
    async def scenario() -> None:
        async with World(seed=seed) as world:
            overlay = fdn.settings.OverlaySettings(active_max=3)
            first = await world.start(topology="hyparview", overlay=overlay)
            joining = [world.start(join=[first.endpoint], topology="hyparview", overlay=overlay) for _ in range(9)]
            await asyncio.gather(*joining)
            await world.settle()

            def in_one_piece() -> bool:
                reached, found = set(), ["n1"]
                while found:
                    name = found.pop()
                    reached.add(name)
                    found += linked(world[name]) - reached
                return len(reached) == 10  # over links alone

            await until(in_one_piece, timeout_s=10.0)

    scenario()


@pytest.mark.long
@virtual
async def test_nothing_is_lost_while_neighbours_are_demoted():
    """Each node that joins costs others a neighbour."""
    async with World(seed=11) as world:
        nodes = await cluster(world, "hyparview", 5)
        got: list[int] = []
        nodes[4].serve("take", got.append)
        await until(lambda: all("take" in {o.name for o in node.offers()[nodes[4].id]} for node in nodes))

        async def send() -> None:
            for number in range(400):
                await nodes[0].cast("take", number)
                await asyncio.sleep(0.01)

        sending = asyncio.create_task(send())
        for _ in range(5):
            await world.start(topology="hyparview", overlay=fdn.settings.OverlaySettings(active_max=3))
            await asyncio.sleep(0.5)
        await sending
        await until(lambda: len(got) == 400)
        assert got == list(range(400))


@virtual
async def test_pinned_members_have_links_beside_the_views():
    async with World(seed=6) as world:
        nodes = await cluster(world, "hyparview")
        pinned = [nodes[0], nodes[4], nodes[6]]
        for node in pinned:
            node._control.pin([other.id for other in pinned])
        names = {node.name for node in pinned}
        await until(lambda: all(linked(node) >= names - {node.name} for node in pinned))
        shown = await nodes[0].topology.show()
        assert {link["name"] for link in shown["links"] if link["why"] == "pinned"} == {"n5", "n7"}
        world.kill("n5")
        await until(lambda: "n5" not in linked(nodes[0]))
        nodes[0]._control.pin([])


@virtual
async def test_a_member_pinned_while_dead_has_its_link_when_it_returns():
    async with World(seed=6) as world:
        nodes = await cluster(world, "static")
        pinned = [nodes[0].id, nodes[3].id]
        world.kill("n4")
        await until(lambda: _status(nodes[0], "n4") == "dead")
        nodes[0]._control.pin(pinned)
        back = await world.start("n4")
        assert back.id == pinned[1]
        await until(lambda: "n4" in linked(nodes[0]))


@pytest.mark.long
@virtual
async def test_voters_are_pinned():
    async with World(seed=12) as world:
        nodes = await cluster(world, "hyparview")
        await nodes[6].kv.put("x", b"1")
        found = await nodes[2].kv.get("x")
        assert found is not None
        assert found.value == b"1"

        def voters() -> set[str]:
            said = [member.raft_status for member in nodes[0].members() if member.raft_status is not None]
            return {node for standing in said for node in standing.voters}

        await until(lambda: len(voters()) == 5, timeout_s=120.0)
        holders = [node for node in nodes if node.id in voters()]
        await until(lambda: all(linked(node) >= {it.name for it in holders} - {node.name} for node in holders))


@virtual
async def test_the_requester_of_a_change_learns_at_once_that_its_leader_died():
    async with World(seed=7) as world:
        nodes = await cluster(world, "full-mesh", 4)
        began = asyncio.get_running_loop().time()
        asking = asyncio.create_task(nodes[2].topology.set("hyparview"))
        await spin(2)
        world.kill("n1")
        with pytest.raises(DeadlineExceeded, match="was lost before it answered"):
            await asking
        assert asyncio.get_running_loop().time() - began < 10  # of virtual time


@pytest.mark.long
@virtual
async def test_a_cluster_changes_its_topology_and_reports_it():
    async with World(seed=7) as world:
        nodes = await cluster(world, "full-mesh")
        told = nodes[2].facts()
        ended = await nodes[5].topology.set("hyparview")  # which is not the one that leads
        assert (ended["topology"], ended["why_not"], ended["late"]) == ("hyparview", "", [])
        assert all(len(node.neighbours()) <= 3 for node in nodes)
        assert (await nodes[2].topology.history())[-1]["topology"] == "hyparview"
        with pytest.raises(fdn.Conflict, match="hyparview already"):
            await nodes[5].topology.set("hyparview")
        with pytest.raises(fdn.BadRequest, match="no topology 'ring'"):
            await nodes[5].topology.set("ring")
        late = await world.start("late", topology="full-mesh")
        await until(lambda: len(late.members()) == COUNT + 1)
        overlays = late._control.overlays
        assert overlays is not None
        await until(lambda: overlays.shape is Shape.HYPARVIEW, timeout_s=30.0)
        await nodes[2].stop()
        changed = [fact async for fact in told if isinstance(fact, facts.TopologyChanged)]
        assert [(fact.before, fact.after, fact.epoch) for fact in changed] == [("full-mesh", "hyparview", 2)]


@virtual
async def test_where_there_is_consensus_a_change_takes_a_majority():
    async with World(seed=13) as world:
        nodes = await cluster(world, "full-mesh", 3)
        await nodes[0].kv.put("x", b"1")
        await until(
            lambda: any(it.raft_status is not None and len(it.raft_status.voters) == 3 for it in nodes[0].members())
        )
        assert (await nodes[1].topology.set("hyparview"))["why_not"] == ""
        decided = await nodes[2].kv.get("fdn/topology")
        assert decided is not None
        assert decided.value == b"hyparview"
        world.kill("n2")
        world.kill("n3")
        await until(lambda: {_status(nodes[0], name) for name in ("n2", "n3")} == {"dead"})
        ended = await nodes[0].topology.set("full-mesh")
        assert ended["topology"] == "hyparview"
        assert "of the voters" in ended["why_not"]


@virtual
async def test_without_servers_there_are_no_clients():
    async with World(seed=8) as world:
        for _ in range(3):
            await world.start()
        await world.settle()
        ended = await world[1].topology.set("client-server")
        assert ended["topology"] == "full-mesh"
        assert "no member carries the tag 'server'" in ended["why_not"]
        assert all(len(node.neighbours()) == 2 for node in world.nodes)


def test_a_mesh_may_be_called_so():
    assert shape_named("mesh") is Shape.FULL_MESH


def _status(node: fdn.Node, name: str) -> str:
    return next(member.status for member in node.members() if member.name == name)


@virtual
async def test_temporary_links_of_an_idle_overlay_cause_no_view():
    async with World(seed=1) as world:
        node, *_ = await cluster(world, "static")
        await asyncio.sleep(2)
        view, linked_once = node._control.last_view, set()
        for _ in range(10):
            await asyncio.sleep(1)
            linked_once |= {key.split()[0] for key in (await node.stats()).control.links}
        assert len(linked_once) > 2
        assert node._control.last_view is view
