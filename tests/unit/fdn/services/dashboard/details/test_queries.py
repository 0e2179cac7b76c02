import pytest

import fdn
from fdn.services.dashboard.details.queries import request_members, selection
from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.dashboard.details.asking import asker


@pytest.mark.parametrize("ends", [("5",), ("5", "5"), ("x", "9"), ("nan", "9"), ("5", "inf"), ("-1", "9")])
def test_a_bad_range_is_refused(ends):
    with pytest.raises(fdn.BadRequest, match="not a range"):
        selection(dict(zip(("from", "to"), ends, strict=False)))


@virtual
async def test_silent_and_unknown_members_are_left_out():
    async with Cluster(2) as cluster:
        cluster.cut(0, 1)
        assert await request_members(asker(cluster[0]), "fdn.node.ping", ["n1", "n2", "n3"]) == {"n1": None}
