"""`TaskRunner`: it pulls the tasks of one name to this node, runs them, and reports their outcomes to the leader.

The runner keeps one *pull* open at the leader of the name's partition: a long poll that states its slots and lists its
runs. The reply carries *grants*, each a task with a fencing token, and the tokens of runs that must stop.

Invariant: a run stays in `_held`, and so in every pull, until the leader has acknowledged its last report. The leader
takes back each grant that a pull does not list, and would run that task again.

A run needs a slot of its name. Under `tasks.concurrency` it also needs a slot of the node, which all names share. A run
that waits for another task may *lend* its slot, so that further tasks can start.

A grant never waits for a slot here: without one, it goes back to the leader. For the node's slots, the runner has three
states:

- Without `_slot_waiter`, it requests at least one task. A grant that finds the node full starts the waiter.
- While the waiter queues with the other names, the runner requests no task.
- With `_is_reserved`, the waiter holds a slot. The next grant takes it over, or it is freed after `_RESERVED_S`.

A thread may outlive its run, as after a timeout. It then still occupies its slot. Under `concurrency=`, a unique key
or a schedule, the grant also stays until the thread ends. A success or a final failure is still reported at once, and
any other outcome only then.

Workflows and client workers subclass the runner.
"""

import asyncio
import collections
import contextlib
import functools
import itertools
import logging
import math
from collections.abc import Awaitable, Callable, Coroutine
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec

from fdn.errors import (
    TRACEBACK_BYTES_MAX,
    BadRequest,
    ConfigError,
    Corrupt,
    Denied,
    Error,
    NotFound,
    WorkerDied,
    to_wire,
)
from fdn.messages import observers
from fdn.messages.interceptors import FunctionRun, RunKind
from fdn.runner.function_executor import FunctionExecutor
from fdn.runner.slot_lending import holding_var
from fdn.runner.slots import HeldSlots, Slots
from fdn.scopes.background import TaskSet, cancel, done_within
from fdn.scopes.context import Context, Scope, new_span, new_trace, scope_var
from fdn.scopes.process_exits import ends_task
from fdn.services.tasks import messages
from fdn.services.tasks.context import RetryAfter, TaskContext
from fdn.services.tasks.face.definition import TaskDefinition
from fdn.services.tasks.face.retries import next_arguments
from fdn.services.tasks.messages import ISOLATED_FROM_CRASHES, PULL_WAIT_S, PullReply, RunReport, TaskGrant
from fdn.services.tasks.requests import STEP_BYTES_MAX, StoredFile, TaskProgress
from fdn.services.tasks.submitting_run import running_task_var
from fdn.services.tasks.value_encoding import chunks_of, file_of, is_inline, join_file_chunks, outline_of, too_large
from fdn.services.tasks.worker.context_registry import register_context
from fdn.services.tasks.worker.deadlocks import DeadlockDetector
from fdn.services.tasks.worker.execution import function_of, limits_of, reporter, slots_of
from fdn.services.tasks.worker.former_workflows import check_history
from fdn.services.tasks.worker.joined_pulls import join_pulls
from fdn.services.tasks.worker.run_state import HeldRun, RunInterrupted, RunnerHost
from fdn.system_requests.retry import with_retries
from fdn.transports.offload import offload
from fdn.values.backoff import Backoff
from fdn.values.exception_reports import drop_own_frames, log_failure, release_frames, traceback_text
from fdn.values.request_ids import first_sequence_number

if TYPE_CHECKING:
    from fdn.workers.pool import WorkerPool

__all__ = ("HeldRun", "RunInterrupted", "RunnerHost", "TaskRunner")

_log = logging.getLogger("fdn.services.tasks.runner")
_REQUEST_TIMEOUT_S: Final = 10.0
_BACKOFF: Final = Backoff(0.05, 0.5)
# consecutive failed requests that are tolerated before the next one is reported as a problem
_QUIET_FAILURES: Final = 4
_REFUSAL_BACKOFF_S: Final = 5.0
# The shortest time between two progress reports of a run.
_PROGRESS_S: Final = 0.25
_RESERVED_S: Final = 0.25  # time for which a slot of the node stays reserved for this name's next grant
# The largest fraction that is randomly added to a retry's backoff.
_JITTER: Final = 0.1
_STALE_S: Final = 1.0  # the age from which a grant is confirmed before its run begins; no node is declared dead sooner
_AWAITED_MAX: Final = 16  # awaited tasks of one run that deadlock detection follows
_REPORT_BYTES_MAX: Final = 512 * 1024
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode
_decode_pull = msgspec.msgpack.Decoder(PullReply).decode


