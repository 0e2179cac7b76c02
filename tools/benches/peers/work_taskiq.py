"""taskiq's side of `bench work`, on a synced Redis: `REDIS_PROGRAM SECONDS`. It starts itself again as `worker URL`."""

import asyncio
import json
import os
import sys
from typing import Any, Final

from taskiq.receiver import Receiver
from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

from fdn.hosting.processes.launcher import launch
from tools.benches.peers.servers import synced_redis
from tools.benches.peers.work_load import IN_FLIGHT, measure_async

__all__ = ()

_POLL_S: Final = (
    0.0005  # for each waiting caller: taskiq polls for results, and quick polls under load cost it its rate
)


async def _add_one(value: int) -> int:
    return value + 1


async def _connect(url: str) -> tuple[Any, Any]:
    results = RedisAsyncResultBackend(url, max_connection_pool_size=2 * IN_FLIGHT)
    broker = RedisStreamBroker(url, consumer_id="0", max_connection_pool_size=2 * IN_FLIGHT)
    return broker.with_result_backend(results), broker.task(task_name="add_one")(_add_one)


async def _work(url: str) -> None:
    broker, _ = await _connect(url)
    broker.is_worker_process = True
    await Receiver(broker, max_async_tasks=IN_FLIGHT // 2).listen(asyncio.Event())


async def _measure(url: str, seconds: float) -> dict[str, Any]:
    broker, task = await _connect(url)
    await broker.startup()
    waiting = 0

    async def run(value: int) -> object:
        nonlocal waiting
        waiting += 1
        try:
            handle = await task.kiq(value)
            return (await handle.wait_result(check_interval=_POLL_S * waiting, timeout=60)).return_value
        finally:
            waiting -= 1

    await run(0)
    return await measure_async(os.getpid(), seconds, run)


def _main(first: str, second: str) -> None:
    if first == "worker":
        asyncio.run(_work(second))
        return
    with synced_redis(first) as url, launch([*sys.orig_argv[:3], "worker", url]):
        print(json.dumps(asyncio.run(_measure(url, float(second)))), flush=True)


if __name__ == "__main__":
    _main(*sys.argv[1:])
