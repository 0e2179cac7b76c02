"""The demonstration's background tasks, which ship a shop's orders.

Every task waits at a closed gate, so the node that is killed is certain to be running some of them.
"""

import asyncio
import os
import time
from typing import TYPE_CHECKING, Final

from fdn.client.client import Client
from fdn.errors import DeadlineExceeded
from fdn.node import Node

if TYPE_CHECKING:
    from fdn.services.tasks.face.api import TaskRun

__all__ = ("SLOTS", "WAIT_S", "PendingOrders", "ship")

SLOTS: Final = 2  # on each node
_GATE: Final = "demo.paid"
WAIT_S: Final = 60.0


async def ship(order: int, node: Node) -> int:
    """Wait until the orders are paid, and return the id of the process that has shipped this one."""
    del order
    await node.gate(_GATE).wait(timeout="10m")
    return os.getpid()


class PendingOrders:
    """The submitter's side of the tasks.

    Attributes:
        runs: The submitted tasks.
        interrupted: The ids of the tasks that the victim was running.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self.runs: list[TaskRun[int]] = []
        self.interrupted: set[str] = set()

    async def submit(self, nodes: int, victim: str) -> None:
        """Submit a task for every slot of the cluster, and wait until all are running."""
        await self._client.gate(_GATE).close()
        await self._client.tasks.cancel_all(ship)  # an interrupted demonstration leaves its tasks behind
        self.runs = [await self._client.submit(ship, order) for order in range(SLOTS * nodes)]
        deadline_at = time.monotonic() + WAIT_S
        while len(running := await self._client.tasks.list(ship, state="running", limit=None)) < len(self.runs):
            if time.monotonic() > deadline_at:
                raise DeadlineExceeded(f"only {len(running)} of {len(self.runs)} tasks started within {WAIT_S:g} s")
            await asyncio.sleep(0.05)
        self.interrupted = {task.id for task in running if task.node == victim}

    async def finish(self) -> dict[str, int]:
        """Open the gate, and return the process that finished each task, by the task's id."""
        await self._client.gate(_GATE).open()
        return {run.id: await run.result(timeout=WAIT_S) for run in self.runs}
