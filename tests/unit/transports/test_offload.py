import asyncio
import threading

import pytest

from fdn.transports.offload import OnDemandExecutor, offload


def test_results_and_errors_arrive_without_the_default_executor():
    async def main():
        await asyncio.get_running_loop().shutdown_default_executor()
        assert await offload(divmod, 7, 2) == (3, 1)
        with pytest.raises(ZeroDivisionError):
            await offload(divmod, 7, 0)

    asyncio.run(main())


def test_jobs_beyond_the_limit_wait_and_no_thread_stays():
    executor, gate, ran = OnDemandExecutor("test", 1, daemon=True), threading.Event(), []
    first = executor.submit(lambda: gate.wait(30) and threading.current_thread())
    assert executor.submit(ran.append, "cancelled").cancel()
    last = executor.submit(threading.current_thread)
    gate.set()
    thread = last.result(30)
    thread.join(30)
    assert (first.result(), thread.is_alive(), ran) == (thread, False, [])
