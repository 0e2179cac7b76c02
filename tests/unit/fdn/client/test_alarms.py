import asyncio

from fdn.client.wait_timeouts import WaitTimeouts
from fdn.testing import virtual


@virtual
async def test_each_alarm_rings_at_its_own_time_unless_it_is_discarded():
    loop, rung = asyncio.get_running_loop(), {}
    alarms, began = WaitTimeouts(loop, loop.time), loop.time()
    wakes = {at: lambda at=at: rung.update({at: round(loop.time() - began, 3)}) for at in (1, 5, 9, 3, 4, 10)}
    for at, wake in wakes.items():
        alarms.add(wake, began + at)
    for at in (1, 4):
        alarms.discard(wakes[at])
    await asyncio.sleep(20)
    assert rung == {3: 3, 5: 5, 9: 9, 10: 10}


@virtual
async def test_timeouts_can_be_added_and_discarded_after_the_timer_has_fired():
    loop, fired = asyncio.get_running_loop(), []
    timeouts, began = WaitTimeouts(loop, loop.time), loop.time()
    wakes = {at: lambda at=at: fired.append((at, round(loop.time() - began, 3))) for at in (1, 3, 4, 6, 8)}
    for at in (1, 4, 6):
        timeouts.add(wakes[at], began + at)
    await asyncio.sleep(2)
    timeouts.discard(wakes[4])
    timeouts.add(wakes[3], began + 3)
    await asyncio.sleep(5)
    timeouts.add(wakes[8], began + 8)
    timeouts.stop()  # has no effect while a timeout is pending
    await asyncio.sleep(5)
    assert fired == [(1, 1), (3, 3), (6, 6), (8, 8)]
