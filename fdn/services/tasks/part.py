"""The part that plugs tasks into a node. It has three roles.

- Gateway: it validates each `fdn.task.*` request, and forwards it to the leader of the task name's partition.
- Worker: it holds a `TaskRunner` for each task that the node's apps declare.
- Tenant of the partitions: it creates a `TaskLeader` for each partition that this node leads.
"""

import asyncio
import contextlib
import dataclasses
import itertools
import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec

from fdn.declarations import shared_tasks
from fdn.errors import BadRequest, ConfigError, Conflict, DeadlineExceeded, NotFound, Unreachable
from fdn.parts import PartOf
from fdn.runner.current_node import current_run_var
from fdn.runner.origins import origin_of
from fdn.runtime.control.request_dispatch import responds_to
from fdn.runtime.membership.disks import no_disk_error, sees_disk
from fdn.runtime.membership.view import View
from fdn.runtime.parts.part import Part
from fdn.scopes.context import HEADERS_BYTES_MAX, unpack_headers
from fdn.services.partitions.part import PartitionsPart
from fdn.services.partitions.tenant import PARTITIONS, Table, partition_of
from fdn.services.tasks import messages, requests
from fdn.services.tasks.arguments import split_arguments
from fdn.services.tasks.decisions.task_views import counts_of, step_infos
from fdn.services.tasks.face.definition import TaskDefinition, read_timing, valid_task_name
from fdn.services.tasks.face.submission import new_task_id, valid_task_id
from fdn.services.tasks.maintenance_pacer import MaintenancePacer
from fdn.services.tasks.messages import TENANT
from fdn.services.tasks.plain_replies import PlainReplies
from fdn.services.tasks.problems import deadlock_problem, queue_problems, refusal_problem
from fdn.services.tasks.records import UPDATE
from fdn.services.tasks.requests import STATES, NewTask, TaskCounts, TaskEnd, TaskInfo, TaskPage
from fdn.services.tasks.settings import TaskSettings
from fdn.services.tasks.submitting_run import mark_submitter, running_task_var
from fdn.services.tasks.task_leader import TaskLeader
from fdn.services.tasks.time_filter import TaskTimeFilter
from fdn.services.tasks.value_encoding import chunks_of, move_to_file, noted_arguments, too_large
from fdn.services.tasks.worker.run_state import RunnerHost
from fdn.services.tasks.worker.task_runner import TaskRunner
from fdn.system_requests.typed import Request
from fdn.values.redaction import redacted
from fdn.values.type_notes import without_notes
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("TasksPart", "TasksStats")

_log = logging.getLogger(__name__)
_T = TypeVar("_T")
_Runner = TypeVar("_Runner", bound=TaskRunner)
# The time limit of each runner's `leave`.
_LEAVE_S: Final = 2.0
_ORIGIN_CHECK_S: Final = 2.0
_SCHEDULE_ID_MAX: Final = 220  # characters; a run's id appends the due time to the schedule's id
_CATCH_UP_S: Final = 1.0  # time for which a query with an outdated value waits for the workflow to read its signals
_LIST_ROUNDS: Final = 64  # the most pages that one list request reads; `_LIST_S` also limits its time
_LIST_S: Final = 1.0
_encode = msgspec.msgpack.Encoder().encode
_decode_scan = msgspec.msgpack.Decoder(list[tuple[str, TaskInfo | None]]).decode


@dataclasses.dataclass(frozen=True)
class TasksStats:
    """The task statistics of one node.

    Attributes:
        running: The runs on this node now.
        runs: The ended runs on this node, by name and outcome.
        run_s: The seconds that those runs took, by name.
        led: For each name whose partition this node leads, the tasks by state, and `oldest_waiting_s`.
    """

    running: int
    runs: dict[str, dict[str, int]]
    run_s: dict[str, float]
    led: dict[str, dict[str, float]]


