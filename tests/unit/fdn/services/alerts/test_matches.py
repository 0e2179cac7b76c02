from fdn.testing import virtual
from tests.unit.fdn.services.alerts.watching import ask, states, watched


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
