from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.traces.shop import ask


@virtual
async def test_each_change_is_one_entry_and_outlives_its_node():
    async with Cluster(3) as cluster:
        cluster["n3"].serve("orders", lambda: 1, version="1.4")
        await cluster.settle()
        cluster.kill("n3")
        await cluster.advance(20)
        await cluster.start("n4")
        await cluster[0].kv.put("a", b"1")
        entries = (await ask(cluster["n4"], "journal.read"))["entries"]

    def of(kind):
        return [entry["text"] for entry in entries if entry["kind"] == kind]

    assert of("member") == ["n2 joined", "n3 joined", "n3 died", "n4 joined"]
    assert of("service") == ["orders 1.4 is up on n3", "orders 1.4 is gone from n3"]
    assert of("leader") == ["n1 leads consensus in term 1"]
    assert len({text.partition("started")[2] for text in of("deployment")}) == 1
    (died,) = [entry for entry in entries if entry["level"] == "error"]
    assert died["seen_by"] == ["n1", "n2"]
    assert died["cause"]
    assert died["actor"] in died["seen_by"]


@virtual
async def test_a_topology_switch_names_its_caller():
    async with Cluster(2) as cluster:
        await cluster[1]._control.send_request(cluster[0].id, "fdn.topology.set", "hyparview", 30)
        (entry,) = (await ask(cluster[0], "journal.read", kinds=["topology"]))["entries"]
        assert (entry["text"], entry["actor"]) == ("topology changed from full-mesh to hyparview", "n2")
