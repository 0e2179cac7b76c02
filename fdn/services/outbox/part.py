"""The part that runs a node's relays of transactional outboxes. The first outbox that an app declares loads it."""

import asyncio
import contextvars
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final

from fdn.parts import PartOf
from fdn.runner.function_executor import FunctionExecutor
from fdn.runtime.parts.part import Part
from fdn.scopes.background import cancel_all, start_task
from fdn.services.alerts.outbox_relays import keep_relays_registered
from fdn.services.outbox.outbox_relay import OutboxRelay
from fdn.services.outbox.outbox_table import OutboxTable
from fdn.services.tasks.messages import AddTasksOnce
from fdn.services.tasks.part import TasksPart
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("OutboxPart",)

_THREADS_MAX: Final = 8  # of one relay; all but one are left in statements that hang


class OutboxPart(Part):
    """Runs a relay for each declared outbox. A relay may stop at any moment, so it needs no drain."""

    def __init__(self, kernel: "Kernel", declared: PartOf) -> None:
        super().__init__(kernel, declared)
        self._relays: list[OutboxRelay] = []
        self._names: set[str] = set()
        self._places: list[FunctionExecutor] = []
        self._running: list[asyncio.Task[None]] = []

    async def declare(self, declarations: Sequence[OutboxTable]) -> tuple[()]:
        kernel = self.kernel
        tasks = await kernel.load(TasksPart)

        async def send(batch: AddTasksOnce) -> list[str]:
            # Before the confirmation, a relay of the last release may read the table. It knows only the outbox's name.
            batch.may_use_id = kernel.identity.may_write("task_rules")
            return await tasks.add_once(batch)

        for table in declarations:
            self._names.add(table.name)
            self._places.append(executor := FunctionExecutor(kernel.runner, "outbox", threads=_THREADS_MAX))
            self._relays.append(OutboxRelay(table, executor, send, kernel.settings.section("outbox"), kernel.wall))
        return ()

    def on_ready(self) -> None:
        work = [*(it.run() for it in self._relays), self._stay_recorded()]
        self._running = [start_task(it, name="fdn-outbox", context=contextvars.Context()) for it in work]

    async def _stay_recorded(self) -> None:
        """Keep this node listed in the cluster's metadata record of outbox relays, until cancelled."""
        await self.kernel.host.run(keep_relays_registered(self.kernel, sorted(self._names)))

    async def leave(self) -> None:
        await cancel_all(*self._running)

    async def close(self) -> None:
        await self.leave()
        for executor in self._places:
            await executor.close()

    def problems(self) -> Iterator[Problem]:
        for relay in self._relays:
            yield from relay.problems(self.kernel.identity.name)
