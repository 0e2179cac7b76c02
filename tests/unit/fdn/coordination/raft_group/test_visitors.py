"""A node without an app and without `data_dir` gets no vote and no replica beside a server."""

import pytest

import fdn
from fdn.settings import ConsensusSettings
from fdn.testing import Cluster, until, virtual

QUICK = ConsensusSettings(stable_s=1, heartbeat_interval_s=0.4, election_timeout_s=0.9)
app = fdn.App("server")


@app.task
async def double(number: int) -> int:
    return 2 * number


def holders(node: fdn.Node) -> list[str]:
    return [it.name for it in node.members() if it.status == "alive" and it.standing and it.standing.role]


@pytest.mark.parametrize("has_app", [True, False], ids=["app", "data_dir"])
@virtual
async def test_a_server_keeps_its_keys_and_tasks_when_its_visitors_die(has_app, tmp_path):
    async with Cluster(consensus=QUICK, data_dir="") as cluster:
        server = await (cluster.start("server", app) if has_app else cluster.start("server", data_dir=str(tmp_path)))
        await cluster.start("first")
        second = await cluster.start("second", join=[])
        await second.join(server.endpoint)
        await second.kv.put("key", "kept")
        task = await second.submit("double", 2, delay=3600)
        await cluster.advance(5)
        assert holders(server) == ["server"]
        cluster.kill("first")
        cluster.kill("second")
        await cluster.advance(3)
        assert (await server.kv.get("key")).value == b"kept"
        assert await server.tasks.get(task.id)


@virtual
async def test_three_bare_nodes_keep_their_votes_when_a_server_joins():
    async with Cluster(3, consensus=QUICK, data_dir="") as cluster:
        await cluster.start("server", app)
        await cluster[0].kv.put("key", "kept")
        await cluster.advance(4)
        cluster.kill("server")
        assert (await cluster[1].kv.get("key", timeout=20)).value == b"kept"


@virtual
async def test_a_visitor_votes_only_if_expect_needs_it():
    async with Cluster(consensus=QUICK, data_dir="", expect=3) as cluster:
        server = await cluster.start("server", app)
        for name in ("needed1", "needed2", "visitor"):
            await cluster.start(name)
            await cluster.settle()
        await server.kv.put("key", "kept")
        await cluster.advance(4)
        assert holders(server) == ["needed1", "needed2", "server"]


@virtual
async def test_a_visitor_inherits_from_a_stopping_server_and_hands_its_vote_to_the_next():
    async with Cluster(consensus=QUICK, data_dir="") as cluster:
        await cluster.start("old", app)
        visitor = await cluster.start("visitor")
        await visitor.kv.put("key", "kept")
        await cluster.stop("old")
        assert (await visitor.kv.get("key")).value == b"kept"
        server = await cluster.start("new", app)
        await until(
            lambda: [it.name for it in server.members() if it.standing and it.standing.voters == (server.id,)],
            "the server votes alone",
            30,
        )
        cluster.kill("visitor")
        assert (await server.kv.get("key")).value == b"kept"


@virtual
async def test_one_visitor_breaks_the_tie_of_two_servers_and_its_death_costs_them_nothing():
    async with Cluster(2, consensus=QUICK) as cluster:
        for name in ("first", "second"):
            await cluster.start(name, data_dir="")
        await cluster[0].kv.put("key", "kept")
        await cluster.advance(6)
        assert len(holders(cluster[0])) == 3
        cluster.kill("first")
        cluster.kill("second")
        await cluster.advance(6)
        await cluster.stop("n1")
        assert (await cluster[1].kv.get("key")).value == b"kept"


async def start_serving(cluster: Cluster, count: int) -> None:
    for number in range(count):
        (await cluster.start(f"web{number}", data_dir="")).serve("page", lambda: "hello")


@pytest.mark.parametrize("victim", ["server", "web0"])
@virtual
async def test_a_server_and_two_serving_visitors_without_disks_outlive_one_crash(victim):
    async with Cluster(consensus=QUICK, data_dir="") as cluster:
        server = await cluster.start("server", app)
        script = await cluster.start("script")
        await script.kv.put("key", "kept")
        task = await script.submit("double", 2, after=40)
        await start_serving(cluster, 2)
        await cluster.advance(30)
        assert holders(server) == ["server", "web0", "web1"]
        cluster.kill(victim)
        await cluster.advance(10)
        await cluster.start(victim)
        assert await task.result(60) == 4
        assert (await script.kv.get("key")).value == b"kept"


@pytest.mark.parametrize(("serving", "has_disk"), [(1, False), (2, True)])
@virtual
async def test_a_serving_visitor_gets_no_vote_alone_or_beside_a_disk(serving, has_disk):
    async with Cluster(consensus=QUICK) as cluster:
        server = await (cluster.start("server", app) if has_disk else cluster.start("server", app, data_dir=""))
        await (await cluster.start("subscriber", data_dir="")).subscribe("news", lambda event: None)
        await start_serving(cluster, serving)
        await server.kv.put("key", "kept")
        await cluster.advance(10)
        assert holders(server) == ["server"]


@pytest.mark.parametrize(
    ("disks", "is_stateless", "warns"), [(1, False, True), (1, True, False), (3, False, False), (0, False, False)]
)
@virtual
async def test_voters_warn_once_if_workers_without_a_disk_can_end_the_stored_log(
    disks, is_stateless, warns, tmp_path, caplog
):
    async with Cluster(consensus=QUICK, data_dir="") as cluster:
        for number in range(disks):
            await cluster.start(f"hub{number}", data_dir=str(tmp_path / str(number)))
        for name in ("web1", "web2"):
            await cluster.start(name, app, stateless=is_stateless)
        await cluster.settle()
        await cluster[0].kv.put("key", "kept")
        await cluster.advance(12)
        assert caplog.text.count("have no data_dir, and hold most votes") == (3 if warns else 0)
        if is_stateless:
            cluster.kill("web1")
            cluster.kill("web2")
            await cluster[0].kv.put("key", "changed")
