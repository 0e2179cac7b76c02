"""The submitter's side of task requests: retries across failovers, batching, and waits for results.

On an asyncio port, the submissions of concurrent callers share one request, and so do their waits.

*Early waits* save a round trip. If all submitters of a name's previous batch awaited their results at once, the next
batch is sent together with a wait for its results. Such a wait may overtake its submission. So it covers only generated
ids, which no older task can have. It is trusted only if it reports a success; any other outcome is read again.

`_early_waits` also measures the submitters' behaviour. Every batch enters its generated ids there, even without an
early wait, and `wait` removes its own id. An id that is left just after the batch's reply was not awaited at once.
"""

import asyncio
import contextlib
import functools
import itertools
import math
from collections.abc import Iterator, Sequence
from typing import Any, Final, Self, TypeVar

import msgspec

from fdn.errors import (
    BadRequest,
    Conflict,
    DeadlineExceeded,
    Error,
    Overloaded,
    Unreachable,
)
from fdn.scopes.background import TaskSet
from fdn.services.tasks.face.submission import new_task_id
from fdn.services.tasks.requests import (
    INLINE_BYTES_MAX,
    PAGE_MAX,
    AwaitTasks,
    IdempotentTaskRequest,
    NewTask,
    PutTaskChunk,
    ReadTaskChunk,
    StoredFile,
    SubmitTasks,
    TaskEnd,
)
from fdn.services.tasks.submitting_run import running_task_var
from fdn.services.tasks.value_encoding import EncodedTask, choose_form, chunks_of, join_file_chunks, move_to_file
from fdn.system_requests.retry import with_retries
from fdn.system_requests.typed import Port, Request
from fdn.values.type_notes import may_have_notes, without_notes

__all__ = ("TaskSender",)

_A = TypeVar("_A")
# A request that has timed out is retried only if at least this much time is left.
_RETRY_TIMEOUT_S_MIN: Final = 1.0
_BACKOFF_S: Final = 0.2
_LOST_NODES_MAX: Final = 3
# With more background tasks than this, new polls are delayed, and no early wait is sent.
_POLLS_UNPACED: Final = 256
# A poll is followed by a sleep if more ids remain than `_IDS_UNPACED`, plus `_IDS_PER_END` for each outcome.
_IDS_UNPACED: Final = 64
_IDS_PER_END: Final = 4
_PACE_S: Final = 0.02
# length of an early wait's first poll; short, because a node keeps it open even if no caller wants the result
_EARLY_WAIT_S: Final = 0.5
_BATCH_BYTES_MAX: Final = 512 * 1024
# The futures of the waiting callers, by task id.
_Waiters = dict[str, list["asyncio.Future[TaskEnd]"]]
# a task, the future of its stored id, and whether its id is generated
_Queued = tuple[NewTask, "asyncio.Future[str]", bool]


