from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.traces.shop import ask


@virtual
async def test_a_member_with_an_unreadable_reply_is_named():
    async with Cluster(2) as cluster:
        cluster[1]._control.requests.handlers["fdn.trace.errors"] = lambda payload: [7]
        answer = await ask(cluster[0], "trace.errors")
        assert (answer["answered"], answer["missing"]["n2"]["reason"]) == (["n1"], "failed")
