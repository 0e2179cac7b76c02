"""The registry as nodes hold it."""

import asyncio
from typing import Protocol

import pytest

import fdn
from fdn.registry.instance import Health
from fdn.testing import Cluster, until, virtual


class Work:
    """A service that is as well as it is told to be."""

    well = True
    ended = 0

    def add(self, a: int, b: int) -> int:
        return a + b

    def ping(self) -> bool:
        return self.well

    async def take(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


def calc(**facts: object) -> tuple[fdn.App, Work]:
    app, work = fdn.App(), Work()
    app.service("math", version="1.2", capabilities={"cpu"}, **facts)(work)  # type: ignore[arg-type]
    return app, work


@virtual
async def test_every_node_reads_the_instances_of_all():
    async with Cluster(1, app=calc(labels={"zone": "eu"}, weight=5, endpoint="10.0.0.5:80")[0]) as cluster:
        second = await cluster.start("n2", fdn.App())
        await cluster.settle()
        (instance,) = second.registry.instances("math")
        assert (instance.node, instance.node_name, instance.methods) == (cluster[0].id, "n1", ("add", "ping", "take"))
        assert (instance.labels, instance.weight, instance.endpoint) == ({"zone": "eu"}, 5, "10.0.0.5:80")
        assert second.registry.instances("math", match="cpu & version>=1.2") == (instance,)
        assert second.registry.instances("math", match="gpu") == ()
        assert second.registry.find("cpu & zone=eu") == (instance,)
        assert second.registry.instances("none") == ()
        assert second.registry.services() == {"math": (instance,)}


@virtual
async def test_an_unhealthy_instance_is_called_last_and_all_members_know_why():
    app, work = calc(checks=[fdn.Check("call:ping", every=1, fall=2)])
    async with Cluster(1, app=app) as cluster:
        second = await cluster.start("n2", calc()[0])
        await cluster.settle()
        work.well = False
        await until(lambda: second.registry.instances("math", match="health=critical"), timeout_s=3)
        (ill,) = second.registry.instances("math", match="health=critical")
        assert (ill.node_name, ill.note) == ("n1", "call:ping: the service reports that it is unhealthy")
        assert second._directory.route("math.add").only == second.id
        await second.withdraw("math")
        assert await second.call("math.add", [1, 2]) == 3  # better than nobody
        work.well = True
        await until(lambda: second.registry.instances("math", match="health=passing"), timeout_s=3)


@virtual
async def test_a_service_that_is_held_gets_no_new_calls():
    async with Cluster(2, app=calc()[0]) as cluster:
        first, second = cluster[0], cluster[1]
        under_way = asyncio.create_task(second.call("math.take@n1", 1.0))
        await asyncio.sleep(0.1)
        first.registry.hold("math")
        await until(lambda: second._directory.route("math.add").only == second.id, timeout_s=0.5)
        assert not second.registry.instances("math", match="node=n1")[0].ready
        await under_way
        second.registry.hold("math")
        with pytest.raises(fdn.Unreachable, match="takes calls now"):
            await second.call("math.add", [1, 2])
        first.registry.resume("math")
        await until(lambda: second.registry.find("math | node=n1")[0].ready, timeout_s=0.5)
        assert await second.call("math.add", [1, 2]) == 3
        with pytest.raises(fdn.NotFound, match="has no service 'none'"):
            first.registry.hold("none")


@virtual
async def test_external_services_are_known_to_all_and_called_by_nobody():
    async with Cluster(2, app=calc()[0]) as cluster:
        first, second = cluster[0], cluster[1]
        first.registry.register("db", endpoint="10.0.0.5:5432", labels={"role": "primary"}, version="17")
        await until(lambda: second.registry.instances("db"), timeout_s=0.5)
        (db,) = second.registry.find("role=primary & version>=16")
        assert (db.endpoint, db.external, db.node_name) == ("10.0.0.5:5432", True, "n1")
        with pytest.raises(fdn.NotFound):
            await second.call("db")
        with pytest.raises(fdn.Conflict):
            first.registry.register("math", endpoint="10.0.0.5:5432")
        with pytest.raises(fdn.BadRequest, match="cannot be called by fdn"):
            first.registry.register("db", endpoint="10.0.0.5:5432", checks=["call:"])
        first.registry.deregister("db")
        await until(lambda: not second.registry.instances("db"), timeout_s=0.5)


@virtual
async def test_a_description_that_no_member_would_accept_is_refused_and_the_rest_is_announced(monkeypatch):
    monkeypatch.setattr("fdn.registry.announcer.LARGE_OFFERS_BYTES_MAX", 100_000)
    async with Cluster(2, app=calc()[0]) as cluster:
        first, second = cluster[0], cluster[1]
        labels = {f"label-{number}": "x" * 250 for number in range(32)}

        def register(count: int) -> None:
            for number in range(count):
                first.registry.register(f"db-{number}", endpoint="10.0.0.5:5432", labels=labels)

        with pytest.raises(fdn.Overloaded, match="members accept"):
            register(100)
        with pytest.raises(fdn.Overloaded, match="members accept"):
            first.serve("large", lambda: None, labels=labels)
        first.registry.hold("math")
        await until(lambda: not second.registry.instances("math", match="node=n1")[0].ready, timeout_s=2)
        assert second.registry.instances("db-0")
        assert not second.registry.instances("large")
        with pytest.raises(fdn.NotFound):
            await first.call("large@n1")


@virtual
async def test_a_dead_nodes_entries_go_when_it_is_dead_and_not_before():
    async with Cluster(3, app=calc()[0]) as cluster:
        second, third = cluster[1], cluster[2].id
        cluster.kill("n3")
        statuses: list[str] = []

        def gone() -> bool:
            entries = [instance for instance in second.registry.instances("math") if instance.node == third]
            held = next(member.status for member in second.members() if member.node == third)
            assert bool(entries) is (held in ("alive", "suspect"))
            statuses.extend(instance.status for instance in entries)
            return not entries

        await until(gone)
        assert statuses[-1] == "suspect"


@virtual
async def test_changes_are_followed():
    async with Cluster(2, app=calc()[0]) as cluster:
        watch = cluster[1].registry.watch("math")
        assert {(await anext(watch)).instance.node_name for _ in range(2)} == {"n1", "n2"}
        cluster[0].registry.hold("math")
        change = await anext(watch)
        assert change.before is not None
        assert change.after is not None
        assert (change.before.ready, change.after.ready) == (True, False)
        assert change.after.revision > change.before.revision
        await cluster[0].withdraw("math")
        assert (await anext(watch)).after is None
    assert [change.after async for change in watch] == [None]  # its own, which has left


@virtual
async def test_load_is_announced_in_steps():
    app, _ = calc(concurrency=2)
    async with Cluster(2, app=app) as cluster:
        revision = cluster[1].registry.revision
        calls = [asyncio.create_task(cluster[1].call("math.take@n1", 20.0, timeout=60)) for _ in range(4)]
        await until(lambda: cluster[1].registry.instances("math", match="load=1.0"), timeout_s=25)
        assert cluster[1].registry.revision - revision < 8
        await asyncio.gather(*calls)
        await until(lambda: not cluster[1].registry.instances("math", match="load>0"), timeout_s=25)


@virtual
async def test_a_storm_of_changes_is_announced_together():
    async with Cluster(2, app=calc()[0]) as cluster:
        before = await cluster[0].stats()
        for _ in range(500):
            cluster[0].registry.hold("math")
            cluster[0].registry.resume("math")
            await asyncio.sleep(0.001)
        cluster[0].registry.hold("math")
        await asyncio.sleep(0.5)
        after = await cluster[0].stats()
        assert after.control.records.pushed - before.control.records.pushed <= 16
        assert not cluster[1].registry.instances("math", match="node=n1")[0].ready


class Math(Protocol):
    async def add(self, a: int, b: int) -> int: ...


@virtual
async def test_a_proxy_calls_matching_instances():
    async with Cluster(2, app=calc()[0]) as cluster:
        assert await cluster[0].proxy(Math, "math", match="cpu & node=n2").add(1, 2) == 3
        with pytest.raises(fdn.NotFound, match="none of the 2"):
            await cluster[0].proxy(Math, "math", match="gpu").add(1, 2)
        with pytest.raises(fdn.BadRequest):
            cluster[0].proxy(Math, "math", match="gpu &")


@virtual
async def test_beats():
    async with Cluster(1, app=calc(checks=["heartbeat"])[0]) as cluster:
        (node,) = cluster.nodes
        assert not node.registry.instances("math")[0].ready
        node.registry.beat("math")
        await until(lambda: node.registry.instances("math")[0].ready, timeout_s=1)
        assert node.registry.instances("math")[0].health is Health.PASSING


@virtual
async def test_a_node_that_does_not_run_maintains_no_services():
    async with Cluster(1) as cluster:
        registry = cluster[0].registry
        await cluster[0].stop()
        with pytest.raises(fdn.Error, match="this node is stopped"):
            registry.register("db", endpoint="10.0.0.5:5432", checks=["tcp:"])
        assert registry.services() == {}
    with pytest.raises(fdn.Error, match="this node is new"):
        _ = fdn.Node().registry


@pytest.mark.parametrize(("endpoint", "is_ready"), [("10.0.0.5:5432", False), ("10.0.0.6:5432", True)])
@virtual
async def test_a_hold_outlasts_a_repeated_registration_of_its_endpoint(endpoint, is_ready):
    async with Cluster(1) as cluster:
        registry = cluster[0].registry
        registry.register("db", endpoint="10.0.0.5:5432")
        registry.hold("db")
        registry.register("db", endpoint=endpoint, version="2")
        await cluster.advance(2)
        assert [(it.version, it.ready) for it in registry.instances("db")] == [("2", is_ready)]
        registry.resume("db")
        await until(lambda: registry.instances("db")[0].ready)


@pytest.mark.parametrize(("endpoint", "is_ready"), [("10.0.0.5:5432", True), ("10.0.0.6:5432", False)])
@virtual
async def test_a_repeated_registration_keeps_the_results_of_its_endpoints_checks(endpoint, is_ready):
    runs = []

    async def slow() -> None:
        runs.append(1)
        await asyncio.sleep(1)

    async with Cluster(1) as cluster:
        registry = cluster[0].registry
        registry.register("db", endpoint="10.0.0.5:5432", checks=[slow])
        await cluster.advance(2)
        registry.register("db", endpoint=endpoint, version="2", checks=[slow])
        await cluster.advance(0.5)
        assert [(it.version, it.ready) for it in registry.instances("db")] == [("2", is_ready)]
        assert len(runs) == 2
        registry.register("db", endpoint=endpoint)
        await cluster.advance(20)
        assert len(runs) == 2
