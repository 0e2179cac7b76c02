import pytest

import fdn
from fdn.runtime.parts.part import Part
from fdn.testing import Cluster, until, virtual
from tests.unit.fdn.runtime.parts.test_part_host import listed


@virtual
async def test_record_bytes_spread_within_their_limit_and_end_with_their_member():
    with listed(Part, record_bytes_max=4):
        async with Cluster(2) as cluster:
            one, two = [await node._parts.load("x") for node in cluster.nodes]
            with pytest.raises(fdn.Overloaded, match="gossips 5 bytes"):
                one.publish_record(b"12345")
            one.publish_record(b"1234")
            two.publish_record(b"2")
            await until(lambda: one.records(one.kernel.view()) == {cluster[0].id: b"1234", cluster[1].id: b"2"})
            one.publish_record(b"")
            cluster.kill(1)
            await until(lambda: one.records(one.kernel.view()) == {})
