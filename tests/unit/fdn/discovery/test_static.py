import asyncio

from fdn.discovery.static import Static
from fdn.values.sources import parse_source
from tests.unit.fdn.discovery.around import AROUND
from tests.unit.fdn.harness import virtual


@virtual
async def test_it_says_so_once_and_for_all() -> None:
    static = Static(parse_source("10.0.0.1:7400"), AROUND)
    assert [*(await static.look()).nodes] == ["tcp://10.0.0.1:7400"]
    done, _ = await asyncio.wait([asyncio.create_task(static.look())], timeout=3600)
    assert not done