class TasksPart(Part):
    """Passes each request to the leader of its name's partition, and holds a runner for each declared task."""

    _partitions: PartitionsPart

    def __init__(self, kernel: "Kernel", declared: PartOf) -> None:
        super().__init__(kernel, declared)
        self._settings: TaskSettings = kernel.settings.section("tasks")
        me = kernel.identity
        # The first fields of `RunnerHost`: `node`, `node_name`, `generation` and `started_at`.
        identity = me.node, me.name, kernel.generation, kernel.wall()
        self._host = RunnerHost(
            *identity,
            self._settings,
            self._send,
            kernel.rng,
            supplied=kernel.injected,
            meters=kernel.recorder.work,
            otel=kernel.recorder.otel,
            runner=kernel.runner,
            clock=kernel.boottime,
            is_draining=lambda: kernel.node._draining,
            begins_steps=lambda: kernel.loop.time() < self._steps_end_at,
            may_note=me.may_note,
            may_store_timers=lambda: me.may_write("task_rules"),
        )
        self._steps_end_at = math.inf
        self._definitions: dict[str, TaskDefinition] = {}
        self._runners: dict[str, TaskRunner] = {}
        self._attached: dict[str, TaskRunner] = {}  # the runners of client workers
        self._pacer = MaintenancePacer()
        self._plain_replies = PlainReplies(self)
        self._is_ready = False

    async def start(self) -> None:
        self._partitions = await self.kernel.load(PartitionsPart)

    async def declare(self, declarations: Sequence[TaskDefinition]) -> tuple[()]:
        for definition in declarations:
            self.add(definition, TaskRunner)
        return ()

    def add(self, definition: TaskDefinition, runner: type[TaskRunner]) -> None:
        """Run a declared task on this node, once the node is ready.

        Raises:
            ConfigError: The task cannot run, or another function has its name.
        """
        if self._definitions.setdefault(definition.name, definition).function is not definition.function:
            raise ConfigError(f"two apps declare the task {definition.name!r}", hint="give one of them a name=")
        settings = self.kernel.settings
        if definition.limits.has_schedule and not (
            settings.data_dir or settings.joins or sees_disk(self.kernel.view().members)
        ):
            raise no_disk_error(f"the schedule of task {definition.name!r}")
        if self._settings.runs and definition.name not in self._runners:
            self._runners[definition.name] = runner(definition, self._host)
            if not definition.is_named:
                apps = (it.name for it in self.kernel.node._apps if it.tasks.get(definition.name) is definition)
                is_shared = definition.app == shared_tasks.name
                origin = origin_of(definition.function, next(apps, definition.app), is_shared=is_shared)
                self._runners[definition.name].name_origin = origin
            self._join_pulls(definition.name)
            if self._is_ready:
                self._runners[definition.name].start()
        # Start the service `fdn.map`, through which other nodes' `node.map` runs this node's tasks.
        self.kernel.node._serve_map()

    async def on_declared(self) -> None:
        await self.check_origins({name: it.name_origin for name, it in self._runners.items() if it.name_origin})

    async def check_origins(self, origins: dict[str, str]) -> None:
        """Raise `ConfigError` if another node runs a different function under one of these default names.

        A leader that does not reply soon delays no start. It refuses the pulls of a conflicting node instead.
        """
        if not origins or len(self.kernel.view().members) < 2:
            return
        with contextlib.suppress(DeadlineExceeded, Unreachable, TimeoutError):
            async with asyncio.timeout(_ORIGIN_CHECK_S):
                checks = origins.items() if await self._partitions.exists() else ()
                sent = (self._send(messages.CheckOrigin(name, origin)) for name, origin in checks)
                for reply in await asyncio.gather(*sent, return_exceptions=True):
                    if isinstance(reply, ConfigError):
                        raise reply

    def attach(self, name: str, make: Callable[[RunnerHost], _Runner]) -> _Runner:
        """Create another part's runner with `make`, and count and drain it with this node's. That part starts it."""
        self._attached[name] = runner = make(self._host)
        self._join_pulls(name)
        return runner

    def detach(self, name: str) -> None:
        """Forget a runner that `attach` has made."""
        del self._attached[name]

    def own_origin(self, name: str) -> str:
        """Return the origin of the function with which this node runs a task under its default name, or empty."""
        return self._runners[name].name_origin if name in self._runners else ""

    def _join_pulls(self, name: str) -> None:
        if name in self._runners and name in self._attached:
            self._runners[name].pull_for(self._attached[name])

    def _all_runners(self) -> list[tuple[str, TaskRunner]]:
        return [*self._runners.items(), *self._attached.items()]

    def stop_pulling(self, name: str) -> None:
        """Take no further task of a name, whose function a notebook has redefined."""
        if name in self._runners:
            self._runners[name].stop_pulling()

    def declares(self, name: str) -> bool:
        """Return whether this node has a task with this name."""
        return name in self._definitions

    async def add_once(self, batch: messages.AddTasksOnce) -> list[str]:
        """Store a batch of rows from a database's outbox, and return the receipt that the leader holds afterwards."""
        name = valid_task_name(batch.name)
        batch.tasks = [await self._normalised(name, task) for task in batch.tasks]
        return msgspec.msgpack.decode(await self._send(batch), type=list[str])

    def lead(self, table: Table) -> TaskLeader:
        """Return the tenant of a partition that this node has begun to lead."""
        kernel = self.kernel

        return TaskLeader(
            table,
            self._settings,
            kernel.wall,
            self._generation_of,
            kernel.allows,
            self._has_stopped,
            kernel.identity.node,
            self._pacer,
            kernel.identity.may_note,
        )

    # -- self-tuning

    def set_default_slots(self, slots: int, threads: int) -> None:
        """Resize the tasks that chose no `slots`, `threads` or `processes` of their own."""
        for runner in self._runners.values():
            runner.set_default_slots(slots, threads)

    def saturated_settings(self) -> set[str]:
        """Return the names of the settings whose slots are mostly taken, so that self-tuning can raise them."""
        return {runner.saturated_setting for runner in self._runners.values()} - {""}

    def run_counts(self) -> "dict[str, Counter[str]]":
        """Return each task's runs on this node, by outcome."""
        counts: dict[str, Counter[str]] = {}
        for name, runner in self._all_runners():
            counts.setdefault(name, Counter()).update(runner.outcomes)
        return counts

    # -- lifecycle

    def on_ready(self) -> None:
        # the node has joined since its start, and the cluster's time differs from the machine's
        if abs((now := self.kernel.wall()) - self.kernel.clock.machine()) > 1:
            self._host.started_at = now
        self._is_ready = True
        for runner in self._runners.values():
            runner.start()

    def on_view(self, view: View) -> None:
        for leader in self._leaders():
            leader.on_restarts()

    def idle_s(self) -> float:
        return 0.0 if self.unfinished() else min((leader.idle_s() for leader in self._leaders()), default=math.inf)

    def skip(self, seconds: float) -> None:
        for leader in self._leaders():
            leader.on_clock()

    def unfinished(self) -> int:
        return sum(runner.held for _, runner in self._all_runners())

    async def drain(self) -> None:
        # A short workflow still finishes here, because the other members may lack its code.
        ends_at = self.kernel.loop.time() + self.kernel.settings.drain_timeout_s / 2
        self._steps_end_at = min(self._steps_end_at, ends_at)
        await asyncio.gather(*(runner.drain() for _, runner in self._all_runners()))

    async def interrupt(self) -> None:
        await asyncio.gather(*(runner.interrupt(_LEAVE_S / 2) for runner in self._runners.values()))
        # A subprocess would go on beside the task's next run. `leave` waits for the threads that this frees.
        for call in self.kernel.runner.abandoned:
            if call.context.get(current_run_var) is not None:
                call.kill_subprocesses()

    async def leave(self) -> None:
        for runners in (self._attached, self._runners):  # the last pull of a name follows all of its reports
            await asyncio.gather(*(runner.leave(_LEAVE_S) for runner in runners.values()))

    async def close(self) -> None:
        await asyncio.gather(*(runner.close() for _, runner in self._all_runners()))

    def stats(self) -> TasksStats:
        now, run_s = self.kernel.wall(), dict[str, float]()
        for name, runner in self._all_runners():
            run_s[name] = run_s.get(name, 0.0) + runner.run_s
        counts = [counts_of(queue, now) for leader in self._leaders() for queue in leader.queues.values()]
        return TasksStats(
            self.unfinished(),
            {name: dict(outcomes) for name, outcomes in self.run_counts().items()},
            run_s,
            {it.name: {key: getattr(it, key) for key in (*STATES, "oldest_waiting_s")} for it in counts},
        )

    def problems(self) -> Iterator[Problem]:
        now = self.kernel.wall()
        for leader in self._leaders():
            for queue in leader.queues.values():
                yield from queue_problems(queue, self._settings, now, now - leader.began_at)
        for name, runner in self._all_runners():
            if runner.refusal is not None:
                yield refusal_problem(name, self.kernel.identity.name, runner.refusal)
            if runner.deadlocks.deadlocked is not None:
                yield deadlock_problem(name, *runner.deadlocks.deadlocked)

    # -- users' requests

    async def respond_without_notes(self, request: Request[_T]) -> _T:
        reply: _T = await self._plain_replies.respond(request)
        return reply

    @responds_to(requests.SubmitTasks, requests.EnqueueTasks)
    async def _submit(self, request: requests.SubmitTasks) -> list[str]:
        name = valid_task_name(request.name)
        tasks = [await self._normalised(name, task) for task in request.tasks]
        # A worker process does not know its run, but its requests are handled in that run's context.
        for task in (it for it in tasks if not it.parent) if running_task_var.get() else ():
            mark_submitter(name, task)
        reply = await self._send(messages.AddTasks(name, tasks, order=self._request_id(request)))
        merged = msgspec.msgpack.decode(reply) or {}
        return [merged.get(task.id, task.id) for task in tasks]

    @responds_to(requests.PauseTasks)
    async def _pause(self, request: requests.PauseTasks) -> bool:
        message = messages.SetPause(valid_task_name(request.name), request.is_paused, self._request_id(request))
        message.is_declared = message.name in self._definitions
        return msgspec.msgpack.decode(await self._send(message), type=bool)

    @responds_to(requests.PutSchedule)
    async def _schedule(self, request: requests.PutSchedule) -> None:
        given = request.schedule
        try:
            read_timing(given.cron, given.timezone, given.every_s or None)
            split_arguments(given.packed)
        except (ConfigError, ValueError, RecursionError) as error:
            raise BadRequest(f"the schedule cannot be read: {error}") from None
        if not (given.cron or given.every_s):
            raise BadRequest("the schedule has no times", hint="pass cron= or every=")
        _check_headers(request.name, given.headers)
        given.id = valid_task_id(given.id, _SCHEDULE_ID_MAX)
        await self._send(
            messages.ChangeSchedule(valid_task_name(request.name), given.id, given, self._request_id(request))
        )

    @responds_to(requests.DeleteSchedule)
    async def _unschedule(self, request: requests.DeleteSchedule) -> bool:
        message = messages.ChangeSchedule(
            valid_task_name(request.name), valid_task_id(request.id), None, self._request_id(request)
        )
        return await self._exists() and msgspec.msgpack.decode(await self._send(message))

    @responds_to(requests.ListSchedules)
    async def _schedules(self, request: requests.ListSchedules) -> list[requests.TaskSchedule]:
        message = messages.LoadSchedules(valid_task_name(request.name), request.after)
        return await self._collect(message, list[requests.TaskSchedule])

    @responds_to(requests.ListGroup)
    async def _group(self, request: requests.ListGroup) -> requests.GroupPage:
        group = request.group and valid_task_id(request.group)
        message = messages.LoadGroup(valid_task_name(request.name), group, _trimmed(request.ids), request.after)
        if not await self._exists():
            return requests.GroupPage()
        return msgspec.msgpack.decode(await self._send(message), type=requests.GroupPage)

    @responds_to(requests.PutTaskChunk)
    async def _put(self, request: requests.PutTaskChunk) -> None:
        await self._send(
            messages.StoreTaskChunk(valid_task_name(request.name), request.file, request.index, request.data)
        )

    @responds_to(requests.ReadTaskChunk)
    async def _read(self, request: requests.ReadTaskChunk) -> bytes:
        message = messages.LoadTaskChunk(valid_task_name(request.name), request.file, request.index)
        return msgspec.msgpack.decode(await self._send(message), type=bytes)

    @responds_to(requests.GetTask)
    async def _get(self, request: requests.GetTask) -> TaskInfo:
        task_id = valid_task_id(request.id)
        if request.name and request.wait_s:
            await self._await(requests.AwaitTasks(request.name, [task_id], request.wait_s))
        found = await self._collect(messages.FindTask(request.name, task_id), list[TaskInfo])
        if not found:
            what = f"task {request.name}".strip()
            raise NotFound(
                f"no {what} has the id {task_id!r}", hint="a finished task is kept for keep=", unknown_id=True
            )
        if len(found) > 1:
            names = ", ".join(sorted(info.name for info in found))
            raise Conflict(f"the tasks {names} have the id {task_id!r}", hint="pass the task's name too")
        return self._redacted(found[0])

    @responds_to(requests.AwaitTasks)
    async def _await(self, request: requests.AwaitTasks) -> list[TaskEnd]:
        ids = _trimmed(request.ids)
        message = messages.AwaitEnds(valid_task_name(request.name), ids, request.wait_s)
        if not await self._exists():
            return [TaskEnd(task_id, "unknown") for task_id in ids]
        reply = await self._send(message, request.wait_s + self.kernel.settings.calls.timeout_s)
        return msgspec.msgpack.decode(reply, type=list[TaskEnd])

    @responds_to(requests.ListTasks)
    async def _list(self, request: requests.ListTasks) -> TaskPage:
        """Merge the partitions' pages. After the first round, read only the partition whose cursor lags most."""
        numbers = [partition_of(valid_task_name(request.name))] if request.name else [*range(PARTITIONS)]
        if not await self._exists():
            return TaskPage()
        # `cursors` keeps only the partitions that may have more pages.
        cursors, found = dict.fromkeys(numbers, request.before), dict[str, TaskInfo]()
        time_filter = TaskTimeFilter(request.since, request.until, self.kernel.wall())
        now = asyncio.get_running_loop().time
        ends_at = now() + _LIST_S

        async def read_page(number: int) -> None:
            query = msgspec.structs.replace(request, before=cursors.pop(number))
            message = messages.ScanTasks(request.name, query)
            page = _decode_scan(await self._partitions.request_tenant(number, TENANT, _encode(message)))
            found.update((cursor, info) for cursor, info in page if info and time_filter.lists(info, request.limit))
            if len(page) == request.limit:
                cursors[number] = page[-1][0]

        for rounds in itertools.count(1):
            await _all_of(map(read_page, numbers))
            # Every partition has been read down to `edge`, so the merged list is complete only that far.
            edge = max(cursors.values(), default="")
            merged = sorted((it for it in found if it >= edge), reverse=True)[: request.limit]
            if len(merged) == request.limit or not edge or rounds == _LIST_ROUNDS or now() > ends_at:
                break
            numbers = [max(cursors, key=cursors.__getitem__)]
        infos = [self._redacted(found[it]) for it in merged]
        return TaskPage(infos, merged[-1] if len(merged) == request.limit else edge)

    @responds_to(requests.CountTasks)
    async def _count(self, request: requests.CountTasks) -> list[TaskCounts]:
        return sorted(await self._collect(messages.CountQueues(request.name), list[TaskCounts]), key=lambda it: it.name)

    @responds_to(requests.CancelTasks, requests.RetryTasks)
    async def _cancel_or_retry(self, request: requests.CancelTasks | requests.RetryTasks) -> list[str]:
        name, is_cancel = valid_task_name(request.name), isinstance(request, requests.CancelTasks)
        message = messages.SteerTasks(
            name, "cancel" if is_cancel else "retry", _trimmed(request.ids), self._request_id(request)
        )
        if isinstance(request, requests.CancelTasks) and request.after_run:
            message.action = "cancel_after_run"
        return await self._collect(message, list[str])

    @responds_to(requests.ListSteps)
    async def _steps(self, request: requests.ListSteps) -> list[requests.StepInfo]:
        message = messages.LoadSteps(valid_task_name(request.name), valid_task_id(request.id))
        steps = []
        while True:
            page = msgspec.msgpack.decode(await self._send(message), type=messages.StepPage)
            steps += page.steps
            if page.is_last:
                return step_infos(message.name, message.id, page.head, steps)
            message.after = page.steps[-1].key

    @responds_to(requests.SignalWorkflow)
    async def _signal(self, request: requests.SignalWorkflow) -> None:
        name, signal = valid_task_name(request.name), valid_task_name(request.signal)
        task_id, signal_id = valid_task_id(request.id), valid_task_id(request.signal_id)
        message = messages.DeliverSignal(name, task_id, signal, signal_id, request.packed, reopens=request.reopen)
        await self._deliver(message, request.start)

    @responds_to(requests.UpdateWorkflow)
    async def _update(self, request: requests.UpdateWorkflow) -> requests.WorkflowReply:
        name, signal = valid_task_name(request.name), UPDATE + valid_task_name(request.update)
        task_id, update_id = valid_task_id(request.id), UPDATE + valid_task_id(request.update_id)
        # An update travels as a signal whose value is the pair of its id and its argument.
        packed = _encode((update_id, msgspec.Raw(request.packed)))
        await self._deliver(messages.DeliverSignal(name, task_id, signal, update_id, packed), request.start)
        return await self._await_workflow_reply(messages.AwaitWorkflowReply(name, task_id, update_id), request.wait_s)

    @responds_to(requests.QueryWorkflow)
    async def _query(self, request: requests.QueryWorkflow) -> requests.WorkflowReply:
        name, task_id = valid_task_name(request.name), valid_task_id(request.id)
        return await self._await_workflow_reply(
            messages.AwaitWorkflowReply(name, task_id, query=request.query), request.wait_s
        )

    @responds_to(requests.ReadHistory)
    async def _history(self, request: requests.ReadHistory) -> bytes:
        name, task_id = valid_task_name(request.name), valid_task_id(request.id)
        return await self._send(messages.LoadSteps(name, task_id, request.after, has_arguments=not request.after))

    @responds_to(requests.ResumeWorkflow)
    async def _resume(self, request: requests.ResumeWorkflow) -> bool:
        name, task_id = valid_task_name(request.name), valid_task_id(request.id)
        message = messages.RewindFlow(name, task_id, request.step.strip(), request.force, request.keep, request.undo)
        message.order = self._request_id(request)
        reply = await self._send(message)
        return msgspec.msgpack.decode(reply, type=bool)

    @responds_to(requests.ForgetTaskName)
    async def _forget(self, request: requests.ForgetTaskName) -> None:
        message = messages.DropQueue(valid_task_name(request.name), self._request_id(request))
        # Each message deletes one batch. The reply is True once the name is gone.
        while await self._exists() and not msgspec.msgpack.decode(await self._send(message)):
            pass

    # -- internals

    def _redacted(self, info: TaskInfo) -> TaskInfo:
        """Redact a task's error during an upgrade, because a leader of 0.6.0 describes it with its credentials."""
        if not info.error or self.kernel.identity.may_write("redacted_errors"):
            return info
        return msgspec.structs.replace(info, error=redacted(info.error), traceback=redacted(info.traceback))

    def _request_id(self, request: requests.IdempotentTaskRequest[Any]) -> str:
        # `order` is the request id that the sender has chosen, or empty.
        return request.order or self._partitions.new_request_id()

    async def _deliver(self, message: messages.DeliverSignal, start: NewTask | None) -> None:
        """Store a signal or an update."""
        if start is not None:
            start.id = message.id
            message.start = await self._normalised(message.name, start)
        await self._send(message)

    async def _await_workflow_reply(
        self, message: messages.AwaitWorkflowReply, wait_s: float
    ) -> requests.WorkflowReply:
        """Poll for a workflow's reply after each of its changes, until it has replied or `wait_s` has passed."""
        began, reply = self.kernel.loop.time(), requests.WorkflowReply()
        while True:
            packed = await self._send(message, message.wait_s + self.kernel.settings.calls.timeout_s)
            reply = msgspec.msgpack.decode(packed, type=requests.WorkflowReply | None) or reply
            # A pending reply with `packed` holds an older value of a query, which shortens the wait.
            message.wait_s = began + min(wait_s, _CATCH_UP_S if reply.packed else wait_s) - self.kernel.loop.time()
            if reply.state != "pending" or message.wait_s < 0.001:
                return reply

    def _leaders(self) -> list[TaskLeader]:
        return [it for it in self._partitions.local_tenants(TENANT).values() if isinstance(it, TaskLeader)]

    def _has_stopped(self, node: str, generation: int, since: float) -> bool:
        """Return whether a member's process has stopped on purpose since a time, and has not crashed.

        A new leader may see the member only several restarts later. Then the journal must show a deliberate stop for
        each.
        """
        if (member := self.kernel.view().members.get(node)) is None:
            return False
        # Each restart needs a stop, and so does a leave.
        has_left, restarts = member.status == "left", member.generation - generation
        events = [it.event for it in self.kernel.journal.recent(["member"], since) if it.subject == member.name]
        stops = sum(it in ("left", "restarts", "restart_ordered") for it in events)
        return stops >= restarts + has_left if restarts > 0 else has_left or stops > 0

    def _generation_of(self, node: str) -> int:
        member = self.kernel.view().members.get(node)
        return 0 if member is None else member.generation

    async def _exists(self) -> bool:
        """Return whether the partitions exist, or this node's runners are creating them. The check creates none."""
        return self._partitions.is_created or self._creates_partitions() or await self._partitions.exists()

    def _creates_partitions(self) -> bool:
        return bool(self._runners or self._attached) and sees_disk(self.kernel.view().members)

    async def _send(self, message: messages.ToTaskLeader, timeout_s: float | None = None) -> bytes:
        # `stands` marks an idle node's pull, which stays open far longer.
        number, is_long_poll = partition_of(message.name), isinstance(message, messages.PullTasks) and message.stands
        return await self._partitions.request_tenant(
            number, TENANT, _encode(message), timeout=timeout_s, is_long_poll=is_long_poll
        )

    async def _collect(self, message: messages.ToTaskLeader, kind: type[list[_T]]) -> list[_T]:
        """Send a message to its name's partition, or to all partitions for an empty name, and join the replies."""
        numbers = [partition_of(valid_task_name(message.name))] if message.name else range(PARTITIONS)
        if not await self._exists():
            return []
        replies = (self._partitions.request_tenant(number, TENANT, _encode(message)) for number in numbers)
        return [it for reply in await _all_of(replies) for it in msgspec.msgpack.decode(reply, type=kind)]

    async def _normalised(self, name: str, task: NewTask) -> NewTask:
        """Give a submission an id and packed arguments, and move large arguments into a file."""
        task.id = valid_task_id(task.id) if task.id else new_task_id()
        task.unique = task.unique and (task.unique is True or valid_task_id(task.unique))
        if task.packed:
            try:
                split_arguments(task.packed)
            except (ValueError, RecursionError) as error:
                raise BadRequest(f"packed cannot be read: {error}", hint="expected [args, kwargs]") from None
        else:
            packed = noted_arguments(f"task {name}", task.args, task.kwargs)
            task.packed = packed if self.kernel.identity.may_note() else without_notes(packed)
        task.args, task.kwargs = [], {}
        _check_headers(name, task.headers)
        if len(task.packed) > self._settings.value_bytes_max:
            raise too_large(name, len(task.packed), self._settings.value_bytes_max)
        content = move_to_file(task, self.kernel.identity.may_note())
        if task.file is not None:
            for index, data in chunks_of(content):
                await self._send(messages.StoreTaskChunk(name, task.file, index, data))
        return task


async def _all_of(work: Iterable[Awaitable[_T]]) -> list[_T]:
    """Return all results. Raise the first error only when all work has ended."""
    results: list[Any] = await asyncio.gather(*work, return_exceptions=True)
    for error in (it for it in results if isinstance(it, BaseException)):
        raise error
    return results


def _check_headers(name: str, headers: dict[str, str] | None) -> None:
    if headers and unpack_headers(headers) is None:
        raise BadRequest(f"the headers of task {name} exceed {HEADERS_BYTES_MAX} bytes", hint="send less")


def _trimmed(ids: list[str]) -> list[str]:
    """Return ids without surrounding white space, as a submission stores them."""
    return [it.strip() for it in ids]
