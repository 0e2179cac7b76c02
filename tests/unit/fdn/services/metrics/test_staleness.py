import asyncio

import pytest

from fdn.runtime.loops.loop_reading import LoopReading
from fdn.testing import Cluster, virtual


@virtual
async def test_a_late_reading_goes_on_and_delays_only_its_first_reader():
    loop, read = asyncio.get_running_loop(), []

    async def slowly():
        read.append(await asyncio.sleep(5, loop.time()))

    reading, began = LoopReading(loop, slowly), loop.time()
    await reading.refresh(1)
    await reading.refresh(1)
    assert (read, loop.time() - began) == ([], pytest.approx(1))
    await asyncio.sleep(5)
    assert (len(read), reading.age_s) == (1, pytest.approx(6))


@virtual
async def test_a_query_names_the_member_whose_readings_are_old(monkeypatch):
    async with Cluster(1) as cluster:
        assert not (await cluster[0].metrics.query("fdn_registry_services")).stale
        monkeypatch.setattr(type(cluster[0]), "_work_stats", lambda node, builds: asyncio.Event().wait())
        await cluster.advance(20)
        assert "stale: n1 (2" in (await cluster[0].metrics.query("fdn_registry_services")).coverage
        assert not (await cluster[0].metrics.query("fdn_process_rss_bytes")).stale
        monkeypatch.undo()
