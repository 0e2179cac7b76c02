import asyncio

from fdn.testing.clock import VirtualLoop, virtual
from fdn.transports.stall_aware_timeout import StallAwareTimeout


@virtual
async def test_the_timeout_fires_on_time():
    loop = asyncio.get_running_loop()
    over: list[float] = []
    begun = loop.time()
    StallAwareTimeout(loop, 2.0, lambda: over.append(loop.time() - begun))
    await asyncio.sleep(1.9)
    assert over == []
    await asyncio.sleep(5)
    assert over == [2.0]


@virtual
async def test_time_in_which_we_stood_still_is_nobodys_fault():
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    over: list[None] = []
    StallAwareTimeout(loop, 2.0, lambda: over.append(None))
    loop.advance_clock(60.0)
    await asyncio.sleep(1.4)
    assert over == []
    await asyncio.sleep(0.2)
    assert over == [None]


@virtual
async def test_a_cancelled_timeout_does_not_fire():
    loop = asyncio.get_running_loop()
    over: list[None] = []
    patience = StallAwareTimeout(loop, 2.0, lambda: over.append(None))
    await asyncio.sleep(1.0)
    patience.cancel()
    patience.cancel()
    await asyncio.sleep(5)
    assert over == []