class TaskSender:
    """Sends the task requests of one port. On an asyncio port, concurrent calls share a request."""

    def __init__(self, port: Port) -> None:
        self._port = port
        # By task name. A name is present here, or in `_waits`, exactly while a background task is due to send its
        # entries.
        self._submissions: dict[str, list[_Queued]] = {}
        # the running uploads of queued submissions, by the future of the stored id
        self._uploads: dict[asyncio.Future[str], asyncio.Task[None]] = {}
        # the early wait of each task in the batch just sent, or None without one; by name and id
        self._early_waits: dict[tuple[str, str], asyncio.Future[TaskEnd] | None] = {}
        self._awaited_name = ""  # the last name whose submitters have all awaited their results at once
        self._waits: dict[str, _Waiters] = {}
        self._background = TaskSet("fdn-tasks-send")

    @classmethod
    def of(cls, port: Port) -> Self:
        """Return the port's sender."""
        return port.cached_handle(cls, cls)

    async def send_request(self, request: Request[_A], timeout_s: float | None = None) -> _A:
        """Send a request. Retry it if a client's node is lost, or if the node gives up before the port's timeout.

        Unlike `Port.send_request`, it gives each of three further nodes the whole timeout, so a submission outlasts a
        restart. An idempotent request gets its request id here, so that all attempts share it.
        """
        # `order` is the request id.
        if isinstance(request, IdempotentTaskRequest):
            request.order = new_task_id()
        ends_at = self._port.steady() + (timeout_s or self._port.timeout_s)
        self._port.declare_retried(request.NAME)
        losses = itertools.count(1)

        def is_unanswered(error: Error) -> bool:
            """Return whether to retry after an error. After a timeout, also shorten `timeout_s` to the time left."""
            nonlocal timeout_s
            if isinstance(error, DeadlineExceeded):
                timeout_s = ends_at - self._port.steady() - _BACKOFF_S
                return timeout_s >= _RETRY_TIMEOUT_S_MIN
            return isinstance(error, Unreachable) and next(losses) <= _LOST_NODES_MAX

        return await with_retries(
            lambda: self._port.send_once(request, timeout_s), _BACKOFF_S, when=is_unanswered, clock=self._port
        )

    async def submit(self, name: str, task: NewTask, *, has_generated_id: bool = False) -> str:
        """Store one task, and return its id, or the id of the task into which it has merged."""
        # `blocks` marks a port of the blocking API, whose calls are not batched.
        if self._port.blocks:
            task.keeps_id = not has_generated_id
            return (await self.submit_all(name, [task]))[0]
        task.headers = task.headers and await self._port.own_headers(task.headers)
        return await self.enqueue(name, task, has_generated_id)

    def enqueue(self, name: str, task: NewTask, has_generated_id: bool = False) -> "asyncio.Future[str]":
        """Queue a task behind its name's earlier submissions on an asyncio port. Return the future of its stored id."""
        stored: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        task.keeps_id = not has_generated_id
        if _size_of(task) > INLINE_BYTES_MAX:
            has_generated_id = False  # a large task gets no early wait
            upload = self._uploads[stored] = self._background.spawn(self._upload_queued(name, task, stored))
            upload.add_done_callback(lambda _: self._uploads.pop(stored))
            stored.add_done_callback(lambda _: upload.cancel())
        is_first = name not in self._submissions
        self._submissions.setdefault(name, []).append((task, stored, has_generated_id))
        if is_first:  # only after the append, because an eager task factory starts the coroutine at once
            self._background.spawn(self._send_submissions(name))
        return stored

    async def submit_all(self, name: str, tasks: Sequence[NewTask]) -> list[str]:
        """Store tasks in order, each after the upload of its large arguments, and return their ids."""
        if earlier := self._submissions.get(name):
            await asyncio.wait([stored for _, stored, _ in earlier])
        for task in tasks:
            task.headers = task.headers and await self._port.own_headers(task.headers)
            if _size_of(task) > INLINE_BYTES_MAX:
                await self._upload(name, task)
        ids = []
        for start, end in _batches(tasks):
            ids += await self._send_tasks(name, tasks[start:end])
        return ids

    async def stored_form(self, packed: bytes) -> bytes:
        """Return a value with its notes if the cluster may store them, and otherwise its plain form."""
        return packed if not may_have_notes(packed) or await self._may_note() else without_notes(packed)

    async def choose_form(self, task: NewTask) -> NewTask:
        """Give a submission the arguments that the cluster may store, and return it."""
        return choose_form(task, _is_undecided(task) and await self._may_note())

    async def _may_note(self) -> bool:
        """Ask the cluster's gate. Like a request, that outlasts the loss of a client's node."""
        return await with_retries(
            self._port.may_note,
            _BACKOFF_S,
            when=lambda error: isinstance(error, Unreachable),
            tries_max=1 + _LOST_NODES_MAX,
            clock=self._port,
        )

    async def _send_tasks(self, name: str, tasks: Sequence[NewTask]) -> list[str]:
        for task in filter(_is_undecided, tasks):
            await self.choose_form(task)
        # A node of 0.6.0 refuses the fields that it does not know.
        has_new_fields = (it.parent or it.keeps_id or it.origin or it.loose_options for it in tasks)
        if not self._port.is_local and any(has_new_fields) and not await self._may_note():
            tasks = [
                msgspec.structs.replace(it, parent="", keeps_id=False, origin="", loose_options=()) for it in tasks
            ]
        return await self.send_request(SubmitTasks(name, list(tasks)))

    async def _upload(self, name: str, task: NewTask) -> None:
        """Move a task's large arguments into a stored file."""
        content = move_to_file(task, _is_undecided(task) and await self._may_note())
        if task.file is not None:
            for index, data in chunks_of(content):
                await self.send_request(PutTaskChunk(name, task.file, index, data))

    async def _upload_queued(self, name: str, task: NewTask, stored: "asyncio.Future[str]") -> None:
        try:
            await self._upload(name, task)
        except Exception as error:
            _settle(stored, error)
        except asyncio.CancelledError:
            stored.cancel()
            raise

    async def download(self, name: str, file: StoredFile) -> bytes:
        """Return the content of a file."""
        return join_file_chunks(
            file, [await self.send_request(ReadTaskChunk(name, file, index)) for index in range(file.chunks)]
        )

    async def wait(self, name: str, task_id: str, timeout_s: float | None) -> TaskEnd | None:
        """Wait for a task's outcome. Return None after `timeout_s`."""
        ends_at = math.inf if timeout_s is None else self._port.steady() + timeout_s
        # a short wait skips the batching, so that it still gets one reply
        if self._port.blocks or (timeout_s is not None and timeout_s < 1):
            return next(iter(await self.poll(name, [task_id], ends_at)), None)
        early = self._early_waits.pop((name, task_id), None)
        if early is not None and not (early.done() and early.exception()):
            end = await (early if timeout_s is None else _within(early, timeout_s))
            if end is None or end.state == "succeeded":
                return end
        ended: asyncio.Future[TaskEnd] = asyncio.get_running_loop().create_future()
        is_first = name not in self._waits
        self._waits.setdefault(name, {}).setdefault(task_id, []).append(ended)
        if is_first:
            self._background.spawn(self._send_waits(name))
        return await (ended if timeout_s is None else _within(ended, ends_at - self._port.steady()))

    async def poll(self, name: str, ids: list[str], ends_at: float, *, once: bool = False) -> list[TaskEnd]:
        """Long-poll until a task in `ids` has ended, and return the outcomes.

        Return an empty list at `ends_at`, or with `once` after one long poll.
        """
        poll = functools.partial(AwaitTasks, name, ids)
        return await self._port.watch(poll, lambda ends: ends or once, timeout_s=ends_at - self._port.steady())

    async def _send_submissions(self, name: str) -> None:
        """Send a name's queued submissions, one request at a time. Those that arrive meanwhile form the next batch."""
        waiting = self._submissions[name]
        running_task_var.set(None)  # the batches also hold the submissions of other code
        try:
            while waiting:
                _, end = next(_batches([task for task, _, _ in waiting[: PAGE_MAX + 1]]))
                if self._uploads:  # no task overtakes one whose arguments are on their way
                    if upload := self._uploads.get(waiting[0][1]):
                        await asyncio.wait([upload])
                        continue
                    end = next((it for it in range(end) if waiting[it][1] in self._uploads), end)
                # Leave out the submissions whose callers were cancelled: their futures are done.
                if batch := [each for each in waiting[:end] if not each[1].done()]:
                    await self._send_with_waits(name, batch)
                del waiting[:end]
        finally:
            for _, stored, _ in self._submissions.pop(name):
                stored.cancel()

    async def _send_with_waits(self, name: str, batch: list[_Queued]) -> None:
        """Send a batch, with an early wait if the submitters of the previous batch would have used one."""
        loop = asyncio.get_running_loop()
        ids = [task.id for task, _, has_generated_id in batch if has_generated_id]
        is_early = name == self._awaited_name and len(self._background) < _POLLS_UNPACED
        waiters: _Waiters = {task_id: [loop.create_future()] for task_id in ids} if is_early else {}
        self._early_waits.update({(name, task_id): waiters[task_id][0] if waiters else None for task_id in ids})
        if waiters:
            self._watch(name, waiters, is_early=True)
        try:
            await self._send_batch(name, batch)
        finally:
            if ids and not loop.is_closed():
                # deferred, so that the submitters can claim their waits first
                loop.call_soon(self._drop_unused_waits, name, ids)

    def _drop_unused_waits(self, name: str, ids: list[str]) -> None:
        """Cancel the early waits that no submitter has claimed, and decide whether the next batch gets any."""
        unused = [self._early_waits.pop((name, task_id)) for task_id in ids if (name, task_id) in self._early_waits]
        self._awaited_name = "" if unused else name
        for early in filter(None, unused):
            early.cancel()  # which also keeps the error of a failed poll out of the log

    async def _send_batch(self, name: str, batch: list[_Queued]) -> None:
        """Submit a batch, and resolve the future of each submission."""
        failure: Exception | None = None
        ids = [""] * len(batch)
        try:
            ids = await self._send_tasks(name, [task for task, _, _ in batch])
        except Exception as error:
            failure = error
        # bisect the batch, so that only the refused tasks fail
        if len(batch) > 1 and isinstance(failure, Conflict | BadRequest | Overloaded):
            await self._send_batch(name, batch[: len(batch) // 2])
            await self._send_batch(name, batch[len(batch) // 2 :])
            return
        for (_, stored, _), task_id in zip(batch, ids, strict=True):
            _settle(stored, failure or task_id)

    async def _send_waits(self, name: str) -> None:
        """Start the polls for a name's queued waits, one for each page of ids."""
        if (excess := len(self._background) - _POLLS_UNPACED) > 0:  # a node limits one caller's open requests
            await asyncio.sleep(excess * _PACE_S)
        waiting = list(self._waits.pop(name).items())
        for start in range(0, len(waiting), PAGE_MAX):
            self._watch(name, dict(waiting[start : start + PAGE_MAX]))

    def _watch(self, name: str, waiters: _Waiters, *, is_early: bool = False) -> None:
        """Poll for a batch of tasks until none of its callers waits any more."""
        task = self._background.spawn(self._poll_for(name, waiters, is_early))
        futures = [future for each in waiters.values() for future in each]

        def follow_one(_: object = None) -> None:
            """Watch one unfinished future at a time, and cancel the poll when all are done."""
            while futures and futures[-1].done():
                futures.pop()
            if futures:
                futures[-1].add_done_callback(follow_one)
            else:
                task.cancel()

        follow_one()

    async def _poll_for(self, name: str, waiters: _Waiters, is_early: bool) -> None:
        failure: Exception = Error("the wait for a task's result was interrupted")
        try:
            if is_early:
                with contextlib.suppress(Error):  # the polls below retry through an outage, or raise the error again
                    request = AwaitTasks(name, list(waiters), _EARLY_WAIT_S)
                    _settle_ends(waiters, await self._port.send_once(request, _EARLY_WAIT_S + self._port.timeout_s))
            while ids := [task_id for task_id, each in waiters.items() if not all(map(asyncio.Future.done, each))]:
                ends = await self.poll(name, ids, math.inf, once=True)
                _settle_ends(waiters, ends)
                # Each poll makes the leader read all polled tasks, so sleep after a poll that returned few outcomes.
                if len(waiters) > _IDS_UNPACED + _IDS_PER_END * len(ends):
                    await asyncio.sleep(_PACE_S)
        except Exception as error:
            failure = error
        finally:
            for future in itertools.chain.from_iterable(waiters.values()):
                _settle(future, failure)


async def _within(ended: "asyncio.Future[TaskEnd]", timeout_s: float) -> TaskEnd | None:
    timer = ended.get_loop().call_later(timeout_s, _settle, ended, None)
    try:
        return await ended
    finally:
        timer.cancel()


def _settle_ends(waiters: _Waiters, ends: list[TaskEnd]) -> None:
    for end in ends:
        for future in waiters.pop(end.id, ()):
            _settle(future, end)


def _settle(future: "asyncio.Future[Any]", outcome: object) -> None:
    if future.done():
        return
    if isinstance(outcome, Exception):
        future.set_exception(outcome)
    else:
        future.set_result(outcome)


def _is_undecided(task: NewTask) -> bool:
    """Return whether a submission has two forms, between which `choose_form` has yet to choose."""
    return isinstance(task, EncodedTask) and bool(task.noted)


def _size_of(task: NewTask) -> int:
    """Return the size of the larger form of a submission's arguments."""
    return len((isinstance(task, EncodedTask) and task.noted) or task.packed)


def _batches(tasks: Sequence[NewTask]) -> Iterator[tuple[int, int]]:
    """Split tasks into batches that fit one request, and yield the start and end index of each."""
    start = size = 0
    for place, task in enumerate(tasks):
        if place - start == PAGE_MAX or size > _BATCH_BYTES_MAX:
            yield start, place
            start, size = place, 0
        size += _size_of(task) + len(task.parameters)
        size += len(msgspec.msgpack.encode(task.filled)) if task.filled else 0
    if tasks:
        yield start, len(tasks)
