"""The app of `soak healing`: one service, and a service for each node through which the soak plants faults in it."""

import asyncio
import contextlib
import os
import resource
import time
from collections.abc import AsyncIterator
from typing import Final

import fdn

__all__ = ("DESCRIPTORS_MAX", "LIMITS", "SLOW_S", "app")

DESCRIPTORS_MAX: Final = 600
LIMITS: Final = 50  # paths that can drift: each correction pins one
SLOW_S: Final = 0.4
_LEAK_EVERY_S: Final = 0.125

_Shop = type(
    "Shop",
    (fdn.Config,),
    {
        "__annotations__": {"is_broken": bool, **{f"limit_{number}": int for number in range(LIMITS)}},
        "is_broken": False,
        **{f"limit_{number}": 10 for number in range(LIMITS)},
    },
)
app = fdn.App("shop")
_planted: set[str] = set()


@app.service("work")
async def _work(node: fdn.Node) -> str:
    os.close(os.open(os.devnull, os.O_RDONLY))  # as a connection to a database would
    if node.config(_Shop).now.is_broken:
        raise ConnectionError("the release is bad")
    if "slow" in _planted:
        await asyncio.sleep(SLOW_S)
    return node.name


@app.service(f"plant_{os.environ.get('SOAK_NODE', 'none')}")
async def _plant(fault: str) -> None:
    _planted.clear()
    _planted.add(fault)
    if fault == "wedge":
        asyncio.get_running_loop().call_later(0.1, time.sleep, 86_400)


@app.lifespan
async def _leaking(node: fdn.Node) -> AsyncIterator[None]:
    async def leak() -> None:
        while True:
            await asyncio.sleep(_LEAK_EVERY_S if "leak" in _planted else 1.0)
            if "leak" in _planted:
                with contextlib.suppress(OSError):
                    os.open(os.devnull, os.O_RDONLY)

    node.config(_Shop)
    resource.setrlimit(resource.RLIMIT_NOFILE, (DESCRIPTORS_MAX, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    task = asyncio.create_task(leak())
    yield
    task.cancel()
