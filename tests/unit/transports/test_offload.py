import asyncio
import re
import threading
from pathlib import Path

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


def test_no_library_module_uses_the_default_executor():
    root = Path(__file__).parents[3]
    use = re.compile(r"^[^`#\n]*(to_thread\(|run_in_executor\(\s*None|loop(\(\))?\.get(addr|name)info)", re.MULTILINE)
    files = [path for folder in ("fdn", "transports") for path in (root / folder).rglob("*.py")]
    assert files
    # Benchmarks are programs: they own their loops.
    assert [path for path in files if path.parent.name != "bench" and use.search(path.read_text())] == []
