"""`kv.wait` awaits an `async def` predicate."""

import pytest

import fdn
from fdn.testing import Cluster, virtual


@pytest.mark.parametrize("timeout", [0, 1])
@virtual
async def test_a_wait_awaits_its_predicate(timeout):
    async def is_ready(row):
        return row.value == b"ready"

    async with Cluster(1) as cluster:
        kv = cluster[0].kv
        await kv.put("phase", "starting")
        with pytest.raises(fdn.DeadlineExceeded):
            await kv.wait("phase", is_ready, timeout=timeout)
        await kv.put("phase", "ready")
        assert await kv.wait("phase", is_ready, timeout=timeout)
