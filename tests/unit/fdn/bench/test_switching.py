import pytest

from fdn.bench.switching import SequenceChecker, switch_under_traffic
from fdn.settings import OverlaySettings
from tests.unit.fdn.harness import World, virtual

WAY = ("cast", "a", "b")


def test_lost_duplicated_and_reordered_messages_are_counted():
    ledger = SequenceChecker()
    for number in (0, 1, 4, 2, 2, 5):
        ledger.add(WAY, number)
    assert (ledger.received, ledger.reordered, ledger.duplicated) == (6, 1, 1)
    assert ledger.lost({WAY: 8}) == 3  # 3, 6 and 7
    assert ledger.lost({WAY: 6, ("cast", "b", "a"): 2}) == 3


@pytest.mark.long
@virtual
async def test_nothing_is_lost_while_the_topology_changes():
    async with World(seed=9) as world:
        for index in range(5):
            tags = ("server",) if index % 4 == 0 else ()
            await world.start(tags=tags, overlay=OverlaySettings(active_max=3))
        await world.settle()
        found = await switch_under_traffic(world.nodes, rounds=2, rate=50.0)
        assert found["sent"] == found["received"] > 100
        assert (found["lost"], found["duplicated"], found["reordered"], found["errors"]) == (0, 0, 0, 0)
        assert [switch["topology"] for switch in found["switches"]] == ["hyparview", "client-server", "full-mesh"] * 2
        assert all(not switch["why_not"] for switch in found["switches"])
