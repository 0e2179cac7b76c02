import pytest

import fdn
from fdn.testing import Cluster, virtual


@virtual
async def test_a_match_is_refused_on_the_channel_that_would_ignore_it():
    async with Cluster(1) as cluster, cluster.client() as client:
        with pytest.raises(fdn.BadRequest, match="match="):
            await client.call("fdn.node.info", channel="coordination", match="gpu")
