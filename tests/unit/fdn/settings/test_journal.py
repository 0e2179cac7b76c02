from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.traces.shop import ask


@virtual
async def test_zero_keeps_no_journal():
    async with Cluster(1, parts={"journal": {"entries_per_kind": 0}}) as cluster:
        assert (await ask(cluster[0], "journal.read"))["entries"] == []
