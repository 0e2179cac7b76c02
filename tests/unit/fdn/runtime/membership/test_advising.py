import asyncio

import pytest

from fdn.runtime.diagnostics.facts import TopologyRecommended
from fdn.settings import OverlaySettings
from fdn.topologies.advisor import AdvisorSettings
from fdn.topologies.switching import Shape
from tests.unit.fdn.harness import World, until, virtual


def make_meshes_dear(world: World) -> None:
    """So few nodes would never leave a mesh."""
    for node in world.nodes:
        assert node._control.advisor is not None
        node._control.advisor._core._settings = AdvisorSettings(peer_us=1e6, active_max=3)


@pytest.mark.long
@virtual
async def test_a_cluster_follows_the_advisor_only_where_that_is_set():
    for automatic in (False, True):
        async with World() as world:
            nodes = await world.cluster(6, overlay=OverlaySettings(automatic=automatic, active_max=3))
            told = nodes[0].facts()
            make_meshes_dear(world)
            if automatic:
                await until(lambda nodes=nodes: all(_shape(node) is Shape.HYPARVIEW for node in nodes))  # type: ignore[misc]
            else:
                await asyncio.sleep(120)
                assert all(_shape(node) is Shape.FULL_MESH for node in nodes)
            await nodes[0].stop()
            advice = [fact for fact in [it async for it in told] if isinstance(fact, TopologyRecommended)]
            assert [fact.topology for fact in advice] == ["hyparview"]


def _shape(node: object) -> Shape:
    return node._control.overlays.shape  # type: ignore[attr-defined,no-any-return]
