import pytest

import fdn
from fdn.services.dashboard.cluster_access import NodeSource
from fdn.testing import Cluster, virtual


@virtual
async def test_a_node_queries_members_by_name_and_protects_the_reserved_keys():
    async with Cluster(2) as cluster:
        source = NodeSource(cluster[0]._parts._kernel)
        assert (await source.ask("fdn.node.info", node="n2"))["name"] == "n2"
        with pytest.raises(fdn.NotFound):
            await source.ask("fdn.node.info", node="n9")
        with pytest.raises(fdn.Denied):
            await source.ask("fdn.kv.txn", {"then": [{"op": "delete", "key": "fdn/authorized"}]})
