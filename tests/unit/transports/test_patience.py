import asyncio

from fdn.testing.clock import VirtualLoop, virtual
from fdn.transports.patience import Patience


@virtual
async def test_it_is_over_in_time():
    loop = asyncio.get_running_loop()
    over: list[float] = []
    begun = loop.time()
    Patience(loop, 2.0, lambda: over.append(loop.time() - begun))
    await asyncio.sleep(1.9)
    assert over == []
    await asyncio.sleep(5)
    assert over == [2.0]


@virtual
async def test_time_in_which_we_stood_still_is_nobodys_fault():
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    over: list[None] = []
    Patience(loop, 2.0, lambda: over.append(None))
    loop.stand_still(60.0)
    await asyncio.sleep(1.4)
    assert over == []
    await asyncio.sleep(0.2)
    assert over == [None]


@virtual
async def test_whoever_has_answered_is_not_given_up():
    loop = asyncio.get_running_loop()
    over: list[None] = []
    patience = Patience(loop, 2.0, lambda: over.append(None))
    await asyncio.sleep(1.0)
    patience.cancel()
    patience.cancel()
    await asyncio.sleep(5)
    assert over == []
