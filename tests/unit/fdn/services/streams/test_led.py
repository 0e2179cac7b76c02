import pytest

import fdn
from fdn.testing import Cluster, virtual


@virtual
async def test_the_state_is_bounded_and_ends_with_the_leadership():
    async with Cluster(1, parts={"streaming": {"state_bytes_max": 1024}}) as cluster:
        await cluster[0].streams.create("s", "s")
        led = cluster[0]._parts.get("streaming")._driver.leaders["s"]
        await led.write({"a": bytes(1000)})
        with pytest.raises(fdn.Overloaded, match="state_bytes_max"):
            led.write({"b": bytes(1000)})
        await led.write({"a": None, "b": bytes(1000)})
        assert list(led.state) == ["b"]
        await cluster[0].streams.delete("s")
        with pytest.raises(fdn.Unreachable, match="stopped leading"):
            await led.write({"b": None})
