"""The leader's decisions for one task name: admission, grants, limits, retries, crashes, schedule and expiry. Pure.

A grant writes a holder and a token into the record. There is no lease: the task stays with its holder until the holder
reports, dies, or shows by its next pull that it never saw the grant.
"""

import collections
import dataclasses
import heapq
import itertools
import math
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import msgspec

from fdn.errors import BadRequest, Cancelled, Conflict, Error, NotFound, Overloaded, from_wire, to_wire
from fdn.services.tasks import messages
from fdn.services.tasks.arguments import NO_ARGUMENTS, has_arguments, key_of
from fdn.services.tasks.ledger import TaskLedger
from fdn.services.tasks.messages import ISOLATED_FROM_CRASHES, PullAnswer, PullTasks, RunReport, TaskGrant
from fdn.services.tasks.misfits import Misfits, is_misfit, parking
from fdn.services.tasks.records import NEVER, FlowRow, QueuePolicy, TaskRecord, stamp_of
from fdn.services.tasks.requests import ENDED, INLINE_BYTES_MAX, STEP_BYTES_MAX, NewTask, TaskState
from fdn.services.tasks.rows import PendingRows
from fdn.services.tasks.schedules import first_due, next_due, run_id
from fdn.services.tasks.settings import TaskSettings
from fdn.services.tasks.values import outline_of

__all__ = ("Puller", "TaskQueue")

_STEP_MAX: Final = 256  # tasks that one step moves or grants, so that the loop stays responsive
_GRANT_BYTES_MAX: Final = 1024 * 1024
_RATE_SLACK_S: Final = 0.02  # a late timer may catch up by this much
_EXPIRY_BATCH_S: Final = 0.25
_encode = msgspec.msgpack.Encoder().encode


@dataclasses.dataclass(slots=True)
class Puller:
    """A node that runs this name's tasks.

    Attributes:
        pull: The node's last pull.
        answer: Collects the answer while the pull is open; None after it was answered.
    """

    pull: PullTasks
    answer: PullAnswer | None


