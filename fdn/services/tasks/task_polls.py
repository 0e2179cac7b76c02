"""The open long polls at a task leader: pulls for work, waits for outcomes, and waits for a workflow's reply."""

import asyncio
import contextvars
import functools
import math
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from fdn.errors import NotFound
from fdn.services.log.long_polls import LONG_POLL_S
from fdn.services.tasks import messages
from fdn.services.tasks.decisions.task_queue import TaskQueue
from fdn.services.tasks.decisions.task_views import outcome_of
from fdn.services.tasks.group_commit import GroupCommit, PendingReply
from fdn.services.tasks.messages import PULL_WAIT_S, PullReply
from fdn.services.tasks.records import SEPARATOR
from fdn.services.tasks.requests import ENDED, TaskEnd

__all__ = ("LATER", "TaskPolls")

# Returned in place of a reply's value, if the reply is queued already, or waits in a long poll.
LATER: Final = object()
_REPLY_BYTES_MAX: Final = 512 * 1024
_FINAL_S: Final = 1.0  # time after a task's success in which no other leader can have given its id to a new task
_GATHERED_IDS_MIN: Final = 8  # a wait for fewer tasks gets its reply at the first outcome
# The longest time for which `_gather` waits for further outcomes.
_GATHER_S_MAX: Final = 0.05
_encode = msgspec.msgpack.Encoder().encode


class _OpenWait(msgspec.Struct):
    """An open long poll. `ends` holds the outcomes of the tasks in `ids` that await the reply, by id."""

    timer: asyncio.TimerHandle
    name: str
    ids: list[str]
    opened_at: float
    ends: dict[str, TaskEnd] = {}
    given_ids: dict[str, list[str]] = {}  # the ids by which the requester knows a task, if any has merged into it


