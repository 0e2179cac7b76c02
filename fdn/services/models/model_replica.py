"""One version of a model on this node: its loading and unloading, its request queue, and its batch loop.

One task loads the model, runs one batch at a time, and unloads it. If a batch raises, it is bisected until the
exception belongs to one input, so a bad input fails only its own request.

`state` is what the cluster sees. `ModelsPart` in `fdn.services.models.part` drives the scaling:

- `unloaded`: `load`, or the first request, starts the task.
- `loading`: requests wait. An isolated model returns to this state when its worker process has ended. A request with
  `load_wait_s` is declined if the load takes longer.
- `loaded`: batches run.
- `leaving`: set by the part, so that routers choose other replicas. Batches still run. The part then calls `unload`, or
  sets `loaded` again.
- `failed`: the load has raised, and requests fail at once. The part calls `load` again at `retry_at`, and the state
  stays until a load succeeds.

A job's *size* is its input's length in tokens. Invariant: `_work[sender]` is the total size of that sender's jobs in
`_senders`. `infer` adds a job and removes it, so code that changes a `size` in between must adjust `_work`.
"""

import asyncio
import collections
import contextlib
import contextvars
import ctypes
import gc
import inspect
import logging
import traceback
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence, Sized
from pathlib import Path
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest, Error, Overloaded, Unreachable
from fdn.messages.interceptors import FunctionRun
from fdn.messages.own_buffers import with_own_buffers
from fdn.messages.payloads import decode
from fdn.runner.function_executor import FunctionExecutor
from fdn.runner.function_runner import Runner
from fdn.scopes.background import start_task
from fdn.scopes.process_exits import contain_exits
from fdn.services.models.batching import estimated_size, next_batch
from fdn.services.models.declaration import DeclaredModel
from fdn.services.models.isolation import IsolatedModel
from fdn.services.models.placement import cost_of
from fdn.services.models.requests import Inference, InferenceReply
from fdn.services.models.settings import ModelSettings
from fdn.services.models.votes import fingerprint
from fdn.values.backoff import Backoff
from fdn.values.exception_reports import summary_of

__all__ = ("ModelReplica",)

_log = logging.getLogger(__name__)
_SPEED_DECAY: Final = 0.7  # decay of the moving average of the speed, per batch
_SPEED_STALE_S: Final = 10.0  # after this idle time, a slow replica takes a request and is measured again
_OVERDUE_S: Final = 1.0  # without a measured speed, a batch counts as overdue after this time
_BACKOFF: Final = Backoff(2.0, 60.0)
_CAUSES_MAX: Final = 8
# stands for the step after a generator's last one
_END: Final = object()


class _InferenceJob:
    """One input, and the results that its caller has yet to read."""

    __slots__ = ("body", "changed", "error", "is_done", "is_estimated", "is_used", "items", "size", "value")

    def __init__(self, body: msgspec.Raw, value: Any) -> None:
        self.body = body  # the input as it was sent
        self.value = value  # a copy of the declared type, which the model may change
        self.is_used = False  # whether a run has received `value`
        self.size = 0  # 0 until the model is loaded, if its `size` is needed
        self.is_estimated = True  # until an isolated model has measured it
        self.items: list[Any] = []
        self.error: BaseException | None = None
        self.is_done = False
        self.changed = asyncio.Event()

    def end(self, error: BaseException | None = None) -> None:
        if not self.is_done:
            self.is_done, self.error = True, error
            self.changed.set()


