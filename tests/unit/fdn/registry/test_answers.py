"""What `fdn service` and other programs ask."""

import pytest

import fdn
from fdn.testing import Cluster, until, virtual

app = fdn.App()


@app.service("who", version="2", capabilities={"gpu", "cpu"}, checks=["call:"])
def who() -> str:
    return "me"


@virtual
async def test_services_are_reported_with_all_known_details():
    async with Cluster(2, app=app) as cluster:
        told = await cluster[0].ask("n2", "fdn.node.services")
        assert [(one["node"], one["service"], one["state"]) for one in sorted(told, key=lambda one: one["node"])] == [
            ("n1", "who", "serving"),
            ("n2", "who", "serving"),
        ]
        assert told[0]["capabilities"] == ["cpu", "gpu"]
        assert all((one["health"], one["ready"]) == ("passing", True) for one in told)
        assert {one["id"] for one in told} == {node.id for node in cluster.nodes}


@virtual
async def test_another_nodes_checks():
    async with Cluster(2, app=app) as cluster:
        (check,) = await cluster[0].ask("n2", "fdn.node.checks")
        assert (check["service"], check["check"], check["health"]) == ("who", "call", "passing")


@virtual
async def test_services_are_registered_and_held_from_afar():
    async with Cluster(2, app=app) as cluster:
        first, second = cluster.nodes
        wanted = {"service": "db", "endpoint": "10.0.0.5:5432", "labels": {"zone": "eu"}}
        await first.ask("n2", "fdn.node.register", wanted)
        await until(lambda: first.registry.find("zone=eu"))
        await first.ask("n2", "fdn.node.deregister", "db")
        await until(lambda: not first.registry.find("zone=eu"))
        await first.ask("n2", "fdn.node.hold", "who")
        await until(lambda: not first.registry.instances("who", match="node=n2")[0].ready)
        await first.ask("n2", "fdn.node.resume", "who")
        await until(lambda: second.registry.instances("who", match="node=n2")[0].ready)


@virtual
async def test_invalid_registrations_are_refused():
    async with Cluster(2, app=app) as cluster:
        for payload, why in (
            (None, "it takes a map"),
            ({"service": "db"}, "missing required field `endpoint`"),
            ({"service": "db", "endpoint": "h:1", "port": 5}, "unknown field `port`"),
            (
                {"service": "db", "endpoint": "h:1", "checks": ["script:reboot"]},
                "script checks cannot be registered remotely",
            ),
            ({"service": "a b", "endpoint": "h:1"}, "is not a name"),
        ):
            with pytest.raises(fdn.Error, match=why):
                await cluster[0].ask("n2", "fdn.node.register", payload)
        with pytest.raises(fdn.BadRequest, match="expected the name of a service"):
            await cluster[0].ask("n2", "fdn.node.hold", 5)


@virtual
async def test_a_restart_keeps_the_registrations_that_no_program_of_the_node_repeats():
    async with Cluster(1) as cluster:
        node = cluster[0]
        for service in ("db", "gone", "own", "who"):
            wanted = {"service": service, "endpoint": "10.0.0.5:5432", "labels": {"role": "primary"}}
            assert await node.ask("n1", "fdn.node.register", wanted) is True
        with pytest.raises(fdn.Error, match="HOST:PORT"):
            await node.ask("n1", "fdn.node.register", {"service": "db", "endpoint": "nowhere"})
        node.registry.deregister("gone")
        node.registry.register("own", endpoint="10.0.0.5:5432")
        cluster.kill("n1")
        node = await cluster.start("n1", app)
        assert [(it.service, it.endpoint) for it in node.registry.find("role=primary")] == [("db", "10.0.0.5:5432")]
        assert list(node.registry.services()) == ["db", "who"]
        node.registry.deregister("who")
        assert await node.call("who") == "me"


@virtual
async def test_a_restart_keeps_the_drain_of_a_stored_registration():
    async with Cluster(1) as cluster:
        node = cluster[0]
        for service in ("drained", "moved", "repeated", "resumed"):
            await node.ask("n1", "fdn.node.register", {"service": service, "endpoint": "10.0.0.5:5432"})
            await node.ask("n1", "fdn.node.hold", service)
        await node.ask("n1", "fdn.node.register", {"service": "moved", "endpoint": "10.0.0.6:5432"})
        await node.ask("n1", "fdn.node.register", {"service": "repeated", "endpoint": "10.0.0.5:5432"})
        with pytest.raises(fdn.Error, match="HOST:PORT"):
            await node.ask("n1", "fdn.node.register", {"service": "drained", "endpoint": "nowhere"})
        await node.ask("n1", "fdn.node.resume", "resumed")
        cluster.kill("n1")
        node = await cluster.start("n1")
        ready = {service: instances[0].ready for service, instances in node.registry.services().items()}
        assert ready == {"drained": False, "moved": True, "repeated": False, "resumed": True}
