import datetime

import numpy
import pytest

import fdn
from fdn.client.typed import converter_for
from fdn.testing import Cluster, virtual


def test_plain_values_become_the_named_type():
    assert converter_for(tuple[datetime.date, set[int]])(["2020-01-02", [1]]) == (datetime.date(2020, 1, 2), {1})
    assert converter_for(bytes)(b"x" * 200_000) == b"x" * 200_000
    assert converter_for(numpy.ndarray)(numpy.ones(50_000)).sum() == 50_000
    with pytest.raises(fdn.BadRequest):
        converter_for(int)(None)


@virtual
async def test_a_match_is_refused_on_the_channel_that_would_ignore_it():
    async with Cluster(1) as cluster, cluster.client() as client:
        with pytest.raises(fdn.BadRequest, match="match="):
            await client.call("fdn.node.info", channel="coordination", match="gpu")