class ModelReplica:
    """One model replica. Use it only on the user's event loop.

    The model's plain (non-async) methods run on one dedicated thread, except `size`, which runs on the loop.

    Attributes:
        state: One of `placement.STATES`.
        counts: The counters of `ReplicaInfo`, by field.
        waiting: The requests that wait for a batch, the oldest first.
        running: The requests of the running batch.
        used_at: The loop time at which the replica was last loaded or used.
        error: Why the last load failed, or empty.
        retry_at: The loop time of the next load after a failure.
    """

    def __init__(
        self,
        model: DeclaredModel,
        settings: ModelSettings,
        node_name: str,
        fetch: Callable[[bool], Awaitable[Path]] | None,
        on_change: Callable[[], None],
        runner: Runner,
    ) -> None:
        self.model = model
        self.state = "unloaded"
        self.counts = collections.Counter[str]()
        # a dict as an ordered set
        self.waiting: dict[_InferenceJob, None] = {}
        self.running: Sequence[_InferenceJob] = ()
        self.used_at = self.retry_at = self.loading_since = 0.0
        self.error = ""
        self.label = f"model {model.name}" + (model.version and f" version {model.version}") + f" on {node_name}"
        # `fetch` returns the path of the weights, and is told whether the last load has failed. It is None without
        # weights.
        self._settings, self._fetch, self._on_change = settings, fetch, on_change
        self._decoder, self._streams = model.input_decoder(), model.streams
        self._loop = asyncio.get_running_loop()
        self._instance: Any = None
        self._runner = runner
        self._executor: FunctionExecutor  # while the model is in memory
        self._isolated: IsolatedModel | None = None
        self._task: asyncio.Task[None] | None = None
        self._wake = asyncio.Event()
        self._state_changed = asyncio.Event()
        self._is_wanted = False
        self._is_outdated = False  # whether the weights have been replaced since the load began
        self._has_returned_rows = False  # whether a result has proved that the model's tuples hold rows
        # the sending node of each request that waits or runs
        self._senders: dict[_InferenceJob, str] = {}
        self._work = collections.Counter[str]()  # the total size of the requests, by sending node
        # `_seconds` and `_tokens` are decaying sums over the batches, whose ratio is the speed. `_began_at` is the
        # start of the running batch, and `_stepped_at` the time of its last progress.
        self._seconds = self._tokens = self._began_at = self._stepped_at = 0.0
        self._retry_s = _BACKOFF.first_s

    @property
    def request_count(self) -> int:
        """The number of requests that wait or run."""
        return len(self._senders)

    @property
    def unit_s(self) -> float:
        """The recent seconds per token, or 0 if unknown. A batch that takes longer than expected raises the value."""
        measured = self._seconds / self._tokens if self._tokens else 0.0
        running_s = self._loop.time() - self._began_at
        if self.running and (measured or running_s > _OVERDUE_S):
            return max(measured, running_s / (len(self.running) * self.running[-1].size))
        return measured

    @property
    def no_progress_s(self) -> float:
        """The seconds for which the running batch has given neither a result nor an item."""
        return self._loop.time() - self._stepped_at if self.running else 0.0

    def size_of(self, body: msgspec.Raw) -> int | None:
        """Return the size of an encoded input, or None if that needs the model and the model is not loaded.

        Raises:
            BadRequest: The input does not fit the annotation of `run`.
        """
        return self._measure(self._typed(body))

    def cost(self, size: float, best_unit_s: float) -> float:
        """Return the replica's work with one more input, in the units of the fastest replica."""
        return cost_of(self._total_work() + size, self.unit_s, best_unit_s)

    def load(self) -> None:
        """Begin to load the model, unless it is loaded or loading."""
        self._is_wanted = True
        if self._task is None:
            self._task = start_task(self._run_lifecycle(), self._loop, name="fdn-model", context=contextvars.Context())
            self.loading_since = self._loop.time()
            if self.state != "failed":
                self.set_state("loading")

    def unload(self) -> None:
        """Unload the model as soon as no request waits."""
        self._is_wanted = False
        self._wake.set()

    def reload(self) -> None:
        """If the model is in memory, unload it after the running batch, and load it again."""
        self._is_outdated = True
        self._wake.set()

    def set_state(self, state: str) -> None:
        """Change the state that the cluster sees."""
        if state != self.state:
            self.state = state
            self._state_changed.set()
            self._on_change()

    async def close(self) -> None:
        """End the replica. A method that still runs on the thread is not awaited."""
        self.unload()
        if (task := self._task) is not None:
            if self._instance is None or self.running or self.waiting:
                task.cancel()
            await asyncio.wait([task])

    async def infer(self, inference: Inference, sender: str) -> AsyncGenerator[InferenceReply]:
        """Queue one input, and yield its result, or each generated item.

        If the replica has more work than `Inference.cost_max`, it yields one reply with `is_declined` instead. It also
        declines if its load outlasts `Inference.load_wait_s`.

        Raises:
            Unreachable: The model failed to load.
            Overloaded: The queue is full.
        """
        if inference.load_wait_s and self.state in ("unloaded", "loading"):
            await self._wait_for_load(inference.load_wait_s)
            if self.state == "loading":
                yield InferenceReply(is_declined=True, is_loading=True)
                return
        if self.state == "failed":
            raise self._not_loaded()
        if inference.streams != self._streams:
            hint = "give a model that generates items a name of its own"
            raise Unreachable(f"{self.label} {'generates' if self._streams else 'does not generate'} items", hint=hint)
        if self.request_count >= self._settings.requests_max:
            message = f"{self.label} holds {self.request_count} requests (models.requests_max)"
            raise Overloaded(message, hint="call less often, or allow more replicas")
        job = _InferenceJob(inference.value, self._typed(inference.value))
        job.size = self._measure(job.value) or 0
        # After a long idle time, the measured speed is forgotten, and the replica does not decline.
        is_stale = not (self.request_count or self.running) and self._loop.time() - self.used_at > _SPEED_STALE_S
        if (
            inference.cost_max
            and not is_stale
            and self.cost(job.size, inference.best_unit_s) > max(inference.cost_max, job.size)
        ):
            yield self._reply(job, sender, is_declined=True)
            return
        if is_stale:
            self._seconds = self._tokens = 0.0
        self.waiting[job], self._senders[job] = None, sender
        self._work[sender] += job.size
        self.load()
        self._wake.set()
        try:
            sent = 0
            while not job.is_done or sent < len(job.items):
                if sent == len(job.items):
                    job.changed.clear()
                    await job.changed.wait()
                else:
                    sent += 1
                    yield self._reply(job, sender, job.items[sent - 1])
            if job.error is not None:
                self.counts["failed"] += 1
                raise job.error
        finally:
            self.counts["requests"] += 1
            job.end()
            self.waiting.pop(job, None)
            del self._senders[job]
            self._work[sender] -= job.size
            if not self._work[sender]:
                del self._work[sender]
            self.used_at = self._loop.time()

    def _reply(self, job: _InferenceJob, sender: str, value: Any = None, is_declined: bool = False) -> InferenceReply:
        # The fourth field is `others`: the work of all other senders, which the sender's router cannot know.
        return InferenceReply(value, is_declined, job.size, self._total_work() - self._work[sender], self.unit_s)

    def _total_work(self) -> int:
        """Return the total size of all requests. A cancelled request counts while its batch still runs."""
        return self._work.total() + sum(job.size for job in self.running if job not in self._senders)

    def _typed(self, body: msgspec.Raw) -> Any:
        """Decode an input as the type that `run` declares."""
        try:
            return decode(body, self._decoder)
        except BadRequest as error:
            hint = "pass one input for each call, of the type in the list that `run` takes"
            raise BadRequest(f"model {self.model.name}: {error.message}", hint=hint) from None

    def _measure(self, value: Any) -> int | None:
        if self.model.isolated or not callable(self.model.method("size")):
            return estimated_size(value)
        return None if self._instance is None else max(1, round(self._instance.size(value)))

    # -- loading and unloading

    async def _wait_for_load(self, limit_s: float) -> None:
        """Begin to load, and wait until the load has ended or has lasted `limit_s`."""
        self.load()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(self.loading_since + limit_s):
                while self.state == "loading":
                    self._state_changed.clear()
                    await self._state_changed.wait()

    async def _run_lifecycle(self) -> None:
        """Load the model, run batches while it is wanted or has requests, and unload it."""
        self._executor = FunctionExecutor(self._runner, f"model-{self.model.name}", threads=1)
        self._isolated = IsolatedModel(self.model, self._runner) if self.model.isolated else None
        try:
            is_loaded = await self._load()
            while is_loaded and not self._is_outdated and (self._is_wanted or self.waiting):
                if self.waiting:
                    await self._run_next()
                else:
                    self._wake.clear()
                    await self._wake.wait()
                is_loaded = await self._reload_if_lost()
            if is_loaded:
                await self._unload()
        finally:
            self._executor.end_threads()
            if self._isolated is not None:
                await self._isolated.close()
            self._instance = self._task = None
        if self.waiting or (is_loaded and self._is_wanted):  # after `reload`, or a request during the unloading
            self.load()

    async def _reload_if_lost(self) -> bool:
        """Load an isolated model again if its process has ended. Return whether the model is loaded."""
        if self.error or self._isolated is None or not self._isolated.is_lost:
            return not self.error
        self.loading_since = self._loop.time()
        self.set_state("loading")
        return await self._load()

    async def _load(self) -> bool:
        """Fetch the weights and load the model. On failure, fail all waiting requests, and return False."""
        self._is_outdated = False
        try:
            weights = () if self._fetch is None else (await self._fetch(bool(self.error)),)
            instance = self._isolated or await self._invoke(self.model.target)
            if self._isolated or self.model.method("load") is not None:
                await self._invoke(instance.load, *weights)
        except Exception as error:
            reason = str(error) if isinstance(error, Error) else summary_of(error)
            if (reason := reason[:1000]) != self.error:
                _log.error("%s failed to load: %s", self.label, reason, exc_info=not isinstance(error, Error))
            _clear_frames(error)
            self.error, self.retry_at = reason, self._loop.time() + self._retry_s
            self._retry_s = _BACKOFF.after(self._retry_s)
            while self.waiting:
                self.waiting.popitem()[0].end(self._not_loaded())
            self.set_state("failed")
            return False
        self._instance, self.error, self._retry_s, self.used_at = instance, "", _BACKOFF.first_s, self._loop.time()
        self.counts["loads"] += 1
        for job in [job for job in self.waiting if not job.size]:
            try:
                job.size = self._measure(job.value) or 1
                self._work[self._senders[job]] += job.size
            except Exception as error:
                del self.waiting[job]
                job.end(error)
        _log.info("%s is loaded after %.1f s", self.label, self.used_at - self.loading_since)
        self.set_state("loaded")
        return True

    async def _unload(self) -> None:
        instance, self._instance = self._instance, None
        self.set_state("unloaded")
        if self.model.method("unload") is not None:
            try:
                await self._invoke(instance.unload)
            except Exception:
                _log.exception("%s failed to unload", self.label)
        # Drop the last reference, so that the collection below frees the model.
        del instance
        await self._invoke(_release_memory)
        _log.info("%s is unloaded", self.label)

    def _not_loaded(self) -> Unreachable:
        return Unreachable(f"{self.label} failed to load: {self.error}", hint="`fdn model ls` shows each replica")

    async def _invoke(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Run a coroutine function on the loop, and any other function on the model's thread."""
        return await contain_exits(self._executor.run(None, function, arguments))

    # -- batches

    async def _run_next(self) -> None:
        if self._isolated is not None and callable(self.model.method("size")):
            await self._measure_isolated(self._isolated)
        jobs, model = list(self.waiting), self.model
        if not jobs:
            return
        chosen = next_batch([job.size for job in jobs], model.batch_tokens, model.batch_max, model.padding)
        self.running = [jobs[index] for index in chosen]
        for job in self.running:
            del self.waiting[job]
        await self._run_bisecting(self.running)
        self.running = ()
        await asyncio.sleep(0)  # an `async def run` need not have yielded to the loop

    async def _measure_isolated(self, isolated: IsolatedModel) -> None:
        """Replace the estimated sizes with the isolated model's own.

        If `size` crashes the process, the estimates stay.
        """
        jobs = [job for job in self.waiting if job.is_estimated]
        try:
            sizes = await isolated.sizes([job.value for job in jobs]) if jobs else []
        except Error:
            sizes = [job.size for job in jobs]
        for job, size in zip(jobs, sizes, strict=True):
            job.is_estimated = False
            if isinstance(size, Exception):
                self.waiting.pop(job, None)
                job.end(size)
            elif job in self.waiting:
                self._work[self._senders[job]] += size - job.size
                job.size = size

    async def _run_bisecting(self, jobs: Sequence[_InferenceJob]) -> None:
        """Run a batch. After an exception, run each half, until the exception belongs to one input."""
        if not (jobs := [job for job in jobs if not job.is_done]):
            return
        if not await self._reload_if_lost():
            for job in jobs:
                job.end(self._not_loaded())
            return
        # A batch is sorted by size, and every input is padded to the last, longest one.
        padded = len(jobs) * jobs[-1].size
        self._began_at = self._stepped_at = self._loop.time()
        self.counts.update(batches=1, batched=len(jobs), tokens=sum(job.size for job in jobs), padded_tokens=padded)
        self.counts["batch_max"] = max(self.counts["batch_max"], len(jobs))
        try:
            await contain_exits(self._generate(jobs) if self._streams else self._run(jobs))
        except Exception as error:
            _clear_frames(error)
            if len(jobs) == 1:
                jobs[0].end(error)
                return
        else:
            self._seconds = self._seconds * _SPEED_DECAY + self._loop.time() - self._began_at
            self._tokens = self._tokens * _SPEED_DECAY + padded
            return
        await self._run_bisecting(jobs[: len(jobs) // 2])
        await self._run_bisecting(jobs[len(jobs) // 2 :])

    def _fresh_inputs(self, jobs: Sequence[_InferenceJob]) -> list[Any]:
        """Return the inputs for a run. An input that an earlier run may have changed is decoded again."""
        for job in jobs:
            if job.is_used:
                job.value = self._typed(job.body)
                self._measure(job.value)  # `size` may store its tokens in the input
            job.is_used = True
        return [job.value for job in jobs]

    async def _run(self, jobs: Sequence[_InferenceJob]) -> None:
        about = FunctionRun("model", self.model.name)
        inputs = self._fresh_inputs(jobs)
        if self._isolated is None:
            results = await self._executor.run(about, self._instance.run, (inputs,))
        else:
            results = await self._isolated.run(about, inputs)
        for job, result in self._paired(jobs, results):
            if not isinstance(result, Exception):
                job.items.append(with_own_buffers(result))  # the next batch may overwrite the model's buffers
            job.end(result if isinstance(result, Exception) else None)

    async def _generate(self, jobs: Sequence[_InferenceJob]) -> None:
        """Run a generator batch step by step, until each of its requests has ended."""
        run: Any = self._instance.run if self._isolated is None else self._isolated.generate
        steps = run(self._fresh_inputs(jobs))
        is_async, position = inspect.isasyncgen(steps), 0
        try:
            while not all(job.is_done for job in jobs):
                step = await (anext(steps, _END) if is_async else self._invoke(next, steps, _END))
                for job, item in self._paired(jobs, [None] * len(jobs) if step is _END else step):
                    if not job.is_done:
                        self._take_item(job, item, position)
                position, self._stepped_at = position + 1, self._loop.time()
                if is_async:
                    await asyncio.sleep(0)
        finally:
            if is_async:
                await steps.aclose()
            # After a cancellation the thread may still be in a step, and a running generator cannot be closed.
            elif not self._executor.stats()["running"]:
                await self._invoke(steps.close)

    def _take_item(self, job: _InferenceJob, item: Any, position: int) -> None:
        """Give a job the item of step `position`. None ends its stream, and an exception fails it."""
        if isinstance(item, Exception):
            job.end(item)
        elif position < len(job.items):  # a rerun after another input's failure must repeat the items already sent
            if fingerprint(item) != fingerprint(job.items[position]):
                message = f"{self.label}: another input broke the batch, and a second run generated other items"
                job.end(Error(message, hint="yield an exception in the place of a bad input's item", transient=True))
        elif item is None:
            job.end()
        elif position >= self._settings.items_max:
            job.end(Error(f"{self.label} generated {position} items for one input", hint="raise models.items_max"))
        else:
            job.items.append(with_own_buffers(item))
            job.changed.set()

    def _paired(self, jobs: Sequence[_InferenceJob], results: Any) -> list[tuple[_InferenceJob, Any]]:
        """Pair each job with its result, or raise if the model has not returned one result for each input."""
        is_list = hasattr(results, "__len__") and not _is_no_list(results)
        if not is_list or len(results) != len(jobs):
            given = f"{len(results)} results" if is_list else f"a {type(results).__name__}"
            hint = "return or yield a list with one entry for each input; for a table, its rows"
            raise Error(f"{self.label}: `run` gave {given} for a batch of {len(jobs)}", hint=hint)
        if isinstance(results, tuple) and not self._has_returned_rows:
            # `return labels, scores` fits a batch of two. The halves of the batch tell columns from rows.
            if len(jobs) > 1 and _is_square(results) and not any(job.items for job in jobs):
                raise ValueError("the tuple may hold columns")
            self._has_returned_rows = True
        return list(zip(jobs, results, strict=True))


def _is_square(results: tuple[Any, ...]) -> bool:
    """Return whether each entry is as long as the tuple. An array without dimensions has no length."""
    return all(isinstance(it, Sized) and getattr(it, "ndim", 1) and len(it) == len(results) for it in results)


def _is_no_list(results: Any) -> bool:
    """Return whether a value with a length iterates over characters, keys or columns, or in no order."""
    # `columns` marks a data frame, and `_fields` a named tuple.
    if isinstance(results, str | bytes | set | frozenset) or hasattr(results, "columns") or hasattr(results, "_fields"):
        return True
    return hasattr(results, "keys") and getattr(results, "ndim", 0) != 1  # a series iterates over its values


def _clear_frames(error: BaseException | None) -> None:
    """Keep a stored error from holding the model and its batch in memory."""
    for _ in range(_CAUSES_MAX):
        if error is not None:
            traceback.clear_frames(error.__traceback__)
            error = error.__cause__ or error.__context__


def _release_memory() -> None:
    """Collect the model's cycles, and let glibc return its free pages to the system."""
    gc.collect()
    with contextlib.suppress(AttributeError, OSError):
        ctypes.CDLL(None).malloc_trim(0)
