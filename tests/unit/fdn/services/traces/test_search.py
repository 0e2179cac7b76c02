import asyncio
from unittest import mock

from fdn.services.traces import search
from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.traces.shop import ask, started


@virtual
async def test_concurrent_searches_share_one_pass():
    async with Cluster() as cluster:
        n1, n2, _ = await started(cluster)
        ids = [await n1.call("order", 0) for _ in range(5)]
        with mock.patch.object(search, "_matching", wraps=search._matching) as passes:
            found = await asyncio.gather(*(ask(n2, "trace.spans", keys=[bytes.fromhex(it)]) for it in ids))
        assert passes.call_count == 1
        assert [[record[0] for record in records] for records, _ in found] == [[it, it] for it in ids]
