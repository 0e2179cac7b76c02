"""The driver of the task queues on a partition's leader: request dispatch, ticks and timers.

The partitions create one `TaskLeader` for each partition that this node leads, as the *tenant* for tasks. The decisions
themselves are pure, in `fdn.services.tasks.decisions`, with one `TaskQueue` for each task name.

A request is applied at once, to a write buffer. Then one *tick* per iteration of the event loop steps the affected
queues, and commits all their changes in one write. Only the names in `_touched` are stepped and saved, so whatever
changes a queue must add its name there.

`GroupCommit` holds each reply back until its state is committed, and `TaskPolls` keeps the open long polls.
"""

import asyncio
import contextvars
import functools
import hashlib
import logging
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.errors import BadRequest, Conflict, Denied, Error, NotFound, NotLeader, Overloaded, Unreachable
from fdn.scopes.background import cancel
from fdn.services.tasks import messages
from fdn.services.tasks.decisions.child_tasks import keep_merged_child, may_be_retried, release_child
from fdn.services.tasks.decisions.merged_ids import merged_key
from fdn.services.tasks.decisions.shared_limits import SharedLimits, take_credits
from fdn.services.tasks.decisions.task_queue import TaskQueue
from fdn.services.tasks.decisions.task_store import SCHEDULE_TIMER
from fdn.services.tasks.decisions.task_views import counts_of, info_of, scan_tasks, schedule_info
from fdn.services.tasks.decisions.write_buffer import PendingRows
from fdn.services.tasks.group_commit import GroupCommit, PendingReply
from fdn.services.tasks.maintenance_pacer import MaintenancePacer
from fdn.services.tasks.messages import PullReply
from fdn.services.tasks.records import HEADER, NEVER, SEPARATOR, UPDATE, prefix_end, record_key
from fdn.services.tasks.requests import ENDED, PAGE_MAX, GroupPage, TaskInfo
from fdn.services.tasks.settings import TaskSettings
from fdn.services.tasks.task_polls import LATER, TaskPolls
from fdn.services.tasks.value_encoding import too_large
from fdn.services.tasks.worker.deadlocks import trace_waits

if TYPE_CHECKING:
    from fdn.services.partitions.tenant import Table
from fdn.values.type_notes import always_note

__all__ = ("TaskLeader",)

_log = logging.getLogger(__name__)
_RECHECK_S: Final = 30.0  # the longest timer, because the wall clock may be set while a timer waits
_FIRST_PULL_S: Final = 2.0  # time within which a node that has started during a failover sends its first pull
# The timers, and the ended tasks of each state, that one `DropQueue` deletes.
_DROP_MAX: Final = 1000
_SCHEDULES_MAX: Final = 50  # in one reply
# The first field of the stored id of each idempotent request. These texts are a stored format.
_REQUEST_ID_PREFIXES: Final[dict[type, str]] = {
    messages.AddTasks: "AddTasks",
    messages.ChangeSchedule: "ChangeSchedule",
    messages.DropQueue: "DropQueue",
    messages.RewindFlow: "RewindFlow",
    messages.SetPause: "SetPause",
    messages.SteerTasks: "SteerTasks",
}
_CHANGES: Final[dict[str, Callable[[TaskQueue, str, float], bool]]] = {
    "cancel": TaskQueue.cancel,
    "cancel_after_run": TaskQueue.cancel_after_run,
    "retry": TaskQueue.retry,
}
_ABOUT_ONE_TASK: Final = messages.AwaitWorkflowReply, messages.DeliverSignal, messages.LoadSteps, messages.RewindFlow
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(messages.ToTaskLeader).decode


