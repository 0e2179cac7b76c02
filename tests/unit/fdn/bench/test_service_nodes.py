import asyncio
import types

import pytest

from fdn.bench.balance import cluster
from fdn.bench.service_nodes import SLICE_S, _calls
from fdn.testing import virtual


@pytest.mark.long
def test_instances_take_the_configured_time() -> None:
    asked = {"rate": 100.0, "seconds": 0.5, "deadline_s": 2.0, "seed": 1}
    with cluster(2, work_s=0.001, workers=2) as (instances, caller):
        quick = caller.request("calls", 120.0, policy={}, **asked)
        assert set(quick["answered_by"]) == {"instance-1", "instance-2"}
        assert quick["outcomes"] == {"answered": sum(quick["slices"])}
        assert instances[0].request("work", 120.0, work_s=0.2)["begun"] == quick["answered_by"]["instance-1"]
        spared = caller.request("calls", 120.0, policy={"balance": "peak-ewma"}, **asked)
        assert spared["answered_by"].get("instance-1", 0) < spared["answered_by"]["instance-2"] / 2


@virtual
async def test_replies_after_a_stall_are_counted():
    async def call(*arguments, **options):
        asyncio.get_running_loop().advance_clock(10.0)
        return "instance-1"

    result = await _calls(types.SimpleNamespace(call=call), "calls", {}, rate=20.0, seconds=0.5, deadline_s=0.4, seed=1)
    assert sum(result["slices"][round(10.0 / SLICE_S) :]) == result["outcomes"]["answered"] > 0
