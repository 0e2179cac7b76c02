"""The state of task runs on a worker node: what all its runners share, and what each run holds."""

import asyncio
import dataclasses
import functools
import math
import random
import subprocess
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from fdn.messages.message_metrics import WorkMeters
from fdn.messages.observers import Observer
from fdn.runner.function_runner import Runner
from fdn.runner.slots import HeldSlots, Slots
from fdn.scopes.background import cancel
from fdn.services.tasks import messages
from fdn.services.tasks.context import TaskContext
from fdn.services.tasks.messages import RunReport, TaskGrant
from fdn.services.tasks.requests import TaskProgress
from fdn.services.tasks.settings import TaskSettings
from fdn.values.type_notes import always_note

__all__ = ("HeldRun", "RunInterrupted", "RunnerHost")

_SIGNAL_LAG_S: Final = 0.5  # a subprocess may die of a stop signal before the node has handled it


def _loop_time() -> float:
    return asyncio.get_running_loop().time()


@dataclasses.dataclass(eq=False)
class RunnerHost:
    """The dependencies and the shared state of all `TaskRunner`s on one node.

    Attributes:
        send_request: Sends a message to the leader of its name, with a timeout in seconds, and returns the encoded
            reply.
        supplied: The values that functions get by annotation.
        quarantine: Admits one task at a time that is suspected of crashes, so that a crash has only one possible cause.
        clock: Returns monotonic seconds that include a suspension of the machine.
        worker: The client worker that has declared a runner's options, as the access rules name it; or empty.
        is_draining: Returns whether the node drains.
        begins_steps: Returns whether a step or an undo of a workflow may begin on this node.
        may_note: Returns whether the cluster may store values with notes.
        may_store_timers: Returns whether a workflow's history may have entries for the timers of `asyncio`.
    """

    node: str
    node_name: str
    generation: Callable[[], int]
    started_at: float
    settings: TaskSettings
    send_request: Callable[[messages.ToTaskLeader, float], Awaitable[bytes]]
    rng: random.Random
    supplied: Mapping[type, object] = dataclasses.field(default_factory=dict)
    meters: WorkMeters = dataclasses.field(default_factory=WorkMeters)
    otel: Observer | None = None  # gives the spans of runs to OpenTelemetry, if the program has the SDK
    quarantine: Slots = dataclasses.field(default_factory=lambda: Slots(1, lent_max=math.inf))
    runner: Runner = dataclasses.field(default_factory=Runner)
    clock: Callable[[], float] = _loop_time
    worker: str = ""
    is_draining: Callable[[], bool] = lambda: False
    begins_steps: Callable[[], bool] = lambda: True
    may_note: Callable[[], bool] = always_note
    may_store_timers: Callable[[], bool] = lambda: True

    async def is_caused_by_stop(self, error: BaseException) -> bool:
        """Return whether a run's subprocess has failed while this node stops.

        The stop signal may have reached the subprocess too. A program that handles it exits with any code.
        """
        causes = (error, error.__cause__, error.__context__)
        if not any(isinstance(it, subprocess.CalledProcessError) for it in causes):
            return False
        await asyncio.sleep(0 if self.is_draining() else _SIGNAL_LAG_S)
        return self.is_draining()

    @functools.cached_property
    def slots(self) -> Slots | None:
        """The slots of `tasks.concurrency`, which the tasks and steps of all names share; None without that limit."""
        return (
            Slots(self.settings.concurrency, lent_max=math.inf, is_strict=True) if self.settings.concurrency else None
        )


@dataclasses.dataclass(slots=True, eq=False)
class HeldRun:
    """One run on this node, from the arrival of its grant until the leader has acknowledged its last report.

    Attributes:
        grant: The leader's assignment of the task to this node, with the fencing token.
        holding: The slots that the run occupies.
        valid_at: The latest time on `RunnerHost.clock` at which the grant is known to have been valid.
        is_ending: Whether the run has ended, or is being stopped.
        probation: After a crash, the asyncio task that reports that this run has outlived its probation.
    """

    grant: TaskGrant
    holding: HeldSlots
    valid_at: float
    task: "asyncio.Task[RunReport] | None" = None
    context: TaskContext | None = None
    is_ending: bool = False
    progress: TaskProgress | None = None
    progress_timer: asyncio.TimerHandle | None = None
    probation: "asyncio.Task[None] | None" = None

    def flag_cancelled(self) -> None:
        """Set `TaskContext.is_cancelled`, which a function on a thread can poll."""
        if self.context is not None:
            self.context.is_cancelled = True

    def stop(self) -> None:
        self.is_ending = True
        self.flag_cancelled()
        cancel(self.task)


class RunInterrupted(Exception):
    """Ends a run that has neither a result nor an error, such as the run of a workflow that only waits."""

    def __init__(self, report: RunReport) -> None:
        self.report = report