class TaskQueue:
    """All tasks of one name. After each batch of calls, call `step`, and commit before any answer leaves.

    Args:
        checkpoint: Called between the releases of tasks, where the driver may commit, so that no write grows too large.
        is_upgraded: Returns whether the upgrade to version 0.3.0 is confirmed.

    Attributes:
        pullers: The nodes that run the tasks, by node id.
        ended: The tasks that have ended since the driver last emptied this list.
        errors_in_a_row: The number of the latest runs that have all raised.
        last_error: The wire form of the latest of those errors, as MessagePack.
    """

    def __init__(
        self,
        name: str,
        rows: PendingRows,
        settings: TaskSettings,
        checkpoint: Callable[[], None],
        is_upgraded: Callable[[], bool] = lambda: True,
    ) -> None:
        self.ledger = TaskLedger(name, rows, settings)
        self.pullers: dict[str, Puller] = {}
        self.ended: list[TaskRecord] = []
        self.errors_in_a_row, self.last_error = 0, b""
        self._settings, self._checkpoint = settings, checkpoint
        self._by_key = collections.Counter(record.key for record in self.ledger.held.values())
        self._by_holder = collections.Counter(record.holder for record in self.ledger.held.values())
        self._grant_at = math.inf
        self._is_upgraded = is_upgraded
        parked = filter(None, map(self.ledger.get, self.ledger.flows.marked("p", 2**31)))
        self._misfits = Misfits(it.id for it in parked if is_misfit(it.error))

    @property
    def policy(self) -> QueuePolicy:
        """The options that hold now."""
        return self.ledger.row.policy

    @property
    def unfinished(self) -> int:
        """The number of tasks that have not ended."""
        return self.ledger.count("scheduled") + self.ledger.count("waiting") + self.ledger.count("running")

    # -- submitters and operators

    def add(self, tasks: Sequence[NewTask], now: float, refusal: Error | None, *, is_promised: bool = False) -> None:
        """Store the tasks whose ids are new: all of them, or none.

        Raises:
            Conflict: An id is known with other arguments.
            Overloaded: The name has too many unfinished tasks.
            BadRequest: A task names a file that is incomplete.
            Error: `refusal`, if a task is new.
        """
        ledger, new = self.ledger, dict[str, NewTask]()
        for task in tasks:
            known = new.get(task.id) or ledger.get(task.id)
            if known is None:
                new[task.id] = task
            elif not is_promised and not has_arguments(known, task, self.policy):
                raise Conflict(
                    f"task {ledger.name} has the id {task.id!r} already, with other arguments",
                    hint="use another id; an id is free again when its task has passed keep=",
                )
        if new and not is_promised:
            self._admit(new.values(), refusal)
        is_upgraded = self._is_upgraded()
        for task in new.values():
            priority = self.policy.priority if task.priority is None else task.priority
            record = TaskRecord(task.id, "waiting", 0, priority, task.packed, task.file, task.trace, now)
            record.headers = task.headers
            record.start_at = task.at
            record.has_bare_keys = is_upgraded
            if task.file is not None:
                ledger.files.claim(task.file)
            elif len(task.packed) > INLINE_BYTES_MAX:  # an outbox entry uploads no file
                record.file = ledger.files.store(f"{ledger.next_stamp(now):016x}", task.packed)
                record.packed = outline_of(task.packed)
            self._enter(record, "waiting", now, due_at=max(now + task.after_s, task.at))
            ledger.tally("submitted")

    def cancel(self, task_id: str, now: float, *, may_skip: bool = True) -> bool:
        """Cancel a task, and return whether it was unfinished. Only an operator may skip a workflow's undos."""
        record = self.ledger.get(task_id)
        if record is None or record.state in ENDED:
            return False
        if self._begins_undoing(record, now, may_skip):
            return True
        had_turn = record.state == "waiting" and not record.is_blocked
        self.ledger.take_out(record)
        self._enter(record, "cancelled", now)
        if (puller := self.pullers.get(record.holder)) and puller.answer is not None:
            puller.answer.revoked.append(record.stamp)
        if had_turn:
            self._unblock(record.key)
        return True

    def retry(self, task_id: str, now: float, order: messages.RewindFlow | None = None) -> bool:
        """Make a failed, cancelled or scheduled task ready, and return whether it was one."""
        record = self.ledger.get(task_id)
        if record is None or record.state not in ("failed", "cancelled", "scheduled"):
            return False
        self._rewind(record, order or messages.RewindFlow(self.ledger.name, task_id, "", False), now)
        self.ledger.take_out(record)
        if record.state != "scheduled":
            record.errors, record.crashes, record.finished_at, record.progress = 0, 0, 0.0, None
        self._enter(record, "waiting", now)
        return True

    # -- nodes that run tasks

    def pull(self, node: str, pull: PullTasks, now: float) -> bool:
        """Open a node's pull in place of its former one. Return False for a pull that is out of date."""
        held = [record for record in self.ledger.held.values() if record.holder == node]
        seen = [(record.generation, record.pull) for record in held]
        if (former := self.pullers.get(node)) is not None:
            seen.append((former.pull.generation, former.pull.number))
        if (pull.generation, pull.number) < max(seen, default=(0, 0)):
            return False
        self._adopt(pull, now)
        answer, listed = PullAnswer(), {*pull.running, *pull.ending}
        for record in held:
            if record.generation != pull.generation:
                self._crash(record, now, f"node {record.node} restarted")
            elif record.pull == pull.number:  # the pull is repeated, because its answer was lost
                if record.state == "running":
                    answer.grants.append(_grant_of(record))
            elif record.stamp not in listed:
                self._release(record, "waiting", now)
        answer.revoked = [token for token in pull.running if not self._is_valid(node, token)]
        self.pullers[node] = Puller(pull, answer)
        return True

    def report(self, node: str, report: RunReport, now: float) -> bool:
        """Take news of a run, and return whether its token was valid. A repeated report changes nothing."""
        record = self.ledger.held.get(report.token)
        if record is None or record.holder != node:
            return False
        is_valid = record.state == "running"
        if is_valid and report.progress is not None:
            record.progress = report.progress
        if report.outcome in ("progress", "begun"):
            record.is_begun |= report.outcome == "begun"
            self.ledger.touch(record)
        elif not is_valid or report.outcome == "stopped":
            if not report.is_blocked:
                self._release(record, "waiting", now)
        elif report.outcome == "crashed":
            self._crash(record, now, report.packed.decode(errors="replace"))
        elif report.outcome in ("suspended", "parked", "restarted", "cancelled"):
            self._unload(record, report, now)
        elif report.outcome == "succeeded":
            self._succeed(record, report, now)
        elif self.ledger.flows.owed(record.id):
            self._park_failed(record, report.packed, now, is_misfit=True)
        else:
            record.runs, record.errors, record.error = record.runs + 1, record.errors + 1, report.packed
            self.errors_in_a_row, self.last_error = self.errors_in_a_row + 1, report.packed
            if report.outcome == "retry":
                self.ledger.tally("retried")
                self._release(record, "waiting", now, now + report.pause_s)
            else:
                self._end(record, "failed", report, now)
        return is_valid

    def on_members(self, is_alive: Callable[[str, int], bool], now: float) -> None:
        """Free the tasks of each holder that is gone. `is_alive` takes a node id and a generation."""
        for record in list(self.ledger.held.values()):
            if not is_alive(record.holder, record.generation):
                self._crash(record, now, f"node {record.node} died")
        self.pullers = {node: it for node, it in self.pullers.items() if is_alive(node, it.pull.generation)}

    # -- workflows

    def signal(self, message: messages.DeliverSignal, now: float) -> None:
        """Store a signal, and wake or start its workflow.

        Raises:
            NotFound: No such workflow is stored.
            Conflict: The workflow has ended.
            Overloaded: The workflow has too many unread signals.
            BadRequest: The value is not MessagePack.
        """
        try:
            msgspec.msgpack.decode(message.packed, type=msgspec.Raw)
        except (ValueError, RecursionError) as error:
            raise BadRequest(f"the value of the signal {message.signal} is not MessagePack: {error}") from None
        if message.start is not None and self.ledger.get(message.id) is None:
            self.add([message.start], now, None)
        if (record := self.ledger.get(message.id)) is None:
            raise NotFound(f"no workflow {message.name} has the id {message.id!r}")
        if record.state in ENDED and not self.ledger.flows.has_signal(message):
            raise Conflict(f"workflow {message.name} {message.id} takes no signal: its state is {record.state}")
        self.ledger.flows.signal(message, now)
        self.wake(message.id, now)

    def wake(self, task_id: str, now: float) -> None:
        """Make a waiting workflow ready. A running one looks again before it waits."""
        record, head = self.ledger.get(task_id), self.ledger.flows.head(task_id)
        head.is_woken = True
        self.ledger.flows.save(task_id, head)
        if record is not None and record.state == "scheduled" and head.is_suspended:
            self.ledger.take_out(record)
            self._enter(record, "waiting", now)

    def adopt(self, message: messages.AdoptChild, now: float) -> None:
        """Store a child with the link to its parent. A child that has failed for an earlier link runs again."""
        task_id = message.task.id
        head = self.ledger.flows.head(task_id)
        if head.parent is not None and head.parent.sequence >= message.link.sequence:
            return
        head.parent = message.link
        self.ledger.flows.save(task_id, head)
        if (record := self.ledger.get(task_id)) is None:
            self.add([message.task], now, None, is_promised=True)
        elif record.state == "succeeded":
            self._tell_parent(record, head)
        elif record.state in ENDED:
            self.retry(task_id, now)

    def _unload(self, record: TaskRecord, report: RunReport, now: float) -> None:
        flows, due_at = self.ledger.flows, now
        head = flows.head(record.id)
        head.is_suspended, record.crashes, record.error = report.outcome == "suspended", 0, b""
        flows.own(record.id, head, record.key if self.policy.per else "")
        flows.mark("t", record.id, head.is_suspended and bool(report.packed))
        if report.outcome == "parked" and is_misfit(report.packed):
            holder = self.pullers.get(record.holder)
            self._misfits.park(record.id, holder.pull.build if holder else "", self._pulls())
        else:
            self._misfits.forget(record.id)
        if head.is_suspended:
            record.error = report.packed
        if report.outcome == "parked":
            record.error, due_at = report.packed, NEVER
            flows.mark("p", record.id, True)
        elif report.outcome == "restarted":
            self.ledger.files.delete(record.file)
            record.packed, record.file = report.packed, None
            flows.restart(record.id, head, now)
            if self.policy.per and key_of(record.packed, self.policy) != record.key:
                flows.own(record.id, head, "")
        elif not head.is_woken:
            due_at = head.wake_at or NEVER
        flows.save(record.id, head)
        self._release(record, "cancelled" if report.outcome == "cancelled" else "waiting", now, due_at)

    def _park_failed(self, record: TaskRecord, error: bytes, now: float, *, is_misfit: bool) -> None:
        """Park a workflow that would fail without its undos."""
        cause = from_wire(msgspec.msgpack.decode(error)).message
        hint = "remove the cause and resume; resume(undo=True) runs the undos, and cancel skips them"
        packed = parking(f"the workflow has failed before its undos: {cause}", hint, is_misfit=is_misfit)
        self._unload(record, RunReport(record.stamp, "parked", packed), now)

    def _pulls(self) -> list[PullTasks]:
        return [it.pull for it in self.pullers.values() if it.pull.slots]

    def _begins_undoing(self, record: TaskRecord, now: float, may_skip: bool) -> bool:
        """Have a workflow with compensations cancel itself. Return False for a task that must end at once."""
        flows, pulls = self.ledger.flows, self._pulls()
        if (head := flows.find(record.id)) is None:
            return False
        is_parked = flows.is_parked(record.id)
        # Changed code may have given an undo to a stored step.
        is_changed = head.steps and not is_parked and any(it.build not in ("", head.build) for it in pulls)
        if not head.has_undo and not is_changed:
            return False
        if is_parked and may_skip and not self._misfits.is_untried(record.id, pulls):
            return False
        if head.is_cancelling:
            return bool(pulls) or not may_skip
        head.is_cancelling = True
        flows.stop_children(record.id, head)
        flows.save(record.id, head)
        flows.mark("p", record.id, False)
        self._misfits.forget(record.id)
        self.ledger.take_out(record)
        self._enter(record, "waiting", now)
        if (puller := self.pullers.get(record.holder)) and puller.answer is not None:
            puller.answer.revoked.append(record.stamp)
        return True

    def _rewind(self, record: TaskRecord, order: messages.RewindFlow, now: float) -> None:
        flows, step = self.ledger.flows, order.step
        if flows.find(record.id) is None and not step:
            return
        head = flows.head(record.id)
        if head.is_suspended and not step and not order.undo:  # the workflow only looks at its waits again
            return
        if not flows.rewind(record.id, head, step, now, is_upgraded=self._is_upgraded()):
            hint = f"`fdn task show {record.id}` lists the steps"
            raise NotFound(f"{self.ledger.name} {record.id} has no step named {step!r}", hint=hint)
        head.accepted = head.sequence if order.force else head.accepted
        head.kept = head.sequence if order.keep else head.kept
        head.is_cancelling |= order.undo
        head.causes, record.error = [], b""
        flows.save(record.id, head)
        self._misfits.forget(record.id)

    def _route(self, now: float) -> None:
        """Grant parked misfits to the nodes whose code has not tried them."""
        policy, flows = self.policy, self.ledger.flows
        for node, puller in self.pullers.items():
            room = min(self._room_of(node), _STEP_MAX)
            if policy.concurrency and not policy.per:  # with `per`, a parked workflow has kept its share
                room = min(room, policy.concurrency - len(self.ledger.held))
            for record in filter(
                None, map(self.ledger.get, itertools.islice(self._misfits.take(puller.pull), max(room, 0)))
            ):
                flows.mark("p", record.id, False)
                record.error = b""
                self._give(record, node, now)
                record.ready_stamp = record.stamp

    def _end_flow(self, record: TaskRecord, head: FlowRow) -> None:
        flows, key = self.ledger.flows, head.key
        if record.state == "cancelled" and (skipped := flows.owed(record.id)):
            names = ", ".join(dict.fromkeys(skipped))
            hint = "undo these steps by hand, or resume(undo=True)"
            record.error = _encode(to_wire(Error(f"cancelled without the undos of {names}", hint=hint)))
            flows.mark("x", record.id, True)
        flows.end(record.id, head)
        flows.save(record.id, head)
        self._misfits.forget(record.id)
        if not record.holder:  # otherwise the parent learns of the end when the run has stopped
            self._tell_parent(record, head)
        self._unblock(key)

    def _tell_parent(self, record: TaskRecord, head: FlowRow) -> None:
        if head.parent is None:
            return
        what, file = f"the child {self.ledger.name} {record.id}", record.result_file
        end = messages.EndChild(head.parent.name, head.parent, "failed", record.error)
        if record.state == "cancelled":
            end.packed = _encode(to_wire(Cancelled(f"{what} was cancelled")))
        elif file is not None and file.size > STEP_BYTES_MAX:
            end.packed = _encode(to_wire(BadRequest(f"the result of {what} exceeds {STEP_BYTES_MAX // 1024} KiB")))
        elif record.state == "succeeded":
            end.state, end.packed = "succeeded", record.result if file is None else self.ledger.files.read(file, 0)
        self.ledger.flows.outbox.append(end)

    def _is_kept(self, record: TaskRecord) -> bool:
        """Whether waiting workflows keep the rest of a task's `per` key."""
        owners = self.ledger.flows.owners(record.key, self.policy.concurrency + 1)
        if not owners or self.ledger.flows.head(record.id).key == record.key:
            return False
        running = (it.id for it in self.ledger.held.values() if it.key == record.key)
        return len({*owners, *running}) >= self.policy.concurrency

    # -- time

    def step(self, now: float) -> None:
        """Do a bounded share of what is due, and add grants to the open pulls."""
        ledger = self.ledger
        if 0 < ledger.row.schedule_at <= now:
            self._run_schedule(now)
        for record in ledger.due("scheduled", now, _STEP_MAX):
            ledger.take_out(record)
            self._enter(record, "waiting", now)
        for state in ENDED:
            for record in ledger.due(state, now - self.policy.keep_s, _STEP_MAX):
                ledger.delete(record)
                self._checkpoint()
        if ledger.files.sweep_at <= now:
            ledger.files.sweep(now)
        if self._misfits:
            self._route(now)
        self._grant_at = self._grant(now)

    def next_step_at(self) -> float:
        """Return when `step` has work although no request arrives."""
        ledger = self.ledger
        expiry_at = min(ledger.earliest[state] for state in ENDED) + self.policy.keep_s + _EXPIRY_BATCH_S
        schedule_at = ledger.row.schedule_at if ledger.row.schedule_at and not self._is_schedule_busy() else math.inf
        return min(self._grant_at, ledger.earliest["scheduled"], expiry_at, ledger.files.sweep_at, schedule_at)

    # -- how

    def _admit(self, tasks: Iterable[NewTask], refusal: Error | None) -> None:
        if refusal is not None:
            raise refusal
        files = [task.file for task in tasks]
        if self.unfinished + len(files) > self._settings.unfinished_max:
            raise Overloaded(
                f"task {self.ledger.name} has {self.unfinished:,} unfinished tasks; "
                f"tasks.unfinished_max is {self._settings.unfinished_max:,}",
                hint="start more nodes that run it, cancel tasks, or raise the setting",
            )
        for file in filter(None, files):
            if not self.ledger.files.is_complete(file) or files.count(file) > 1:
                raise BadRequest(f"file {file.id} is incomplete or taken", hint="upload each task's file before it")

    def _enter(self, record: TaskRecord, state: TaskState, now: float, due_at: float = 0.0) -> None:
        """Put a record in with a new state. A held record keeps its stamp, which is the token."""
        record.state, record.is_blocked = "scheduled" if state == "waiting" and due_at > now else state, False
        if not record.holder:
            record.stamp = stamp_of(due_at) if record.state == "scheduled" else self.ledger.next_stamp(now)
        if state in ENDED and not record.finished_at:
            record.finished_at = now
            self.ledger.tally(state)
            self.ended.append(record)
            if (head := self.ledger.flows.find(record.id)) is not None:
                self._end_flow(record, head)
        self.ledger.put_in(record)

    def _is_valid(self, node: str, token: int) -> bool:
        record = self.ledger.held.get(token)
        return record is not None and record.holder == node and record.state == "running"

    def _release(self, record: TaskRecord, state: TaskState, now: float, due_at: float = 0.0) -> None:
        """End a grant. A task that was cancelled or retried meanwhile keeps that state."""
        self.ledger.take_out(record)
        for counter, key in ((self._by_key, record.key), (self._by_holder, record.holder)):
            counter[key] -= 1
            if not counter[key]:
                del counter[key]
        record.holder, record.is_begun = "", False
        if record.state == "running" and state == "waiting" and not due_at:  # an interrupted task keeps its place
            record.state, record.stamp = "waiting", record.ready_stamp
            self.ledger.put_in(record)
        else:
            if record.state in ENDED and (head := self.ledger.flows.find(record.id)) is not None:
                self._tell_parent(record, head)
            self._enter(record, state if record.state == "running" else record.state, now, due_at)
        self._unblock(record.key)
        self._checkpoint()

    def _succeed(self, record: TaskRecord, report: RunReport, now: float) -> None:
        if report.file is not None:
            if not self.ledger.files.is_complete(report.file):  # the upload expired during an outage
                self._release(record, "waiting", now)
                return
            self.ledger.files.claim(report.file)
        record.runs, record.result, record.result_file, record.error = record.runs + 1, report.packed, report.file, b""
        self.errors_in_a_row = 0
        self._end(record, "succeeded", report, now)

    def _end(self, record: TaskRecord, state: TaskState, report: RunReport, now: float) -> None:
        """End a task. It keeps its holder while a thread of its run is blocked."""
        if report.is_blocked:
            self.ledger.take_out(record)
            self._enter(record, state, now)
        else:
            self._release(record, state, now)

    def _crash(self, record: TaskRecord, now: float, cause: str) -> None:
        """Count a death against a task, unless the task is a suspect that still waited for its turn."""
        if record.state == "running" and (record.crashes < ISOLATED_FROM_CRASHES or record.is_begun):
            record.crashes += 1
            self.ledger.tally("crashed")
            if record.crashes >= self._settings.crashes_max:
                error = Error(
                    f"task {self.ledger.name} crashed in {record.crashes} runs; in the last, {cause}",
                    hint="the task may exhaust the memory or crash the interpreter; processes= confines it",
                )
                record.error = _encode(to_wire(error))
                if self.ledger.flows.owed(record.id):
                    self._park_failed(record, record.error, now, is_misfit=False)
                else:
                    self._release(record, "failed", now)
                return
        self._release(record, "waiting", now)

    def _unblock(self, key: str) -> None:
        """Return as many blocked tasks to the queue as their key has room for."""
        room = self.policy.concurrency - self._by_key[key] if self.policy.per else _STEP_MAX
        if key and room > 0:
            for record in self.ledger.ready(min(room, _STEP_MAX), key):
                self.ledger.take_out(record)
                record.is_blocked = False
                self.ledger.put_in(record)

    def _grant(self, now: float) -> float:
        """Grant waiting tasks to the least loaded open pulls. Return when to try again without a request."""
        ledger, policy, row = self.ledger, self.policy, self.ledger.row
        if not ledger.count("waiting"):
            return math.inf
        free = {node: room for node in self.pullers if (room := self._room_of(node)) > 0}
        room = sum(free.values())
        if policy.concurrency and not policy.per:
            room = min(room, policy.concurrency - len(ledger.held))
        if room <= 0:
            return math.inf
        slack_s = min(_RATE_SLACK_S, policy.rate_period_s / 50)
        gap_s = (policy.rate_period_s + slack_s) / policy.rate_starts if policy.rate_starts else 0.0
        if gap_s:
            if now < row.next_start_at:
                return row.next_start_at
            room = min(room, 1 + int(slack_s / gap_s))
        loads = [(self._by_holder[node] / self.pullers[node].pull.slots, node) for node in free]
        heapq.heapify(loads)
        size, limit = 0, min(room, _STEP_MAX)
        records = ledger.ready(limit)
        for record in records:
            if size > _GRANT_BYTES_MAX or (gap_s and now < row.next_start_at):
                return now
            if self._blocks(record):
                continue
            node = heapq.heappop(loads)[1]
            self._give(record, node, now)
            size += len(record.packed)
            if gap_s:
                row.next_start_at = max(row.next_start_at, now - slack_s) + gap_s
            free[node] -= 1
            if free[node]:
                heapq.heappush(loads, (self._by_holder[node] / self.pullers[node].pull.slots, node))
        return now if len(records) == limit else math.inf

    def _room_of(self, node: str) -> int:
        """Return the number of tasks that a node's open pull can still take."""
        puller = self.pullers[node]
        if puller.answer is None:
            return 0
        free = puller.pull.slots - self._by_holder[node]
        return free if puller.pull.room is None else min(free, puller.pull.room - len(puller.answer.grants))

    def _blocks(self, record: TaskRecord) -> bool:
        """Set a task aside if its `per` key is at the limit, and return whether it was."""
        if not self.policy.per:
            return False
        former, key = record.key, key_of(record.packed, self.policy)
        record.key = key
        if is_blocked := self._by_key[key] >= self.policy.concurrency or self._is_kept(record):
            self.ledger.take_out(record)
            record.is_blocked = True
            self.ledger.put_in(record)
        if former != key:  # `per` has changed, so this task's end would not release the former key
            self._unblock(former)
        return is_blocked

    def _give(self, record: TaskRecord, node: str, now: float) -> None:
        puller = self.pullers[node]
        assert puller.answer is not None
        self.ledger.take_out(record)
        record.state, record.holder, record.node, record.started_at = "running", node, puller.pull.node_name, now
        record.generation, record.pull = puller.pull.generation, puller.pull.number
        record.ready_stamp, record.stamp, record.progress = record.stamp, self.ledger.next_stamp(now), None
        self.ledger.put_in(record)
        self._by_key[record.key] += 1
        self._by_holder[node] += 1
        puller.answer.grants.append(_grant_of(record))

    def _adopt(self, pull: PullTasks, now: float) -> None:
        """Take the policy of the youngest node."""
        row, new = self.ledger.row, pull.policy
        if pull.slots and pull.started_at >= row.policy_at and (pull.started_at, new) != (row.policy_at, row.policy):
            old = row.policy
            if (new.cron, new.timezone, new.every_s) != (old.cron, old.timezone, old.every_s):
                row.schedule_at = first_due(new, now)
            if new.rate != old.rate:
                row.next_start_at = 0.0
            row.policy, row.policy_at, self.ledger.is_changed = new, pull.started_at, True

    def _is_schedule_busy(self) -> bool:
        """Whether the schedule's last task has started and not ended. Runs never overlap."""
        last = self.ledger.get(self.ledger.row.scheduled_id)
        return last is not None and (bool(last.holder) or last.state == "scheduled")

    def _run_schedule(self, now: float) -> None:
        """Add one task for all runs that are due. A task of the schedule that still waits stands for them."""
        if self._is_schedule_busy():
            return
        row = self.ledger.row
        last = self.ledger.get(row.scheduled_id)
        if last is None or last.state in ENDED:
            row.scheduled_id = run_id(self.ledger.name, row.schedule_at)
            self.add([NewTask(row.scheduled_id, packed=NO_ARGUMENTS)], now, None, is_promised=True)
        row.schedule_at, self.ledger.is_changed = next_due(self.policy, row.schedule_at, now), True


def _grant_of(record: TaskRecord) -> TaskGrant:
    return TaskGrant(
        id=record.id,
        token=record.stamp,
        packed=record.packed,
        file=record.file,
        trace=record.trace,
        runs=record.runs,
        errors=record.errors,
        crashes=record.crashes,
        headers=record.headers,
        priority=record.priority,
        submitted_at=record.submitted_at,
        start_at=record.start_at,
    )
