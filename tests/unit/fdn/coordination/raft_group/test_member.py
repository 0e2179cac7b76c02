"""Who founds, who votes, and who takes the place of the dead: on a virtual clock."""

import asyncio

import pytest

from fdn.app import App
from fdn.consensus.machine import Get, Put
from fdn.errors import BadRequest, NoQuorum
from fdn.node import Node
from fdn.runtime.diagnostics.facts import MemberDead
from fdn.settings import ConsensusSettings
from fdn.testing import Cluster, until, virtual


def roles(node: Node) -> dict[str, str]:
    """By name, of the living."""
    return {
        member.name: member.raft_status.role
        for member in node.members()
        if member.raft_status is not None and member.status == "alive"
    }


@virtual
async def test_the_expected_voters_start_together() -> None:
    async with Cluster(expect=3) as cluster:
        one = await cluster.start("n1", join=())
        with pytest.raises(NoQuorum, match="3 nodes with expect=3"):
            await one.kv.put("too", "early", timeout=1.0)
        await cluster.start("n2")
        await cluster.start("n3")
        await until(lambda: sorted(roles(one).values()) == ["leader", "voter", "voter"], "all vote")


@pytest.mark.long
@virtual
async def test_a_dead_voter_is_replaced_by_a_spare() -> None:
    async with Cluster(8) as cluster:
        await cluster[0].kv.put("k", "v")
        await until(lambda: sorted(roles(cluster[0]).values()).count("voter") == 4, "five vote")
        await until(lambda: sorted(roles(cluster[0]).values()).count("learner") == 2, "two are spares")
        dead = next(name for name, role in roles(cluster[0]).items() if role == "voter")
        cluster.kill(dead)
        survivor = next(node for node in cluster.nodes if node.name != dead)
        await until(lambda: sorted(roles(survivor).values()).count("voter") == 4, "a spare votes")
        await until(lambda: sorted(roles(survivor).values()).count("learner") == 2, "and has a successor")
        assert await survivor.kv.get("k") is not None


@pytest.mark.long
@virtual
async def test_a_voter_that_died_a_moment_ago_keeps_its_place() -> None:
    """It may only have been restarted."""
    async with Cluster(8) as cluster:
        await cluster[0].kv.put("k", "v")
        await until(lambda: sorted(roles(cluster[0]).values()).count("voter") == 4, "five vote")
        await until(lambda: sorted(roles(cluster[0]).values()).count("learner") == 2, "two are spares")
        await cluster.advance(3.0)  # so that they are ready
        survivor, *others = (cluster[name] for name, role in roles(cluster[0]).items() if role == "voter")
        dead = others[0].id
        cluster.kill(others[0].name)

        def voters() -> tuple[str, ...]:
            return next(
                it.raft_status.voters for it in survivor.members() if it.raft_status and it.raft_status.role == "leader"
            )

        await until(
            lambda: next(it.status for it in survivor.members() if it.node == dead) == "dead", "it is held dead"
        )
        await cluster.advance(3.0)
        assert dead in voters()
        await until(lambda: dead not in voters(), "it is replaced")


@virtual
async def test_a_node_that_was_to_join_somebody_never_begins_alone() -> None:
    async with Cluster(2) as cluster:
        cluster.kill(0)
        with pytest.raises(NoQuorum, match="it has not begun"):
            await cluster[1].kv.put("k", "v", timeout=1.0)


@virtual
async def test_the_leader_hands_over_before_it_stops() -> None:
    async with Cluster(3) as cluster:
        await cluster[0].kv.put("k", "v")
        await until(lambda: sorted(roles(cluster[0]).values()).count("voter") == 2, "three vote")
        leader = next(name for name, role in roles(cluster[0]).items() if role == "leader")
        other = next(node for node in cluster.nodes if node.name != leader)
        await cluster[leader].stop()
        assert "leader" in roles(other).values()


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("other", range(3))
@virtual
async def test_with_a_witness_half_of_the_data_voters_may_die_at_once(other: int) -> None:
    """Each pair with the leader in it; and what was answered is there."""
    async with Cluster(4, seed=other, consensus=ConsensusSettings(learners_target=0)) as cluster:
        await cluster[0].kv.put("k", "before")
        witness = await cluster.start("w", consensus=ConsensusSettings(learners_target=0, witness=True))
        await until(lambda: sorted(roles(witness).values()) == ["leader", *["voter"] * 3, "witness"], "all vote")
        await cluster[0].kv.put("k", "v")
        leader = next(name for name, role in roles(witness).items() if role == "leader")
        followers = [name for name, role in roles(witness).items() if role == "voter"]
        for dead in (leader, followers.pop(other)):
            cluster.kill(dead)
        row = await cluster[followers[0]].kv.get("k", timeout=1.0)
        assert row is not None
        assert row.value == b"v"
        await witness.kv.put("k", "after", timeout=1.0)
        row = await witness.kv.get("k", consistency="local")
        assert row is not None, "it asks somebody who holds data"


