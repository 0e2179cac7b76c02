import asyncio

from fdn.discovery.static import Static
from fdn.values.discovery_sources import parse_source
from tests.unit.fdn.discovery.around import AROUND
from tests.unit.fdn.harness import virtual


@virtual
async def test_a_static_source_reports_its_nodes_only_once() -> None:
    static = Static(parse_source("10.0.0.1:7400"), AROUND)
    assert [*(await static.lookup()).nodes] == ["tcp://10.0.0.1:7400"]
    done, _ = await asyncio.wait([asyncio.create_task(static.lookup())], timeout=3600)
    assert not done
