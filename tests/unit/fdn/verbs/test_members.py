import pytest

import fdn
from tests.unit.fdn.harness import World, until, virtual


@virtual
async def test_facts_begin_on_request_and_end_with_the_node():
    async with World() as world:
        first = await world.start("n1")
        facts = first.facts()
        second = await world.start("n2")
        await second.stop()
        await until(lambda: [m.status for m in first.members() if m.name == "n2"] == ["left"])
        await first.stop()
        seen = [type(fact).__name__ async for fact in facts]
        assert seen.index("MemberAlive") < seen.index("MemberLeft")
        assert [fact async for fact in first.facts()] == []


@virtual
async def test_ping_on_every_channel():
    async with World() as world:
        first, _ = await world.cluster(2)
        for channel in ("coordination", "data", "events"):
            assert await first.ping("n2", channel) >= 0
        await until(lambda: first._control._swim.stats().probes > 1)  # type: ignore[union-attr]
        assert await first.ping("n2", "gossip") >= 0
        assert await first.ping("n1", "data") >= 0
        assert await first.ping("n1", "coordination") >= 0


@virtual
async def test_ping_that_cannot_be():
    async with World() as world:
        first, second = await world.cluster(2)
        with pytest.raises(fdn.BadRequest, match="expected one of coordination"):
            await first.ping("n2", "bogus")
        with pytest.raises(fdn.NotFound, match="no member is named 'n9'"):
            await first.ping("n9")
        world.cut(first, second)
        for channel in ("coordination", "data", "events"):
            with pytest.raises((fdn.DeadlineExceeded, fdn.Unreachable)):
                await first.ping("n2", channel, timeout=0.2)
