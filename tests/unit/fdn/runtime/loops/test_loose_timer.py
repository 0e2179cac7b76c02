import asyncio

from fdn.runtime.loops.loose_timer import LooseTimer
from fdn.runtime.loops.plane_thread import PlaneThread
from tests.unit.fdn.harness import virtual

HOUR_S = 3600


def test_a_wake_up_fires_the_timers_whose_window_has_begun():
    async def there() -> list[str]:
        loop, fired, done = asyncio.get_running_loop(), [], asyncio.Event()
        now = loop.time()
        LooseTimer(loop, now + HOUR_S, lambda: fired.append("not yet"), early_s=1)
        LooseTimer(loop, now, lambda: fired.append("cancelled"), late_s=HOUR_S).cancel()
        LooseTimer(loop, now, lambda: (fired.append("late"), overtaken.cancel()), late_s=HOUR_S)
        overtaken = LooseTimer(loop, now, lambda: fired.append("cancelled in the same pass"), late_s=HOUR_S)
        LooseTimer(loop, now + HOUR_S, lambda: (fired.append("early"), done.set()), early_s=HOUR_S + 1)
        while not done.is_set():  # noqa: ASYNC110  # these are the other wake-ups
            await asyncio.sleep(0.01)
        assert len(loop.next_wake_up) == 1
        return fired

    async def main() -> None:
        plane = PlaneThread("test-plane")
        try:
            assert await asyncio.wait_for(plane.run(there()), 60) == ["late", "early"]
        finally:
            await plane.close(60)

    asyncio.run(main())


@virtual
async def test_without_another_wake_up_a_timer_fires_once_at_the_end_of_its_window():
    loop, fired = asyncio.get_running_loop(), []
    when = loop.time() + 2
    LooseTimer(loop, when, lambda: fired.append(round(loop.time() - when, 3)), early_s=1, late_s=3)
    await asyncio.sleep(10)
    assert fired == [3]
