import pytest

from fdn.settings import RelaySettings
from fdn.testing import Cluster, virtual


@pytest.mark.parametrize("enabled", [True, False])
@virtual
async def test_a_route_over_a_relay_is_adopted_only_if_relaying_is_enabled(enabled):
    async with Cluster(3, relay=RelaySettings(enabled=enabled)) as cluster:
        routes = cluster[0]._control.routes
        routes.on_reached(cluster[2].id, [cluster[1].id])
        assert {row["name"]: row["via"] for row in routes.explain()} == {"n2": [], "n3": ["n2"] if enabled else []}


@virtual
async def test_a_route_is_not_adopted_whose_first_relay_is_relayed_itself():
    async with Cluster(4) as cluster:
        links = cluster[0]._data.links
        links.set_route(cluster[1].id, (cluster[3].id,))
        links._adopt(cluster[2].id, (cluster[1].id,))
        assert links._routes.of(cluster[2].id) == ()
        links._adopt(cluster[2].id, (cluster[3].id,))
        assert links._routes.of(cluster[2].id) == (cluster[3].id,)
