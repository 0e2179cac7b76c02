import pytest

from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.traces.shop import ask, started


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("bytes_max", [16_384, 2048])
@virtual
async def test_two_neighbours_hold_the_box_also_after_a_restart(bytes_max):
    async with Cluster(parts={"debug": {"blackbox_bytes_max": bytes_max}}) as cluster:
        n1, *_ = await started(cluster)
        await cluster.start()
        ids = [await n1.call("order", 0.5) for _ in range(20)]
        await cluster.advance(3)
        cluster.kill("n3")
        await cluster.start("n3")
        await cluster.advance(5)
        new, old = (await ask(n1, "blackbox.get", name="n3"))["boxes"]
        assert (new["running"], old["running"], new["spans"]) == (True, False, [])
        assert sorted(old["held_by"]) == ["n1", "n4"]
        assert old["spans"][0]["trace_id"] == ids[-1]
        assert len(old["memory"]) == 3