class TaskRunner:
    """The runs of one task name on this node.

    Attributes:
        outcomes: The number of runs by outcome.
        run_s: The seconds that the runs have taken.
        refusal: The leader's reason for refusing this node's pulls, or None.
        name_origin: The value for the pulls; see `fdn.runner.origins`.
        deadlocks: Finds deadlocks among the runs that wait for tasks.

    Raises:
        ConfigError: The definition cannot run.
    """

    def __init__(self, definition: TaskDefinition, host: RunnerHost) -> None:
        self._definition, self._host, self._name = definition, host, definition.name
        self._policy, self._signature = definition.policy(), definition.signature
        self._kind: RunKind = "workflow" if definition.is_workflow else "task"
        pool = definition.pool._asdict() | {"is_stateless": True} if definition.pool.processes else None
        self._function = function_of(definition)
        # The executor of the function: the event loop, threads, or a `pool` of worker processes.
        self._place = FunctionExecutor(host.runner, self._name, pool=pool, function=self._function)
        # Tasks that wait for starting processes would begin together, so a task with a rate waits at the leader.
        self._needs_ready_worker = self._place.pool is not None and bool(
            self._policy.rate or self._policy.key_gap_s or self._policy.shared
        )
        if self._signature.takes_flow and not definition.is_workflow:
            raise ConfigError(f"task {self._name} takes fdn.Flow", hint="declare it with @app.workflow")
        self._loop = asyncio.get_running_loop()
        # `_setting` names the setting that gives the size. It is empty if the task declares its own.
        size, self._setting = slots_of(definition, host.settings)
        self._slots = Slots(size, lent_max=host.settings.lent_max if self._setting else 0, on_lend=self._offer_more)
        self._node_slots = None if definition.is_workflow else host.slots  # a workflow takes none; its steps do
        self._takes_more = True
        # It begins above the numbers of this node's earlier processes, because the leader ignores a pull with a lower
        # number.
        self._pull_number = first_sequence_number(host.started_at)
        self._offered = 0  # the slots that the open pull has offered
        self._is_idle_pull = False  # whether the open pull is an idle long poll, which has no regular timeout
        self._blocked: set[int] = set()  # the tokens of the ended runs whose threads are still running
        self._slot_waiter: asyncio.Task[None] | None = None  # waits for a slot of the node
        self._recovering: asyncio.Task[None] | None = None  # waits until worker processes start again
        self._is_reserved = False  # whether `_slot_waiter` has reserved that slot
        # The runs, by fencing token.
        self._held: dict[int, HeldRun] = {}
        self._is_empty = asyncio.Event()
        self._is_empty.set()
        self._reports: list[RunReport] = []
        self._reporting: asyncio.Task[None] | None = None
        self._pulling: asyncio.Task[None] | None = None
        self._background = TaskSet(f"fdn-task-{self._name}")
        self._is_closed = False
        self._is_leaving = False
        # Identifies this node's code, so that the leader can offer a task that does not fit it to other builds.
        self._build = self._signature.digest()
        self.name_origin = ""
        # Runs `deadlocks.watch` while some run waits for a task.
        self._watching: asyncio.Task[None] | None = None
        self.deadlocks = DeadlockDetector(self._name, host.send_request, self._awaited)
        self.outcomes: collections.Counter[str] = collections.Counter()
        self._meter = host.meters.get("task.in", self._name, self._loop.time)
        self.run_s = 0.0
        self.refusal: Error | None = None
        # A leader knows one pull for each node and name. `_puller` makes it, for all of its `_runners`.
        self._puller = self
        self._runners = [self]

    @property
    def held(self) -> int:
        """The number of runs that are in progress, or whose report is not yet acknowledged."""
        return len(self._held)

    @property
    def saturated_setting(self) -> str:
        """The name of the setting that gives this runner's slots, while most of them are taken; otherwise empty."""
        return self._setting if self._takes_more and self.held >= 0.75 * (self._slots.size + self._slots.lent) else ""

    def set_default_slots(self, slots: int, threads: int) -> None:
        """Follow new values of `tasks.slots` and `tasks.threads`."""
        size = slots if self._setting == "tasks.slots" else threads
        if self._setting and size != self._slots.size:
            self._slots.size = size
            if self._is_idle_pull:
                self._renew_pull()

    def pull_for(self, other: "TaskRunner") -> None:
        """Also pull the tasks of another runner of this name, in place of any earlier one."""
        cancel(other._pulling)
        other._puller, other._pulling = self, None
        self._runners = [self, other]
        self._pull_number = max(self._pull_number, other._pull_number)

    def start(self) -> None:
        """Start pulling tasks. If a pull is open, replace it, so that the leader learns the current slots."""
        puller = self._puller
        cancel(puller._pulling)
        puller._pulling = puller._background.spawn(puller._pull_all())

    def stop_pulling(self) -> None:
        """Take no further task."""
        took_more, self._takes_more = self._takes_more, False
        if took_more and self._puller._pulling is not None:
            self.start()

    async def drain(self) -> None:
        """Take no further task, and return when the runs have ended and are reported."""
        self.stop_pulling()
        await self._is_empty.wait()

    async def interrupt(self, timeout_s: float) -> None:
        """Take no further task, stop the runs, and wait until they have ended and are reported."""
        self._is_leaving = True
        self.stop_pulling()
        for run in self._held.values():
            if not run.is_ending:
                run.stop()
        await done_within(timeout_s, self._is_empty.wait())

    async def leave(self, timeout_s: float) -> None:
        """Stop the runs, and return their tasks to the leader, which counts no crash for them."""
        if self._puller._pulling is None:
            return
        self._takes_more = False
        cancel(self._pulling)
        await self.interrupt(timeout_s / 2)
        self._held.clear()  # a blocked thread ends with the process
        with contextlib.suppress(Error, TimeoutError):
            async with asyncio.timeout(timeout_s / 2):
                # first, because the pull below would requeue each task whose result has not arrived
                await self._flush_reports()
                if self._puller is self:
                    await self._host.send_request(self._next_pull(), timeout_s / 2)

    async def close(self) -> None:
        """Stop everything without a report."""
        self._is_closed = True
        for run in self._held.values():
            run.flag_cancelled()
        tasks: list[asyncio.Task[Any]] = [*self._background]
        for _ in range(2):  # the second cancellation ends the wait for a blocked thread
            cancel(*tasks)
            if tasks:
                await asyncio.wait(tasks, timeout=0.5)
        await self._place.close()

    # -- requests to the leader

    def _next_pull(self) -> messages.PullTasks:
        return join_pulls([it._own_pull() for it in self._runners])

    def _own_pull(self) -> messages.PullTasks:
        self._pull_number += 1
        host, held = self._host, self._held.items()
        running = [token for token, run in held if not run.is_ending]
        ending = [token for token, run in held if run.is_ending]
        identity = host.node_name, host.generation(), host.started_at
        self._offered = self._capacity()
        # 0 slots would signal to the leader that this node drains
        slots = max(1, self._offered) if self._takes_more else 0
        free = self._free_capacity()
        is_idle = not self._held and not self._blocked and self.refusal is None
        # The capacity of worker processes changes without notice, so their pulls must time out regularly.
        self._is_idle_pull = is_idle and bool(slots) and free != 0 and self._place.pool is None
        # The arguments follow the order of the fields. `free` is the field `room`, and `_is_idle_pull` is `stands`.
        return messages.PullTasks(
            self._name,
            *identity,
            self._policy,
            self._pull_number,
            slots,
            running,
            ending,
            free,
            self._build,
            "",
            self._is_idle_pull,
            host.worker,
            self.name_origin,
        )

    def _capacity(self) -> int:
        """Return the number of tasks that this node can hold.

        A blocked thread without a grant still occupies a slot.
        """
        size = self._slots.size if self._place.pool is None else self._workers(self._place.pool)
        return size + self._slots.lent - sum(it not in self._held for it in self._blocked)

    def _workers(self, pool: "WorkerPool") -> int:
        return pool.ready if self._needs_ready_worker else pool.capacity

    def _start_workers(self) -> None:
        """Start the processes of a task with a rate, ahead of the grants."""
        if self._needs_ready_worker and self._takes_more and (pool := self._place.pool) is not None:
            try:
                pool.start_ahead(self._offer_more, is_busy=0 < pool.ready <= self._slots.taken)
            except ConfigError:  # the function cannot be sent to a process; each run reports that
                self._needs_ready_worker = False

    def _free_capacity(self) -> int | None:
        """Return the number of further tasks that can begin now, or None if only the name's slots limit them."""
        if self._offered <= 0 or (self._slot_waiter is not None and not self._is_reserved):
            return 0
        # A full node still requests one task: only a grant shows that this name must queue for a slot of the node.
        return None if self._node_slots is None else max(1, self._node_slots.free + self._is_reserved)

    def _offer_more(self) -> None:
        """Renew a pull whose offered slots are all taken, if this node has more slots now."""
        # All offered slots are taken, and the capacity has grown beyond them.
        if self.held >= self._offered < self._capacity():
            self._renew_pull()

    async def _await_workers(self, pool: "WorkerPool") -> None:
        await pool.wait_startable()
        self._recovering = None
        self._offer_more()

    def _renew_pull(self) -> None:
        if self._takes_more and not self._is_closed:
            self._offered = self._capacity()
            self.start()

    async def _pull_all(self) -> None:
        failures = 0
        # A draining runner keeps pulling while runs are in progress, because replies also carry revocations.
        while any(it._takes_more or not all(run.is_ending for run in it._held.values()) for it in self._runners):
            if (pool := self._place.pool) is not None and pool.start_failure:
                self._recovering = self._recovering or self._background.spawn(self._await_workers(pool))
            self._start_workers()
            pull, sent_at = self._next_pull(), self._host.clock()
            try:
                reply = _decode_pull(await self._host.send_request(pull, PULL_WAIT_S + _REQUEST_TIMEOUT_S))
            except Error as error:
                await asyncio.sleep(self._backoff_after(error, failures))
                failures += 1
                continue
            failures, self.refusal = 0, None
            for token, runner in itertools.product(reply.revoked, self._runners):
                runner._revoke(token)
            for grant in reply.grants:
                if grant.token not in reply.revoked and all(grant.token not in it._held for it in self._runners):
                    # The leader held the pull for `waited_s`, so the grant was still valid at this time on the local
                    # clock.
                    self._next_runner()._begin(grant, min(sent_at + reply.waited_s, self._host.clock()))
        with contextlib.suppress(Error):  # notify the leader that this node takes no more tasks
            await self._host.send_request(self._next_pull(), _REQUEST_TIMEOUT_S)

    def _next_runner(self) -> "TaskRunner":
        """Return the runner with the lowest share of its slots in use. Equal ones take turns."""
        free = [it for it in self._runners if it._takes_more and it._free_capacity() != 0] or [self]
        return min(free, key=lambda it: (it.held / max(1, it._offered), it.outcomes.total()))

    def _backoff_after(self, error: Error, failures: int) -> float:
        """Record a failed request, and return the backoff after it. `failures` counts the earlier failures."""
        is_refusal = isinstance(error, Denied | BadRequest | ConfigError)
        if is_refusal and self.refusal is None:
            _log.warning("this node cannot run task %s: %s", self._name, error, extra={"task": self._name})
        self.refusal = error if is_refusal or failures >= _QUIET_FAILURES else self.refusal
        return _REFUSAL_BACKOFF_S if is_refusal else _BACKOFF.delay_s(failures + 1)

    async def _request_with_retry(self, message: messages.ToTaskLeader, *final: type[Error]) -> Any:
        """Retry a message until the leader replies, or raises one of the `final` errors."""
        failures = itertools.count()
        send = functools.partial(self._host.send_request, message, _REQUEST_TIMEOUT_S)
        reply = await with_retries(
            send, lambda it: self._backoff_after(it, next(failures)), when=lambda it: not isinstance(it, final)
        )
        return _decode(reply)

    def _report(self, report: RunReport) -> None:
        # `_send_reports` runs until the list is empty, so only the first report starts it.
        if not self._reports:
            self._reporting = self._background.spawn(self._send_reports())
        self._reports.append(report)

    async def _flush_reports(self) -> None:
        """Send the queued reports at once. After an outage, their request may be in a long backoff."""
        if self._reporting is not None and self._reporting.cancel():
            self._reporting = self._background.spawn(self._send_reports())
            await asyncio.wait([self._reporting])

    async def _send_reports(self) -> None:
        """Send the queued reports, one request at a time. Those that arrive meanwhile form the next batch."""
        while self._reports:
            size = count = 0
            while count < len(self._reports) and size < _REPORT_BYTES_MAX:
                size, count = size + len(self._reports[count].packed), count + 1
            reports = self._reports[:count]
            for token in await self._request_with_retry(messages.ReportRuns(self._name, reports)):
                self._revoke(token)
            del self._reports[:count]
            for report in reports:
                if report.outcome != "progress" and not report.is_blocked:
                    self._held.pop(report.token, None)
            if not self._held:
                self._is_empty.set()

    def _revoke(self, token: int) -> None:
        if (run := self._held.get(token)) is not None and not run.is_ending:
            run.stop()

    # -- one run

    def _begin(self, grant: TaskGrant, valid_at: float) -> None:
        """Start the run of a grant, or give the task back if no slot is free."""
        run = self._held[grant.token] = HeldRun(grant, HeldSlots(self._loop, self._watch_waits), valid_at)
        self._is_empty.clear()
        if not self._take_slots(run.holding):
            run.is_ending = True
            self._report(RunReport(grant.token, "stopped"))  # the task keeps its place in the queue, for any node
            return
        run.task = self._background.spawn(
            self._run_in_quarantine(run) if grant.crashes >= ISOLATED_FROM_CRASHES else self._run(run)
        )
        run.task.add_done_callback(functools.partial(self._on_ended, run))

    def _take_slots(self, holding: HeldSlots) -> bool:
        """Take a slot of the name and one of the node, and return whether both were free."""
        pool = self._place.pool
        if not self._slots.free or (pool is not None and self._slots.taken >= self._workers(pool)):
            return False
        if (shared := self._node_slots) is not None:
            if self._is_reserved and self._slot_waiter is not None:
                self._slot_waiter.cancel()
                self._slot_waiter, self._is_reserved = None, False
                shared.taken -= 1  # the slot passes straight to the run, not to another waiting name
            elif not shared.free:
                self._slot_waiter = self._slot_waiter or self._background.spawn(self._await_node_slot(shared))
                return False
            holding.take_now(shared)
        holding.take_now(self._slots)
        return True

    async def _await_node_slot(self, shared: Slots) -> None:
        """Queue with the other names for a slot of the node, and reserve it briefly for the next grant."""
        await shared.take()
        self._is_reserved = True
        self._renew_pull()
        await asyncio.sleep(_RESERVED_S if self._takes_more else 0)
        self._slot_waiter, self._is_reserved = None, False  # no grant has come, so another node has taken the task
        shared.give_back()

    def _on_ended(self, run: HeldRun, task: "asyncio.Task[RunReport]") -> None:
        run.is_ending, run.task = True, None
        if run.progress_timer is not None:
            run.progress_timer.cancel()
        if run.probation is not None:
            run.probation.cancel()
            run.holding.give_back(self._host.quarantine)
        run.holding.release()
        if self._is_closed:
            return
        if self._needs_ready_worker and self._capacity() < self._offered:  # the run's process has ended
            self._renew_pull()
        report = RunReport(run.grant.token, "stopped") if task.cancelled() else task.result()
        report.progress = run.progress
        if self._host.clock() - run.valid_at > _STALE_S:
            # This node may have been declared dead meanwhile. With the id, the leader finds the task without a valid
            # token.
            report.id = run.grant.id
        self.outcomes["misfit" if report.is_misfit else report.outcome] += 1
        if (thread := run.holding.blocked) is None or thread.done():
            self._report(report)
        else:
            self._report_blocked(run.grant, report, thread)

    def _report_blocked(self, grant: TaskGrant, report: RunReport, thread: "asyncio.Future[Any]") -> None:
        """Report a run whose thread is still running. If it excludes others, keep the grant until the thread ends."""
        last: RunReport | None = None
        if not (grant.is_exclusive or self._policy.concurrency or self._policy.has_schedule):
            self._report(report)
        elif report.outcome in ("succeeded", "failed"):
            self._report(msgspec.structs.replace(report, is_blocked=True))
            last = RunReport(report.token, "stopped")
        else:
            last = report

        def on_thread_ended(_: object) -> None:
            self._blocked.discard(report.token)
            if last is not None and not self._is_closed:
                self._report(last)
            self._offer_more()

        self._blocked.add(report.token)
        thread.add_done_callback(on_thread_ended)

    def _on_progress(self, run: HeldRun, done: float, total: float | None, message: str) -> None:
        run.progress = TaskProgress(done, total, message)
        if run.progress_timer is None:
            self._send_progress(run, None)

    def _send_progress(self, run: HeldRun, sent: TaskProgress | None) -> None:
        run.progress_timer = None
        if run.progress is not sent and not run.is_ending and not self._is_closed:
            if len(self._reports) < 2 * len(self._held):  # progress does not pile up during an outage
                self._report(RunReport(run.grant.token, "progress", progress=run.progress))
                sent = run.progress
            run.progress_timer = self._loop.call_later(_PROGRESS_S, self._send_progress, run, sent)

    def _watch_waits(self) -> None:
        if (self._watching is None or self._watching.done()) and not self._is_closed:
            self._watching = self._background.spawn(self.deadlocks.watch())

    def _awaited(self) -> dict[int, tuple[str, list[tuple[str, str]]]]:
        waiting = ((run.grant, [*run.holding.awaited.values()]) for run in self._held.values() if not run.is_ending)
        return {grant.token: (grant.id, awaited[:_AWAITED_MAX]) for grant, awaited in waiting if awaited}

    async def _is_revoked(self, report: RunReport) -> bool:
        """Send one report outside the batches, and return whether the leader has revoked the run's grant."""
        return bool(await self._request_with_retry(messages.ReportRuns(self._name, [report])))

    async def _run_in_quarantine(self, run: HeldRun) -> RunReport:
        """Run a task that is suspected of crashing nodes, in quarantine.

        No other suspect begins on this node during the run's *probation*, unless the run waits for a task. The
        probation is the first period of a run after a crash, in which the node's death counts against the task.
        """
        self._on_progress(run, 0, None, "waits for its turn, because its nodes have died")
        async with run.holding.lend():
            # another task of the same pull may be the one that kills the node
            await asyncio.sleep(self._host.settings.probation_s)
            await run.holding.take(self._host.quarantine)
        run.progress = None
        if await self._is_revoked(RunReport(run.grant.token, "begun")):
            return RunReport(run.grant.token, "stopped")
        report = await self._run(run)
        if run.holding.blocked is None:  # report now, before the next suspect can crash the node
            await self._is_revoked(report)
        return report

    async def _end_probation(self, run: HeldRun) -> None:
        """Wait for the end of a run's probation, report that the run has survived it, and free the quarantine."""
        await asyncio.sleep(run.grant.probation_s or self._host.settings.probation_s)
        await self._is_revoked(RunReport(run.grant.token, "progress", is_settled=True))
        run.holding.give_back(self._host.quarantine)

    async def _confirm_grant(self, run: HeldRun) -> None:
        """Confirm with the leader that an old grant is still valid.

        This node may have been frozen and declared dead.
        """
        limit_s = _STALE_S
        while (now := self._host.clock()) - run.valid_at > limit_s:
            if await self._is_revoked(RunReport(run.grant.token, "progress")):
                raise RunInterrupted(RunReport(run.grant.token, "stopped"))
            run.valid_at = now
            limit_s *= 2  # so that a slow cluster still begins its tasks

    async def _run(self, run: HeldRun) -> RunReport:
        """Decode a task's arguments, call its function, and return the report of the outcome."""
        grant, began = run.grant, self._loop.time()
        # These flags tell the error handler what has failed: the function, the decoding, or the storing of the result.
        is_called = is_decoding = has_returned = False
        scope = Scope(grant.trace[:16] or new_trace(), new_span(), headers=grant.headers, parent_id=grant.trace[16:])
        self._meter.running[id(scope)] = began
        try:
            if grant.has_history and not self._definition.is_workflow:
                await check_history(self._name, grant, lambda it: self._request_with_retry(it, NotFound))
            stored = grant.packed if grant.file is None else await self._download(grant.file)
            is_decoding = True
            packed = self._validated(stored, grant)
            values = self._read(packed, grant)
            is_decoding = False
            if packed is not stored:
                await self._keep_validated(packed, grant)
            if self._host.clock() - run.valid_at > _STALE_S:
                await self._confirm_grant(run)
            if grant.probation_s or grant.crashes:
                run.probation = self._background.spawn(self._end_probation(run))
            scope_var.set(scope)
            holding_var.set(run.holding)
            running_task_var.set((self._name, grant.id, scope.trace_id))
            is_called = True
            invoke = self._invoke if self._host.otel is None else self._invoke_in_span
            result = await invoke(run, scope, values, packed)
            if run.is_ending:  # the function has caught its cancellation, so its result may be partial
                return RunReport(grant.token, "stopped")
            is_called, has_returned = False, True
            report = await self._result_report(grant.token, self._signature.pack_result(result, self._host.may_note))
        except RunInterrupted as end:
            return end.report
        except BaseException as error:
            if not isinstance(error, asyncio.CancelledError) and ends_task(error):
                raise
            if run.is_ending or self._is_closed or await self._host.is_caused_by_stop(error):
                return RunReport(grant.token, "stopped")
            if is_decoding and isinstance(error, BadRequest):
                return self._mismatch_report(grant, error)
            self._meter.failed(began, scope, "", error)
            # A worker process sets the fact `bad_result` if it cannot send the function's result.
            if isinstance(error, BadRequest) and (has_returned or error.facts.get("bad_result")):
                # The function has succeeded, but its result cannot be stored. For a child, the parent's entry then
                # counts as having an effect.
                error.facts["unstored_result_of"] = grant.id
            return (
                await self._with_uploaded_arguments(
                    grant, self._error_report(grant, error, packed, packed is not stored)
                )
                if is_called
                else self._failure_report(grant, error, may_retry=False)
            )
        finally:
            del self._meter.running[id(scope)]
            self.run_s += self._loop.time() - began
        self._meter.done(began, scope, "")
        return report

    async def _invoke_in_span(self, run: HeldRun, scope: Scope, values: dict[str, Any], packed: bytes) -> Any:
        """Call the function in a span of OpenTelemetry, which is the parent of the spans that the task starts."""
        # This is no `contextmanager`, because that would assign to the `__traceback__` of a frozen exception.
        otel = self._host.otel
        assert otel is not None
        name = f"{self._kind} {self._name}"  # the bare name belongs to the span of a program's own hook
        token, failure = observers.begin(otel, cast(observers.Activity, "task.in"), name), None
        try:
            return await self._invoke(run, scope, values, packed)
        except Exception as error:
            failure = None if isinstance(error, RunInterrupted | RetryAfter) else error
            raise
        finally:
            observers.end(otel, token, "", failure)

    def _mismatch_report(self, grant: TaskGrant, error: Error) -> RunReport:
        """Report arguments that do not fit this node's function. The leader decides whether the task fails."""
        _log.info("task %s %s: %s", self._name, grant.id, error.message, extra={"task": self._name})
        return RunReport(grant.token, "failed", _encode(to_wire(error, node=self._host.node)), is_misfit=True)

    def _validated(self, stored: bytes, grant: TaskGrant) -> bytes:
        """Return the arguments with their validators' results, or `stored` itself if they lack none."""
        signature = self._signature
        if not signature.has_validators or grant.has_history:
            return stored
        rebound = signature.rebind(stored, grant.parameters)
        if grant.is_input and (validated := signature.validated(rebound)) is not rebound:
            grant.parameters = signature.parameter_list
            return validated
        if grant.is_constrained and not (grant.is_input or grant.errors):  # `RetryAfter` passes the program's values
            signature.check(rebound, is_first=grant.is_unvalidated)
        return stored

    async def _keep_validated(self, packed: bytes, grant: TaskGrant) -> None:
        """Store the arguments that this run has validated. A task leaves that to the report of a failed attempt."""

    def _read(self, packed: bytes, grant: TaskGrant) -> dict[str, Any]:
        return self._signature.read_stored(packed, grant.parameters)

    def _invoke(self, run: HeldRun, scope: Scope, values: dict[str, Any], packed: bytes) -> Awaitable[Any]:
        """Call the function. `values` are its stored arguments, read from `packed`."""
        return self._call(run, values, functools.partial(self._supply, run, scope))

    def _call(self, run: HeldRun, values: dict[str, Any], supply: Callable[[type], object]) -> Coroutine[Any, Any, Any]:
        for key, kind in self._signature.supplied.items():
            values[key] = supply(kind)
        limits = limits_of("task", self._definition, run.holding, run.flag_cancelled)
        return self._place.run(
            self._describe_run(run.grant), self._function, *self._signature.call_with(values), limits
        )

    def _describe_run(self, grant: TaskGrant) -> FunctionRun:
        about = FunctionRun(self._kind, self._name, grant.id, grant.runs + 1)
        if self._host.runner.hooks:
            about._note(rule=self._definition.retry_rule(grant.errors), supplied=tuple(self._signature.supplied))
        return about

    def _new_context(self, run: HeldRun) -> TaskContext:
        grant, definition = run.grant, self._definition
        report = reporter(definition, functools.partial(self._on_progress, run))
        context = TaskContext(grant.id, self._name, grant.runs + 1, report)
        context.priority = grant.priority
        context.submitted_at = grant.submitted_at
        context.start_at = grant.start_at
        context._rule = definition.retry_rule(grant.errors)
        return register_context(context, self._name, grant.id)

    def _supply(self, run: HeldRun, scope: Scope, kind: type) -> object:
        host = self._host
        if kind is TaskContext:
            run.context = run.context or self._new_context(run)
            return run.context
        if kind is Context:
            timeout_s = self._definition.pool.timeout
            return Context(
                node=host.node_name,
                node_id=host.node,
                caller=host.node,
                target=self._name,
                trace_id=scope.trace_id.hex(),
                span_id=scope.span_id.hex(),
                deadline_at=math.inf if timeout_s is None else self._loop.time() + timeout_s,
                headers=scope.headers or {},
            )
        return host.supplied[kind]

    def _error_report(self, grant: TaskGrant, error: BaseException, packed: bytes, is_validated: bool) -> RunReport:
        """Return the report for an error that the function has raised, with the new arguments of a `RetryAfter`.

        If those arguments cannot be stored, the task fails: it must not be retried with the old ones.
        `is_validated` means that this run has validated `packed`. The retry then gets the same results.
        """
        try:
            arguments, parameters = self._next_arguments(error, packed, grant)
        except Error as refusal:
            return self._failure_report(grant, refusal, may_retry=False)
        report = self._failure_report(grant, error, may_retry=True)
        if (arguments or is_validated) and report.outcome == "retry":
            report.arguments = arguments or packed
            report.parameters = parameters
        return report

    def _next_arguments(self, error: BaseException, packed: bytes, grant: TaskGrant) -> tuple[bytes, str]:
        """Return the new arguments of a retry, which are empty without a change, and their parameter list."""
        if isinstance(error, RetryAfter):
            packed = self._signature.rebind(packed, grant.parameters)
        return next_arguments(self._definition, error, packed, self._host.may_note), self._signature.parameter_list

    def _failure_report(self, grant: TaskGrant, error: BaseException, *, may_retry: bool) -> RunReport:
        """Log an error, and return its report: `crashed`, `retry` with a backoff, or `failed`."""
        definition, fields = self._definition, {"task": self._name, "task_id": grant.id}
        if isinstance(error, WorkerDied) and definition.pool.processes:
            _log.error("task %s %s crashed: %s", self._name, grant.id, error.message, extra=fields)
            return RunReport(grant.token, "crashed", error.message.encode(errors="replace"))
        drop_own_frames(error, allow_empty=may_retry)  # a worker process's traceback is in the exception's notes
        body = to_wire(error, node=self._host.node, may_note=self._host.may_note)
        if may_retry and "traceback" not in body:  # the wire form of an `fdn.Error` has none
            tail = traceback_text(error).encode(errors="replace")[-TRACEBACK_BYTES_MAX:]
            body["traceback"] = tail.decode(errors="ignore")
        packed = _encode(body)
        # the function has succeeded, so a retry would repeat its effect
        is_unsendable = isinstance(error, BadRequest) and error.facts.get("bad_result")
        if may_retry and not is_unsendable and definition.retry_rule(grant.errors).should_retry(type(error)):
            backoff_s = definition.retry_backoff_s(grant.errors) * (1 + _JITTER * self._host.rng.random())
            backoff_s = error.pause_s if isinstance(error, RetryAfter) else backoff_s
            kind = type(error).__name__
            _log.info(
                "task %s %s raised %s, and runs again in %.3g s", self._name, grant.id, kind, backoff_s, extra=fields
            )
            release_frames(error)
            return RunReport(
                grant.token, "retry", packed, pause_s=backoff_s, is_pause_requested=isinstance(error, RetryAfter)
            )
        log_failure(_log, error, "task %s %s failed", self._name, grant.id, **fields)
        return RunReport(grant.token, "failed", packed)

    async def _download(self, file: StoredFile) -> bytes:
        loads = (messages.LoadTaskChunk(self._name, file, index) for index in range(file.chunks))
        return await offload(
            join_file_chunks, file, [await self._request_with_retry(load, NotFound, Corrupt) for load in loads]
        )

    async def _result_report(self, token: int, packed: bytes) -> RunReport:
        """Return the report of a result, after the upload of a large one."""
        if is_inline(packed) and len(packed) <= self._host.settings.value_bytes_max:
            return RunReport(token, "succeeded", packed)
        return RunReport(token, "succeeded", file=await self._upload(packed))

    async def _with_uploaded_arguments(self, grant: TaskGrant, report: RunReport) -> RunReport:
        """Return a report after the upload of a retry's arguments, if they are too large to travel in it."""
        if len(report.arguments) > STEP_BYTES_MAX:
            try:
                report.file = await self._upload(report.arguments)
            except BadRequest as refusal:
                return self._failure_report(grant, refusal, may_retry=False)
            report.arguments = outline_of(report.arguments)
        return report

    async def _upload(self, packed: bytes) -> StoredFile:
        if len(packed) > self._host.settings.value_bytes_max:
            raise too_large(self._name, len(packed), self._host.settings.value_bytes_max)
        file = await offload(file_of, packed)
        for index, data in chunks_of(packed):
            await self._request_with_retry(
                messages.StoreTaskChunk(self._name, file, index, data, is_result=True), BadRequest
            )
        return file
