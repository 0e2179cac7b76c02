import pytest

from fdn.testing import virtual
from tests.unit.fdn.services.alerts.watching import ask, states, watched


@pytest.mark.long
@virtual
async def test_open_windows_survive_the_notifier_and_a_state_fires_until_it_ends():
    patterns = ["unpaid: created without paid within 6s by id", "hot: read holds celsius > 80 for 1s"]
    async with watched(3, patterns=patterns, builtin=[], match_s=15) as (cluster, hook):
        first = (await ask(cluster[0]))["notifier"]
        node = next(it for it in cluster.nodes if it.name != first)
        await node.publish("created", {"id": 7})
        await node.publish("read", {"celsius": 90})
        await cluster.advance(4)
        cluster.kill(first)
        await cluster.advance(28)
        assert (hook.told(), await states(node)) == (["hot", "unpaid:7"], {"hot": "firing"})
        await node.publish("read", {"celsius": 20})
        await cluster.advance(5)
        assert hook.told("resolved") == ["unpaid:7", "hot"]


@virtual
async def test_a_successor_that_saw_no_match_does_not_resolve_it_early():
    async with watched(3, patterns=["twice: a 2 times within 1m"], builtin=[], match_s=25) as (cluster, hook):
        first = (await ask(cluster[0]))["notifier"]
        standby, last = (it for it in cluster.nodes if it.name != first)
        for _ in range(2):
            await last.publish("a")
        await cluster.advance(2)
        cluster.kill(first)
        cluster.kill(standby)
        await cluster.advance(20)
        assert await states(last) == {"twice": "unknown"}
        await cluster.advance(20)
        assert hook.told("resolved") == ["twice"]
