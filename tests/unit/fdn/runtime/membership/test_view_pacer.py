import asyncio

import msgspec
import pytest

from fdn.runtime.loops.core_pump import CorePump
from fdn.runtime.membership.view_pacer import ViewPacer
from fdn.transports.memory import MemoryNetwork
from tests.unit.fdn.harness import virtual
from tests.unit.fdn.runtime.control.test_control_plane import (
    Plane,
)
from tests.unit.fdn.runtime.harness import identity, spin


@virtual
async def test_in_a_large_cluster_a_view_takes_in_what_changes_within_milliseconds():
    plane = Plane(MemoryNetwork()).start()
    for number in range(100):
        plane.control.on_handshake(identity(f"n{number}"), inbound=True)
        await spin(2)  # each in a pass of its own
    assert len(plane.views) <= 40
    await asyncio.sleep(0.02)
    assert len(plane.last.members) == 101


@virtual
async def test_many_changes_at_once_are_two_views():
    plane = Plane(MemoryNetwork()).start()
    await spin()
    views = len(plane.views)
    for number in range(10):
        plane.control.offer(msgspec.msgpack.encode({"number": number}), draining=False)
    assert len(plane.views) == views + 1  # the first at once
    await spin()
    assert len(plane.views) == views + 2
    assert plane.views[-1].offers["me-id"] == msgspec.msgpack.encode({"number": 9})


@virtual
async def test_the_next_view_can_be_waited_for():
    plane = Plane(MemoryNetwork()).start()
    one, other = plane.control.next_view(), plane.control.next_view()
    other.cancel()
    await spin()
    assert not one.done()
    plane.control.offer(msgspec.msgpack.encode("new"), draining=False)
    assert one.done()
    assert plane.last.offers["me-id"] == msgspec.msgpack.encode("new")
    await spin()
    assert plane.control._views._waiters == set()


@virtual
async def test_the_long_pause_of_a_starved_machine_ends_with_its_load():
    loop, published, is_starved = asyncio.get_running_loop(), [], True
    pump = CorePump(loop, lambda: pacer.publish_if_due(200))
    pacer = ViewPacer(pump, lambda: published.append("view"), published.append, lambda: is_starved)
    for _ in range(3):
        pacer.request()
        await asyncio.sleep(0.25)
    pacer.publish_fact("fact")
    assert published == ["view"]
    is_starved = False
    pacer.request()
    assert published == ["view", "view", "fact"]


@pytest.mark.parametrize("members", [3, 100])
@virtual
async def test_a_fact_follows_the_view_that_shows_it(members):
    published = []
    pump = CorePump(asyncio.get_running_loop(), lambda: pacer.publish_if_due(members))
    pacer = ViewPacer(pump, lambda: published.append("view"), published.append, lambda: False)

    def change():
        pacer.is_stale = True
        pacer.publish_fact("fact")

    for _ in range(3):
        pump.run(change)
    await asyncio.sleep(1)
    assert published == ["view", "fact", "view", "fact", "fact"]
    pacer.close()
    change()
    assert published[5:] == ["fact"]
