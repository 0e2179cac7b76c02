"""Worker processes that follow demand, beside fixed counts. All pools get the same calls at the same time.

The rate of calls rises and falls like a day of 12 minutes. A call only waits, so the cores do not matter.
"""

import asyncio
import math
import random
import statistics
import time
from typing import Any, Final

from fdn.workers.pool import WorkerPool

__all__ = ("measure",)

_DAY_S: Final = 720.0
_CALL_S: Final = 0.5
_PEAK_PER_S: Final = 16.0
_NIGHT_SHARE: Final = 0.1  # of the peak
_RANGE: Final = "1..16"
_FIXED: Final = (8, 10, 12, 14, 16)
_EQUAL_P99: Final = 1.1  # times the p99 of the range


def measure() -> dict[str, Any]:
    """Return each pool's cost and p99, and the range's saving beside the cheapest fixed count with its p99."""
    rng, arrivals, at = random.Random(1), [], 0.0
    while (at := at + rng.expovariate(_PEAK_PER_S)) < _DAY_S:
        if rng.random() < _NIGHT_SHARE + (1 - _NIGHT_SHARE) * math.sin(math.pi * at / _DAY_S) ** 2:
            arrivals.append(at)

    async def replay_all() -> list[dict[str, float]]:
        return await asyncio.gather(*(_replay(processes, arrivals) for processes in (_RANGE, *_FIXED)))

    ranged, *fixed = rows = asyncio.run(replay_all())
    rival = next((row for row in fixed if row["p99_ms"] <= _EQUAL_P99 * ranged["p99_ms"]), fixed[-1])
    return {
        "calls": len(arrivals),
        "processes": dict(zip((_RANGE, *_FIXED), rows, strict=True)),
        "saved_at_equal_p99": round(1 - ranged["worker_s"] / rival["worker_s"], 3),
    }


async def _replay(processes: int | str, arrivals: list[float]) -> dict[str, float]:
    pool, counts = WorkerPool(time.sleep, processes=processes), []

    async def call(due: float) -> float:
        await asyncio.sleep(due - time.monotonic())
        await pool.run(_CALL_S)
        return time.monotonic() - due

    try:
        await pool.warm()
        began = time.monotonic() + 5  # when all pools are warm
        calls = asyncio.gather(*(call(began + at) for at in arrivals))
        for second in range(round(_DAY_S)):
            await asyncio.sleep(began + second - time.monotonic())
            counts.append(len(pool.stats()["pids"]))
        latencies_s = await calls
    finally:
        await pool.close()
    return {"worker_s": sum(counts), "p99_ms": round(1000 * statistics.quantiles(latencies_s, n=100)[-1])}