class TaskPolls:
    """The long polls of one leadership. Each ends by queueing its reply in `commits`, and calling `schedule_tick`.

    Args:
        queues: The leader's queues, by task name.
        context: The context in which the timers run.
    """

    def __init__(
        self,
        queues: Mapping[str, TaskQueue],
        commits: GroupCommit,
        schedule_tick: Callable[[], None],
        wall: Callable[[], float],
        context: contextvars.Context,
    ) -> None:
        self._queues = queues
        self._commits = commits
        self._schedule_tick = schedule_tick
        self._wall = wall
        self._loop = asyncio.get_running_loop()
        self._context = context
        self._pulls: dict[str, dict[str, PendingReply]] = {}  # the open pulls, by name and node
        # The long polls for a task's end, by name and id. An id followed by `SEPARATOR` watches every change of a
        # workflow.
        self._watchers: dict[tuple[str, str], list[PendingReply]] = {}
        self._waits: dict[PendingReply, _OpenWait] = {}
        self._is_closed = False

    def open_pull(self, node: str, pull: messages.PullTasks, reply: PendingReply) -> None:
        """Open a node's pull as a long poll, which ends the node's previous pull."""
        pulls = self._pulls.setdefault(pull.name, {})
        if (former := pulls.get(node)) is not None:
            self._end_wait(former, PullReply())
        pulls[node] = reply
        # a leaving node waits for this reply, so it gets it at once
        wait_s = PULL_WAIT_S if pull.slots or pull.running else 0.0
        # `stands` marks an idle node's pull, which stays open far longer.
        if pull.stands:
            wait_s = LONG_POLL_S
            reply.add_done_callback(functools.partial(self._on_pull_abandoned, pull.name, node), context=self._context)
        self._wait(reply, wait_s, pull.name, [], functools.partial(self._end_pull, pull.name, node, wait_s > 0))

    def await_outcomes(self, queue: TaskQueue | None, message: messages.AwaitEnds, reply: PendingReply) -> Any:
        """Reply with the outcomes of the tasks that have ended, or open a long poll if none has."""
        ends: list[TaskEnd] = []
        is_final = True
        final_from = math.inf if queue is None else self._wall() - min(queue.policy.keep_s, _FINAL_S)
        stored_ids = {it: it if queue is None else queue.merged_ids.resolve(it) for it in message.ids}
        for task_id, stored_id in stored_ids.items():
            record = None if queue is None else queue.store.get(stored_id)
            if record is None or record.state in ENDED:
                ends.append(TaskEnd(task_id, "unknown") if record is None else outcome_of(record))
                ends[-1].id = task_id
                is_final &= record is not None and record.state == "succeeded" and record.finished_at > final_from
        if ends and is_final:
            self._commits.stable_replies.append((reply, _encode(_bounded(ends))))
            return LATER
        if ends or not message.wait_s:
            return _bounded(ends)
        ids = list(dict.fromkeys(stored_ids.values()))
        for task_id in ids:
            self._watchers.setdefault((message.name, task_id), []).append(reply)
        self._wait(reply, message.wait_s, message.name, ids, functools.partial(self._end_wait, reply, []))
        for task_id, stored_id in stored_ids.items() if ids != [*stored_ids] else ():
            self._waits[reply].given_ids.setdefault(stored_id, []).append(task_id)
        return LATER

    def await_workflow_reply(
        self, queue: TaskQueue | None, message: messages.AwaitWorkflowReply, reply: PendingReply
    ) -> Any:
        """Reply to an update or a query, or open a long poll that ends at the workflow's next change."""
        if queue is None or (record := queue.store.get(message.id)) is None:
            raise NotFound(f"no workflow {message.name} has the id {message.id!r}", unknown_id=True)
        workflow_reply = queue.store.workflows.reply_to(message, record.state)
        if workflow_reply.state != "pending" or not message.wait_s:
            return workflow_reply
        self._watchers.setdefault((message.name, watched := message.id + SEPARATOR), []).append(reply)
        self._wait(reply, message.wait_s, message.name, [watched], functools.partial(self._end_wait, reply, None))
        return LATER

    def complete(self, name: str, queue: TaskQueue) -> None:
        """Reply to the pulls and long polls that a queue's step has completed."""
        for node in queue.granter.reply_ready:
            if node in self._pulls.get(name, ()):
                self._end_pull(name, node)
        queue.granter.reply_ready.clear()
        ends: dict[PendingReply, list[TaskEnd]] = {}
        for record in queue.ended:
            if record.state in ENDED:
                for reply in self._watchers.get((name, record.id), ()):
                    for task_id in self._waits[reply].given_ids.get(record.id) or (record.id,):
                        ends.setdefault(reply, []).append(end := outcome_of(record))
                        end.id = task_id
        queue.ended.clear()
        for reply, found in ends.items():
            self._gather(reply, found)
        while queue.store.workflows.changed:
            for reply in [*self._watchers.get((name, queue.store.workflows.changed.popitem()[0] + SEPARATOR), ())]:
                self._end_wait(reply, None)

    def close(self) -> None:
        """Cancel all open polls, so that their requesters retry at the next leader."""
        self._is_closed = True
        for reply, wait in self._waits.items():
            wait.timer.cancel()
            reply.cancel()

    def _on_pull_abandoned(self, name: str, node: str, reply: PendingReply) -> None:
        """End an idle node's long poll that the node has stopped renewing."""
        if self._pulls[name].get(node) is reply and not self._is_closed:
            self._end_pull(name, node, True)

    def _end_pull(self, name: str, node: str, may_be_stable: bool = False) -> None:
        """Reply to a node's open pull. With `may_be_stable`, an empty reply needs no commit of its own."""
        queue, pull_reply = self._queues.get(name), None
        if queue is not None and (puller := queue.pullers.get(node)) is not None:
            pull_reply, puller.reply = puller.reply, None
            if pull_reply is not None:
                pull_reply.waited_s = self._wall() - puller.opened_at
        is_empty = pull_reply is not None and not pull_reply.grants and not pull_reply.revoked
        self._end_wait(self._pulls[name].pop(node), pull_reply or PullReply(), is_stable=is_empty and may_be_stable)

    def _wait(self, reply: PendingReply, seconds: float, name: str, ids: list[str], expire: Callable[[], None]) -> None:
        timer = self._loop.call_later(seconds, expire, context=self._context)
        self._waits[reply] = _OpenWait(timer=timer, name=name, ids=ids, opened_at=self._loop.time())

    def _gather(self, reply: PendingReply, found: list[TaskEnd]) -> None:
        """Add outcomes to a long poll. Reply at once, or briefly wait for more if the poll covers many tasks.

        Several nodes run a batch, and each reports separately. Separate replies would also split the submitter's next
        batch, and each fragment costs its own commits.
        """
        wait = self._waits[reply]
        is_first = not wait.ends
        for end in found:
            wait.ends.setdefault(end.id, end)

        def send_reply() -> None:  # the commits of these outcomes began during the poll, which proves the leadership
            self._end_wait(reply, _bounded([*wait.ends.values()]), is_stable=True)

        if len(wait.ends) >= len(wait.ids) or len(wait.ids) < _GATHERED_IDS_MIN:
            self._end_wait(reply, _bounded([*wait.ends.values()]))
        elif is_first:
            wait.timer.cancel()
            delay_s = min(2 * (self._loop.time() - wait.opened_at), _GATHER_S_MAX)
            wait.timer = self._loop.call_later(delay_s, send_reply, context=self._context)

    def _end_wait(self, reply: PendingReply, value: Any, *, is_stable: bool = False) -> None:
        """Close a long poll, and queue its reply. `is_stable` marks a reply that needs no commit of its own."""
        wait = self._waits.pop(reply)
        wait.timer.cancel()
        for task_id in wait.ids:
            (watchers := self._watchers[wait.name, task_id]).remove(reply)
            if not watchers:
                del self._watchers[wait.name, task_id]
        (self._commits.stable_replies if is_stable else self._commits.replies).append((reply, _encode(value)))
        self._schedule_tick()


def _bounded(ends: list[TaskEnd]) -> list[TaskEnd]:
    """Truncate a list of outcomes to fit one message. The requester polls again for the rest."""
    size = 0
    for count, end in enumerate(ends):
        size += len(end.packed) + (len(_encode(end.error)) if end.error else 0)
        if size > _REPLY_BYTES_MAX:
            return ends[:count]
    return ends