class TaskLeader:
    """Handles the requests for the task names of one partition, for the duration of one leadership.

    Args:
        generation_of: Returns the current boot generation of a member, or 0 if that is unknown.
        allows: Returns whether the access rules let a member do an action to a subject. None in a cluster without keys.
        has_stopped: Takes a node id, a generation and a time. Returns whether that process has since stopped on
            purpose, and not crashed.
        node: The id of this node.
        pacer: Paces the maintenance of all leaders on this node.

    Attributes:
        queues: The queue of each task name.
        began_at: The start of this leadership, in seconds since 1970.
    """

    def __init__(
        self,
        table: "Table",
        settings: TaskSettings,
        wall: Callable[[], float],
        generation_of: Callable[[str], int],
        allows: Callable[[str, str, str], bool] | None = None,
        has_stopped: Callable[[str, int, float], bool] = lambda node, generation, since: False,
        node: str = "",
        pacer: MaintenancePacer | None = None,
        may_note: Callable[[], bool] = always_note,
    ) -> None:
        self._node = node
        self._may_note = may_note
        self._pacer = pacer or MaintenancePacer()
        self._has_stopped = has_stopped
        self._table, self._settings, self._wall = table, settings, wall
        self._generation_of, self._allows = generation_of, allows
        # Callbacks run in this empty context, so that they inherit no request's context variables.
        self._loop, self._context = asyncio.get_running_loop(), contextvars.Context()
        self._rows = PendingRows(table)
        self._commits = GroupCommit(table, self._rows, self._save, self._context)
        # Each task name has the row `n/NAME`; `fdn.services.tasks.records` lists all rows. `2**31` means no limit.
        names = [key.removeprefix("n/") for key in self._rows.scan("n/", prefix_end("n/"), 2**31)]
        self.queues = {name: self._open(name) for name in names}
        self._limits = SharedLimits(self._rows, self._may_serve)
        self._alive: frozenset[str] = frozenset()
        self._boots = self._known_boots()
        self._touched = dict.fromkeys(names)  # the names that the next tick steps
        # When each name next has work, by the wall clock.
        self._step_at: dict[str, float] = {}
        # the names whose last step has left maintenance undone; the timer steps one at a time
        self._backlogged: dict[str, None] = {}
        self._polls = TaskPolls(self.queues, self._commits, self._schedule_tick, wall, self._context)
        self._pending_tick: asyncio.Handle | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        self._awaits_members = False  # whether a holder that is declared dead is in its grace period
        self._is_closed = False
        # Only a leader after a failover (`epoch > 1`) must wait to learn the nodes from their pulls.
        self._pulls_known_at = self._loop.time() + _FIRST_PULL_S * (table.epoch > 1)
        self._warned: set[tuple[str, str]] = set()  # a name, and the option that the warning was about
        self.began_at = self._ticked_at = wall()
        self._schedule_tick()  # stored timers and limits may be due

    def handle_request(self, sender: str, request: bytes) -> "asyncio.Future[bytes]":
        """Apply a request at once, and return the future of its reply, which is set after the commit."""
        reply: PendingReply = self._loop.create_future()
        try:
            message = _decode(request)
        except (ValueError, RecursionError) as error:
            hint = "compare the versions of fdn on the nodes"
            reply.set_exception(BadRequest(f"the request for tasks cannot be read: {error}", hint=hint))
            return reply
        if message.name in self.queues:
            self._touched[message.name] = None
        try:
            # Only idempotent requests have the field `order`, their request id.
            if request_id := getattr(message, "order", ""):
                self._commits.replies.append((reply, self._apply_once(sender, message, reply, request_id)))
            elif (value := self._apply(sender, message, reply)) is not LATER:
                self._commits.replies.append((reply, _encode(value)))
        except Error as error:
            if error.facts.get("disk_full"):  # this refusal shows no state, and full disks may commit nothing
                reply.set_exception(error)
            else:
                self._commits.replies.append((reply, error))
        self._commits.checkpoint()
        self._schedule_tick()
        return reply

    def on_members(self, alive: frozenset[str]) -> None:
        """Free the tasks of the members that have died or restarted."""
        self._alive = alive
        if all(self._is_alive(*it) for it in self._boots) and not self._awaits_members:
            return
        for name, queue in self.queues.items():
            self._touched[name] = None
            gone = [it for it in queue.store.held.values() if not self._is_alive(it.holder, it.generation)]
            # For each node that is gone, the task that it was granted last.
            latest = {it.holder: it for it in sorted(gone, key=lambda it: it.started_at)}
            left = {node for node, it in latest.items() if self._has_stopped(node, it.generation, it.started_at)}
            queue.on_members(self._is_alive, left.__contains__, self._wall())
        self._boots = self._known_boots()
        self._awaits_members = not all(self._is_alive(*it) for it in self._boots)
        self._schedule_tick()

    def _known_boots(self) -> set[tuple[str, int]]:
        """Return the id and the generation of each node that pulls or holds tasks of any queue."""
        boots: set[tuple[str, int]] = set()
        for queue in self.queues.values():
            boots.update(queue.store.runners.items(), ((it.holder, it.generation) for it in queue.store.held.values()))
            boots.update((node, it.pull.generation) for node, it in queue.pullers.items() if not it.pull.slots)
        return boots

    def holders(self) -> set[str]:
        """Return the nodes that run tasks."""
        return {node for queue in self.queues.values() for node in queue.store.held_by}

    def on_restarts(self) -> None:
        """Free the tasks of the members that have restarted without being declared dead."""
        if any(node in self._alive and not self._is_alive(node, generation) for node, generation in self._boots):
            self.on_members(self._alive)

    def close(self) -> None:
        """End the leadership. The requesters retry their open requests at the next leader."""
        self._is_closed = True
        cancel(self._pending_tick, self._timer)
        self._polls.close()
        self._commits.close()

    def idle_s(self) -> float:
        """Return the seconds until the next planned step; 0 while a task runs."""
        if self._pending_tick is not None or any(
            queue.store.held or _is_pulling(queue) for queue in self.queues.values()
        ):
            return 0.0
        return self._next_step_at() - self._wall()

    def on_clock(self) -> None:
        """Step the names that are due by the wall clock. Called by the timer, and after a jump of the clock."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_at, now = None, math.inf, self._wall()
        deferred = self._backlogged.keys() - {next(iter(self._backlogged), "")}
        self._touched.update((name, None) for name, at in self._step_at.items() if at <= now and name not in deferred)
        self._schedule_tick()

    # -- requests

    def _apply_once(self, sender: str, message: messages.ToTaskLeader, reply: PendingReply, request_id: str) -> bytes:
        """Apply an idempotent request once, and store its reply with its effects. A duplicate gets the stored reply."""
        request_id = SEPARATOR.join((_REQUEST_ID_PREFIXES[type(message)], message.name, request_id))
        if (first := self._table.reply_cache.find(request_id)) is not None:
            return first
        with self._table.reply_cache.keeping_refusal(request_id, self._put_rows):
            value = self._apply(sender, message, reply)
        encoded = _encode(value)
        # An empty reply of these two is not stored: task ids deduplicate `AddTasks`, and an unfinished `DropQueue` is
        # sent again to continue.
        if value or not isinstance(message, messages.AddTasks | messages.DropQueue):
            self._put_rows(self._table.reply_cache.store(request_id, encoded))
        return encoded

    def _put_rows(self, rows: dict[str, bytes | None]) -> None:
        for key, row in rows.items():
            self._rows.put(key, row)

    def _apply(self, sender: str, message: messages.ToTaskLeader, reply: PendingReply) -> Any:
        """Apply one request, and return the value of its reply, or `LATER` if the reply is queued elsewhere."""
        name, now = message.name, self._wall()
        queue = self.queues.get(name)
        selected = ([queue] if queue else []) if name else list(self.queues.values())
        if queue is not None and isinstance(message, _ABOUT_ONE_TASK):
            message.id = queue.merged_ids.resolve(message.id)
        match message:
            case messages.AddTasks():
                self._authorize(sender, "call", f"fdn.task.{name}")
                if queue is not None and not message.is_promised:
                    queue.admission.refuse_priorities(message.tasks)
                return self._add(message, [message.order], now, keeps_ids=message.is_promised)
            case messages.AddTasksOnce():
                self._authorize(sender, "call", f"fdn.task.{name}")
                key = f"receipt/{name}{SEPARATOR}{message.outbox}"
                id_key = f"receipt/{name}{SEPARATOR}{SEPARATOR}{message.database}"
                stored = self._rows.get(id_key) or self._rows.get(key)
                key = id_key if message.may_use_id or self._rows.get(id_key) else key
                if (receipt := msgspec.msgpack.decode(stored or _encode([]))) != message.expected:
                    return receipt
                # A row's token identifies its submission, in whichever batch a relay sends it.
                self._add(messages.AddTasks(name, message.tasks), message.receipt, now, keeps_ids=True)
                self._rows.put(key, _encode(message.receipt))
                return message.receipt
            case messages.ReportRuns():
                return [it.token for it in message.reports if queue is None or not queue.report(sender, it, now)]
            case messages.PullTasks():
                self._authorize(sender, "serve", f"fdn.task.{name}")
                return self._pull(sender, message, reply, now)
            case messages.CheckOrigin():
                self._authorize(sender, "serve", f"fdn.task.{name}")
                if queue is not None:
                    queue.granter.check_origin(sender, message.name_origin)
            case messages.AwaitEnds():
                return self._polls.await_outcomes(queue, message, reply)
            case messages.StoreTaskChunk():
                self._authorize(sender, "serve" if message.is_result else "call", f"fdn.task.{name}")
                if message.file.size > self._settings.value_bytes_max:
                    raise too_large(name, message.file.size, self._settings.value_bytes_max)
                if not message.is_result and (refusal := self._table.refusal) is not None:
                    raise refusal
                self._queue(name).store.files.put(message.file, message.index, message.data, now)
            case messages.LoadTaskChunk():
                if queue is None:
                    raise NotFound(f"no task is named {name!r}")
                return queue.store.files.read(message.file, message.index)
            case messages.FindTask():
                self._save()  # a scan sees only saved records
                return self._find(name, message.id)
            case messages.ScanTasks():
                return scan_tasks((each.store for each in selected), message.query, now)
            case messages.CountQueues():
                return [counts_of(each, now) for each in selected]
            case messages.SteerTasks():
                self._authorize(sender, "write", f"fdn.task/{name}")
                if queue is None:
                    return []
                ids = [(it, queue.merged_ids.resolve(it)) for it in message.ids]
                is_early = message.action != "retry" and self._loop.time() < self._pulls_known_at
                if is_early and any(queue.lifecycle.may_skip_undos(stored) for _, stored in ids):
                    # The requester retries after `NotLeader`, and by then the nodes may have pulled.
                    raise NotLeader(f"the new leader of {name} does not know yet whether a node runs it")
                if message.action == "retry" and len(ids) > 1:
                    ids = [it for it in ids if queue.lifecycle.retry_refusal(it[1]) is None]
                return [given for given, stored in ids if _CHANGES[message.action](queue, stored, now)]
            case messages.DropQueue():
                self._authorize(sender, "write", f"fdn.task/{name}")
                return queue is None or self._drop(queue)
            case messages.SetPause() | messages.ChangeSchedule() | messages.LoadSchedules() | messages.LoadGroup():
                return self._apply_to_name(sender, queue, message, now)
            case messages.ReportWaits():
                if queue is not None:
                    queue.waits[sender] = message.waits
            case messages.TraceWaits():
                return trace_waits(message, queue, self._limits)
            case messages.RequestCredits():
                self._authorize(sender, "call", f"fdn.task.{message.sharer}")
                self._limits.on_request(message, now)
            case messages.IssueCredits():
                self._authorize(sender, "call", f"fdn.task.{name}")
                if queue is not None:
                    take_credits(queue.store, message)
            case messages.AddChild():
                self._authorize(sender, "call", f"fdn.task.{name}")
                self._queue(name, is_promised=True).lifecycle.add_child(message, now)
            case messages.DeliverSignal() if message.start is not None:
                self._authorize(sender, "call", f"fdn.task.{name}")
                return self._apply_to_workflow(sender, self._queue(name), message, now)
            case messages.AwaitWorkflowReply():
                return self._polls.await_workflow_reply(queue, message, reply)
            case messages.RequestChildRelease():
                self._authorize(sender, "call", f"fdn.task.{name}")
                if queue is None or not may_be_retried(queue.store, message.link):
                    self._commits.post([messages.ReleaseChild(message.child, message.child_id, message.link.sequence)])
            case _ if queue is not None:
                return self._apply_to_workflow(sender, queue, message, now)
            case messages.DeliverSignal() | messages.RewindFlow() | messages.LoadSteps():
                raise NotFound(f"no workflow is named {name!r}")
        return None

    def _add(
        self, message: messages.AddTasks, request_ids: list[str], now: float, *, keeps_ids: bool
    ) -> dict[str, str] | None:
        """Store submissions, and return the merged ones. `request_ids` has one id for all tasks, or one for each."""
        for task in message.tasks if keeps_ids else ():  # their submitters get no reply
            task.keeps_id = True
        digests = (hashlib.blake2b(it.encode(), digest_size=8).digest() if it else b"" for it in request_ids)
        merged = self._queue(message.name, message.is_promised).admission.add(
            message.tasks,
            now,
            self._table.refusal,
            is_promised=message.is_promised,
            may_merge=True,
            is_constrained=message.is_constrained,
            requests=[*digests],
        )
        return merged or None

    def _find(self, name: str, task_id: str) -> list[TaskInfo]:
        """Describe the tasks with an id. Without a name, search up to 8 names."""
        names = [name]
        if not name:
            prefixes = record_key(task_id, ""), merged_key(task_id, "")
            names = [key[len(it) :] for it in prefixes for key in self._rows.scan(it, prefix_end(it), 8)]
        queues = [self.queues[it] for it in dict.fromkeys(names) if it in self.queues]
        found = [(it.store, it.store.get(it.merged_ids.resolve(task_id))) for it in queues]
        return [info_of(store, record, is_full=True) for store, record in found if record is not None]

    def _apply_to_name(self, sender: str, queue: TaskQueue | None, message: messages.ToTaskLeader, now: float) -> Any:
        """Apply a request about a name's pause, stored schedules or groups."""
        name = message.name
        match message:
            case messages.SetPause():
                self._authorize(sender, "write", f"fdn.task/{name}")
                if queue is None and not message.is_declared:
                    raise NotFound(f"no task is named {name!r}", hint="`fdn task stats` lists the names")
                return self._queue(name).pause(message.is_paused, now)
            case messages.ChangeSchedule() if message.schedule is not None:
                self._authorize(sender, "call", f"fdn.task.{name}")
                if (refusal := self._table.refusal) is not None:
                    raise refusal
                queue = self._queue(name)
                queue.admission.name_arguments([message.schedule])
                former = queue.scheduler.get(message.schedule.id)
                queue.scheduler.put(message.schedule, now)
                queue.replace_outdated_run(message.schedule.id, now)
                queue.scheduler.warn_of_waiting_run(former)
            case messages.ChangeSchedule():
                self._authorize(sender, "write", f"fdn.task/{name}")
                return queue is not None and queue.scheduler.remove(message.id)
            case messages.LoadSchedules():
                if queue is None:
                    return []
                return [schedule_info(queue.store, it) for it in queue.scheduler.page(message.after, _SCHEDULES_MAX)]
            case messages.LoadGroup():
                return GroupPage() if queue is None else self._group(queue, message)
        return None

    def _group(self, queue: TaskQueue, message: messages.LoadGroup) -> GroupPage:
        ids, following = message.ids, ""
        if message.group:
            self._save()
            prefix = f"r/{message.group}/"
            keys = self._rows.scan(prefix + message.after + "\0", prefix_end(prefix), PAGE_MAX)
            numbers = (key[len(prefix) :].partition(SEPARATOR)[0] for key in keys)
            ids = [f"{message.group}/{it}" for it in numbers if it.isdecimal()]
            following = keys[-1][len(prefix) :] if len(keys) == PAGE_MAX else ""
        records = {key: it for key in ids if (it := queue.store.get(queue.merged_ids.resolve(key))) is not None}
        size = max((it.group_size for it in records.values()), default=0)
        merges = {key: it.merges for key, it in records.items() if it.merges}
        return GroupPage({key: it.state for key, it in records.items()}, following, size, merges)

    def _apply_to_workflow(self, sender: str, queue: TaskQueue, message: messages.ToTaskLeader, now: float) -> Any:
        """Apply a request about one workflow, or about one of its children."""
        name, workflows = message.name, queue.store.workflows
        match message:
            case messages.LoadSteps():
                if (record := queue.store.get(message.id)) is None:
                    raise NotFound(f"no task {name} has the id {message.id!r}", unknown_id=True)
                page = workflows.page(message.id, message.after)
                page.head.submitted_at = record.submitted_at
                page.head.has_bare_keys = record.has_bare_keys
                page.head.is_constrained = record.is_constrained
                page.now = now
                if message.has_arguments:
                    page.packed, page.file = record.packed, record.file
                    page.parameters = record.parameters
                return page
            case messages.ReportWorkflowNote():
                self._authorize(sender, "serve", f"fdn.task.{name}")
                queue.lifecycle.store_workflow_note(message)
            case messages.RecordRuns():
                return [self._apply_to_workflow(sender, queue, it, now) for it in message.records]
            case messages.RecordSteps():
                record = queue.store.held.get(message.token)
                if record is None or record.holder != sender:
                    return None
                if record.state != "running":
                    # A step with an undo has succeeded after the cancellation, so the workflow runs again to undo it.
                    if workflows.record_late(record.id, message, now) and record.state == "cancelled":
                        queue.retry(record.id, now, messages.RewindFlow(name, record.id, "", False, undo=True))
                    return None
                # the workflow has begun to have effects, so it must not expire if its run is interrupted
                if record.expires_at:
                    record.expires_at = 0.0
                    queue.store.touch(record)
                for step in message.steps:
                    if step.kind == "child":
                        self._authorize(sender, "call", f"fdn.task.{step.name}")
                rows = workflows.record(record.id, message, now, record.is_constrained)
                return [msgspec.structs.replace(it, is_last_run=True) for it in rows] if record.is_last_run else rows
            case messages.DeliverSignal():
                self._authorize(sender, "call", f"fdn.task.{name}")
                if (refusal := self._table.refusal) is not None:
                    raise refusal
                if workflows.inbox.is_id_reused(message):
                    kind = "update" if message.signal.startswith(UPDATE) else "signal"
                    text = f"the {kind} id {message.signal_id.removeprefix(UPDATE)!r}, with another name or value"
                    raise Conflict(f"workflow {name} {message.id} has had {text}", hint=f"give each {kind} its own id=")
                if message.start is not None:
                    message.start.id = message.id
                queue.lifecycle.signal(message, now)
            case messages.RewindFlow():
                self._authorize(sender, "write", f"fdn.task/{name}")
                return queue.retry(message.id, now, message)
            case messages.CancelChild():
                self._authorize(sender, "call", f"fdn.task.{name}")
                link = workflows.head(message.id).parent
                if (
                    link is not None
                    and link.sequence == message.sequence
                    and not keep_merged_child(queue.store, message.id, link)
                ):
                    queue.cancel(message.id, now, may_skip=False)
            case messages.ReleaseChild():
                self._authorize(sender, "call", f"fdn.task.{name}")
                release_child(queue.store, message)
            case messages.EndChild():
                self._authorize(sender, "call", f"fdn.task.{name}")
                queue.lifecycle.end_child(message, now)
        return None

    def _authorize(self, sender: str, act: str, subject: str) -> None:
        if self._allows is not None and not self._allows(sender, act, subject):
            raise Denied(f"node {sender} may not {act} {subject}", hint="`fdn acl ls` shows the rules")

    def _may_serve(self, peer: str, name: str) -> bool:
        return self._allows is None or self._allows(peer, "serve", f"fdn.task.{name}")

    def _queue(self, name: str, is_promised: bool = False) -> TaskQueue:
        if name not in self.queues:
            if len(self.queues) >= self._settings.names_max and not is_promised:
                raise Overloaded(
                    f"the partition of task {name} has tasks.names_max={self._settings.names_max} names",
                    hint="put ids into id= instead of the name, and remove old names with tasks.forget",
                )
            self.queues[name] = self._open(name)
            self.queues[name].store.is_changed, self._touched[name] = True, None
        return self.queues[name]

    def _open(self, name: str) -> TaskQueue:
        may_serve = None if self._allows is None else functools.partial(self._may_serve, name=name)
        return TaskQueue(
            name, self._rows, self._settings, self._commits.checkpoint, self._node, may_serve, self._may_note
        )

    def _is_alive(self, node: str, generation: int) -> bool:
        """Return whether a node is alive, and has not restarted since its boot `generation`."""
        return node in self._alive and generation >= self._generation_of(node)

    def _pull(self, node: str, pull: messages.PullTasks, reply: PendingReply, now: float) -> Any:
        """Open the pull of a living node, unless a newer pull has overtaken it."""
        queue = self._queue(pull.name)
        if not self._is_alive(node, pull.generation):
            # these tasks were taken back from the node
            if gone := [token for token in pull.running if token not in queue.store.held]:
                return PullReply(revoked=gone)
            raise Unreachable(f"the leader of task {pull.name} takes node {node} for dead")
        # A node that runs the name has passed this check.
        if pull.slots and pull.name_origin and queue.store.runners.get(node) != pull.generation:
            queue.granter.check_origin(node, pull.name_origin)
        if not queue.pull(node, pull, now):
            return PullReply()
        self._boots.add((node, pull.generation))
        self._polls.open_pull(node, pull, reply)
        return LATER

    def _drop(self, queue: TaskQueue) -> bool:
        """Delete a batch of a name's ended tasks, and the name itself with the last batch.

        Return whether it is gone.
        """
        store = queue.store
        # A node's id is its name, a hyphen and a suffix.
        if nodes := sorted(node.rpartition("-")[0] for node in store.runners):
            raise Conflict(f"node {nodes[0]} runs task {store.name}", hint="remove the task from its app first")
        queue.cancel_scheduled_runs(self._wall())
        self._complete_waits(store.name, queue)
        if queue.unfinished or store.held:
            raise Conflict(f"task {store.name} has unfinished tasks", hint="cancel them first")
        for state in ENDED:
            for record in store.oldest(state, _DROP_MAX):
                store.delete(record)
        # A subject's first letter is the timer's kind. Without unfinished tasks, only schedules and cooldowns have
        # timers.
        for _, subject in (timers := store.timers.first(_DROP_MAX)):
            (queue.scheduler.remove if subject[0] == SCHEDULE_TIMER else queue.granter.keys.end_cooldown)(subject[1:])
        if timers or any(store.count(state) for state in ENDED) or queue.merged_ids.review(NEVER, _DROP_MAX):
            return False
        store.files.sweep(math.inf)
        store.forget_ties(NEVER, 2**31)
        receipts = f"receipt/{store.name}{SEPARATOR}"
        for key in (f"n/{store.name}", *self._rows.scan(receipts, prefix_end(receipts), 2**31)):
            self._rows.put(key, None)
        for by_name in (self.queues, self._touched, self._step_at, self._backlogged):
            by_name.pop(store.name, None)
        return True

    # -- ticks

    def _schedule_tick(self) -> None:
        if self._pending_tick is None and not self._is_closed:
            self._pending_tick = self._loop.call_soon(self._tick, context=self._context)

    def _tick(self) -> None:
        """Step each affected queue, complete its long polls, commit, and set the timer for the next due work."""
        now = self._wall()
        if now < self._ticked_at - 1:  # the clock was set back
            self._touched.update(dict.fromkeys(self.queues))
            self._limits.on_clock_set_back()
            self.began_at = min(self.began_at, now)
        self._ticked_at = now
        # A tick that completes no pull is only maintenance, so `_pacer` may delay the next one.
        began, is_maintenance = self._loop.time(), True
        names_due = sum(self._step_at.get(name, now) <= now for name in self._touched)
        try:
            for name in list(self._touched):
                queue = self.queues[name]
                queue.step(now, max(1, names_due))
                has_replies = bool(queue.granter.reply_ready)
                is_maintenance &= not has_replies
                self._complete_waits(name, queue)
                self._warn_of_headers(name, queue)
                while queue.store.log_lines:
                    is_warning, text = queue.store.log_lines.pop(0)
                    level = logging.WARNING if is_warning else logging.INFO
                    _log.log(level, "task %s %s", name, text, extra={"task": name})
                self._step_at[name] = queue.next_step_at()
                self._backlogged.pop(name, None)
                if self._step_at[name] <= now and not has_replies:
                    self._backlogged[name] = None
                self._commits.checkpoint()
            if self._limits.step_at <= now:
                self._limits.step(now)
            self._commits.commit()
        finally:
            self._pending_tick = None
        self._touched.clear()
        if (at := self._next_step_at()) < self._timer_at and not self._is_closed:
            if self._timer is not None:
                self._timer.cancel()
            if at > now:
                delay_s = min(at - now + 1e-5, _RECHECK_S)
            else:
                delay_s = self._pacer.next_delay_s(began, self._loop.time()) if is_maintenance else 0.0
            self._timer, self._timer_at = self._loop.call_later(delay_s, self.on_clock, context=self._context), at

    def _warn_of_headers(self, name: str, queue: TaskQueue) -> None:
        if (header := queue.granter.keys.missing_header) and (name, "per") not in self._warned:
            self._warned.add((name, "per"))
            text = 'task %s has per="%s", but a submission lacks that header; all such submissions share one key'
            _log.warning(text, name, HEADER + header, extra={"task": name})

    def _next_step_at(self) -> float:
        return min(min(self._step_at.values(), default=math.inf), self._limits.step_at)

    def _complete_waits(self, name: str, queue: TaskQueue) -> None:
        """Reply to the pulls and long polls that a queue's step has completed, and log the unread signals."""
        self._polls.complete(name, queue)
        while queue.store.workflows.ended_with_unread:
            task_id, unread = queue.store.workflows.ended_with_unread.pop(0)
            words = ", ".join(f"{it} ({count:,})" for it, count in unread.items())
            _log.warning("workflow %s %s has ended without reading: %s", name, task_id, words, extra={"task": name})

    def _save(self) -> None:
        """Write the changes of the touched queues into the write buffer, and collect their outgoing messages."""
        for name in self._touched:
            (store := self.queues[name].store).save()
            if store.workflows.outbox:
                self._commits.post(store.workflows.outbox)
        if self._limits.outbox:
            self._commits.post(self._limits.outbox)


def _is_pulling(queue: TaskQueue) -> bool:
    """Return whether tasks wait while a node is between two pulls, so that a grant is imminent."""
    return bool(queue.store.count("waiting")) and any(
        puller.reply is None and puller.pull.slots for puller in queue.pullers.values()
    )
