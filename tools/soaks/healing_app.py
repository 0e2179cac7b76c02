"""The app of `soak healing`: a service, tasks, a workflow, an actor, and on each node a service that plants faults."""

import asyncio
import contextlib
import os
import resource
import time
from collections.abc import AsyncIterator
from typing import Final

import fdn

__all__ = ("DESCRIPTORS_MAX", "LIMITS", "SLOW_S", "Cart", "app")

DESCRIPTORS_MAX: Final = 600
LIMITS: Final = 50  # paths that can drift: each correction pins one
SLOW_S: Final = 0.4
_OPEN_EVERY_S: Final = {"leak": 0.125, "pool": 0.125, "batch": 0.05}
_POOL_SHARE: Final = 0.86
_PATHS: Final = [f"{name}_{number}" for name in ("limit", "quota") for number in range(LIMITS)]

_Shop = type(
    "Shop",
    (fdn.Config,),
    {
        "__annotations__": {"bug": int, **dict.fromkeys(_PATHS, int)},
        "bug": 0,
        **dict.fromkeys(_PATHS, 10),
    },
)


class Banner(fdn.Config):
    """A section that only the task reads."""

    text: str = "welcome"


app = fdn.App("shop")
_planted: set[str] = set()


@app.service("work")
async def _work(node: fdn.Node) -> str:
    os.close(os.open(os.devnull, os.O_RDONLY))  # as a connection to a database would
    if node.config(_Shop).now.bug:
        raise ConnectionError("the release is bad")
    if "outage" in _planted:
        raise ConnectionError("the database refuses")
    if "slow" in _planted:
        await asyncio.sleep(SLOW_S)
    return node.name


@app.task(name="mail")
async def _mail(node: fdn.Node) -> str:
    return node.config(Banner).now.text


@app.task(name="month_end")
async def _month_end(seconds: float) -> None:
    time.sleep(seconds)  # noqa: ASYNC251 - stands for a computation


async def _charge() -> None: ...


@app.workflow(name="order")
async def _order(flow: fdn.Flow) -> None:
    await flow.step(_charge)


@app.actor("cart")
class Cart:
    """An actor that counts its calls."""

    state: int = 0

    async def add(self, work_s: float) -> None:
        """Work for `work_s`."""
        await asyncio.sleep(work_s)
        self.state += 1


@app.service(f"plant_{os.environ.get('SOAK_NODE', 'none')}")
async def _plant(fault: str) -> None:
    _planted.clear()
    _planted.add(fault)
    if fault == "wedge":
        asyncio.get_running_loop().call_later(0.1, time.sleep, 86_400)


@app.lifespan
async def _leaking(node: fdn.Node) -> AsyncIterator[None]:
    async def leak() -> None:
        pool: list[int] = []
        while True:
            await asyncio.sleep(min(_OPEN_EVERY_S.get(it, 1.0) for it in ("", *_planted)))
            with contextlib.suppress(OSError):
                if "leak" in _planted:
                    os.open(os.devnull, os.O_RDONLY)
                elif _planted.isdisjoint(_OPEN_EVERY_S):
                    while pool:
                        os.close(pool.pop())
                elif len(os.listdir("/proc/self/fd")) < _POOL_SHARE * DESCRIPTORS_MAX:
                    pool.append(os.open(os.devnull, os.O_RDONLY))

    node.config(_Shop)
    node.config(Banner)
    resource.setrlimit(resource.RLIMIT_NOFILE, (DESCRIPTORS_MAX, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    task = asyncio.create_task(leak())
    yield
    task.cancel()
