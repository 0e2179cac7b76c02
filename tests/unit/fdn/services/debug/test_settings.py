from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.traces.shop import ask, back


@virtual
async def test_a_node_can_refuse_values():
    async with Cluster(1, app=back, parts={"debug": {"values": False}}) as cluster:
        answer = await ask(cluster[0], "debug.values", id="i" * 16, target="pay")
        assert (answer["tapped"], answer["missing"]["n1"]["reason"]) == ([], "denied")
