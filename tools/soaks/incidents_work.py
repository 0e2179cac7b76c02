"""The tasks, workflows, actors and children of `soak incidents`, with faults to plant. They join the shop's app."""

import asyncio
import os
import time

import msgspec

import fdn
from tools.soaks.incidents_app import planted, shop

__all__ = ("labels", "shop")

labels = fdn.App("labels")


async def _hang_while(fault: str) -> None:
    while fault in planted:  # noqa: ASYNC110
        await asyncio.sleep(0.5)


@shop.task
async def export() -> None:
    """Wait for a server that never answers."""
    await _hang_while("task_hangs")


@shop.task(every="5s")
async def sync() -> None:
    """Hang, and so hold up the schedule."""
    await _hang_while("schedule_hangs")


@shop.task(every="5s", retries=0)
async def report() -> None:
    """Fail at each run."""
    if "schedule_fails" in planted:
        raise KeyError("template")


@labels.task
async def print_label() -> None:
    """Run on the one node that declares this task."""


@shop.task(processes=1, memory="150MiB", retries=0)
def resize() -> None:
    """Pass the limit of the worker's memory."""
    image = b"x" * 2**28
    time.sleep(5)
    del image


@shop.task
async def month_end() -> None:
    """Hold the event loop while a file exists. A node that is wedged takes no call that could end the fault."""
    while os.path.exists("long_job"):  # noqa: ASYNC240
        time.sleep(0.5)  # noqa: ASYNC251


async def _charge() -> None: ...


async def _refund(charge: None) -> None:
    if "workflow_parked" in planted:
        raise ConnectionError("the bank does not answer")


@shop.workflow
async def fulfil(flow: fdn.Flow) -> None:
    """Fail after a charge whose undo may fail too."""
    await flow.step(_charge, retries=0, undo=_refund)
    await flow.signal("paid", timeout="1s")


@shop.workflow
async def await_courier(flow: fdn.Flow) -> None:
    """Wait for a signal that never comes, which is no fault."""
    await flow.signal("picked_up")


@shop.actor("cart")
class Cart:
    """An actor with a hot key."""

    state: int = 0

    async def add(self, work_s: float) -> None:
        """Work for `work_s`."""
        await asyncio.sleep(work_s)
        self.state += 1


class Balance(msgspec.Struct):
    """A state that the class refuses to load while the fault is planted."""

    cents: int = 0

    def __post_init__(self) -> None:
        if self.cents and "state_unreadable" in planted:
            raise ValueError("the currency is missing")


@shop.actor("wallet")
class Wallet:
    """An actor whose state may not load."""

    state: Balance = Balance()

    async def pay(self) -> None:
        """Save a state."""
        self.state.cents += 1


@shop.child
async def crawler() -> None:
    """Crash every 15 s."""
    while "child_crashes" not in planted:  # noqa: ASYNC110
        await asyncio.sleep(0.5)
    await asyncio.sleep(15)
    raise ConnectionError("the site does not answer")