@pytest.mark.long
@virtual
async def test_much_at_once_travels_in_several_messages() -> None:
    async with Cluster(2) as cluster:
        value = b"x" * 1_000_000  # 17 of them are more than a frame takes
        for node in cluster.nodes:  # one of them leads, and the other asks it
            await asyncio.gather(*(node.kv.put(f"k{number:02}", value) for number in range(20)))
            rows = await asyncio.gather(*(node.kv.get(f"k{number:02}") for number in range(20)))
            assert [row.value for row in rows if row is not None] == [value] * 20
        follower = next(node for node in cluster.nodes if roles(node)[node.name] != "leader")
        with pytest.raises(BadRequest, match="too much for one answer"):
            await follower.kv.txn(then=[Get("", prefix=True)])
        assert len(await follower.kv.list()) == 20
        assert len(await follower.kv.list(limit=10)) == 10
        with pytest.raises(BadRequest, match="too much for one request"):
            await follower.kv.txn(then=[Put(str(number), value) for number in range(20)])
        await follower.kv.put("small", "1")


shop = App("shop")


@shop.actor("account")
class Account:
    state: int

    async def book(self) -> int:
        self.state += 1
        return self.state


async def book_all(node: Node) -> set[int]:
    return set(await asyncio.gather(*(node.actor("account", key, timeout=10).book() for key in "abcdefghijklmnop")))


@pytest.mark.long(keep_one_in=6)
@pytest.mark.parametrize("victim", range(3))
@pytest.mark.parametrize("settings", [{}, {"expect": 3}])
@virtual
async def test_two_nodes_go_on_when_the_third_dies_at_the_first_acknowledgement(victim, settings) -> None:
    async with Cluster(3, app=shop, **settings) as cluster:
        assert await book_all(cluster[1]) == {1}
        cluster.kill(victim)
        assert await book_all(cluster[victim - 1]) == {2}


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("count", [1, 2])
@virtual
async def test_a_cluster_that_has_just_grown_to_three_survives_its_first_node(count: int) -> None:
    async with Cluster(count, app=shop) as cluster:
        assert await book_all(cluster[0]) == {1}
        while len(cluster.nodes) < 3:
            await cluster.start()
        await cluster.settle()
        assert await book_all(cluster[1]) == {2}
        cluster.kill(0)
        assert await book_all(cluster[2]) == {3}


@pytest.mark.parametrize("seed", range(3))
@virtual
async def test_the_backers_elect_a_leader_when_the_bootstrapper_dies_during_bootstrap(seed: int) -> None:
    async with Cluster(2, seed=seed, expect=3) as cluster:
        starting = asyncio.create_task(cluster.start())
        while not cluster[1]._identity.cluster_id:  # noqa: ASYNC110
            await asyncio.sleep(0 if cluster[0]._identity.cluster_id else 0.0001)
        assert "leader" not in roles(cluster[0]).values()
        cluster.kill(0)
        await starting
        await cluster[2].kv.put("k", "v")


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("seed", range(4))
@virtual
async def test_a_node_that_returns_from_isolation_makes_no_healthy_member_look_dead(seed: int) -> None:
    async with Cluster(3, seed=seed) as cluster:
        dead = set()

        async def watch(node: Node) -> None:
            async for fact in node.facts():
                if isinstance(fact, MemberDead):
                    dead.add(fact.name)

        watching = [asyncio.create_task(watch(node)) for node in cluster.nodes[1:]]
        cluster.partition([0])
        await cluster.advance(8 + 4 * seed)
        cluster.heal()
        await cluster.settle()
        await cluster.advance(10)
        for task in watching:
            task.cancel()
        assert dead == {"n1"}


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("victim", range(3))
@virtual
async def test_the_first_task_of_a_cluster_survives_any_node(victim: int) -> None:
    """A node that declares a task creates the partitions at its start, before the other nodes have joined."""
    app = App("mail")

    @app.task
    async def send() -> str:
        return "sent"

    async with Cluster(3, app=app) as cluster:
        run = await cluster[victim - 1].submit(send)
        cluster.kill(victim)
        assert await run.result(timeout=30) == "sent"
