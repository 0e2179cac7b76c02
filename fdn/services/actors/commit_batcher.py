"""Group commit for actors: sends the commits of several actors to their partition's leader in one request.

Most of a commit's cost is the partition's write, whatever its size. The batcher is in one of three states:

- Quiet, with fewer than `busy_from` commits in flight: each commit is sent at once, alone.
- Busy: new commits collect in `_waiting`. Once few are in flight, they are flushed. If the last flush was large, the
  next state comes first.
- Waiting for callers (`_expected` is not 0): the callers that have just got replies will probably call again. The flush
  comes at `_expected` commits, or after the time that the last flush took. Without that wait, the callers split into
  ever smaller groups, each with writes of its own.

No commit waits for its flush longer than `_WAIT_S_MAX`. A batched commit has a future and no task. An actor has one
commit at a time, so no batch can reorder an actor's commits.
"""

import asyncio
import contextlib
import contextvars
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from fdn.errors import Error
from fdn.scopes.background import TaskSet
from fdn.services.actors.messages import CommitActors, pack
from fdn.services.partitions.tenant import partition_of

__all__ = ("CommitBatcher",)

_BUSY_COMMITS: Final = 8
_WAIT_S_MAX: Final = 0.1  # the longest wait for earlier commits, whose partition may have no leader
_COMMIT_BYTES_MAX: Final = 16 * 1024  # a larger commit is sent alone
_COMMITS_MAX: Final = 64  # in one request
_STORED: Final = b"\xc3"  # True, as MessagePack
_decode_results = msgspec.msgpack.Decoder(list[bool | None]).decode
# A commit that waits for its batch: (actor, encoded `CommitActor`, the future of its result).
_Waiting = tuple[str, bytes, "asyncio.Future[bool]"]


class CommitBatcher:
    """The commits of one actor class that are in flight, and those that wait for the next batch.

    Args:
        request_once: Sends a request once to the leader of an actor's partition.
        request_with_retry: Sends such a request, and retries until the leader has decided it.

    Attributes:
        busy_from: The number of commits in flight from which further commits wait.
    """

    def __init__(
        self,
        request_once: Callable[[str, bytes], Awaitable[bytes]],
        request_with_retry: Callable[[str, bytes], Awaitable[bytes]],
    ) -> None:
        self._request_once = request_once
        self._request_with_retry = request_with_retry
        self._loop = asyncio.get_running_loop()
        self.busy_from = _BUSY_COMMITS
        self._in_flight: set[str] = set()  # the actors whose commits the next batch waits for
        self._waiting: list[_Waiting] = []
        self._flushed_at = 0.0
        self._flushed = 0  # the number of commits in the last flush
        self._expected = 0  # while waiting for callers, the batch size that ends the wait; otherwise 0
        self._timer: asyncio.TimerHandle | None = None
        self._context = contextvars.Context()  # a shared request must not inherit one caller's deadline
        self._requests = TaskSet("fdn-actor-commits")

    def commit(self, actor: str, request: bytes) -> "asyncio.Future[bool]":
        """Store an encoded `CommitActor`. The result is False if the actor has another holder."""
        is_busy = self._expected or len(self._in_flight) >= self.busy_from
        if not is_busy or len(request) > _COMMIT_BYTES_MAX:
            return self._send_alone(actor, request)
        result: asyncio.Future[bool] = self._loop.create_future()
        self._waiting.append((actor, request, result))
        if len(self._waiting) == self._expected:
            self._flush()
        elif self._timer is None:
            self._flush_within(_WAIT_S_MAX)
        return result

    def close(self) -> None:
        """Cancel the requests. The caller must cancel the activations too."""
        self._waiting.clear()
        self._flush()
        for request in self._requests:
            request.cancel()

    def _on_ended(self, *ended: str) -> None:
        """Record that these actors' commits have ended. Once few are in flight, flush or schedule the next flush."""
        self._in_flight.difference_update(ended)
        if self._expected or len(self._in_flight) >= self.busy_from:
            return
        if self._flushed >= self.busy_from:
            self._expected = len(self._waiting) + self._flushed
            self._flush_within(min(self._loop.time() - self._flushed_at, _WAIT_S_MAX))
        elif self._waiting:
            self._flush()

    def _flush_within(self, seconds: float) -> None:
        at = self._loop.time() + seconds
        if self._timer is not None:
            at = min(at, self._timer.when())
            self._timer.cancel()
        self._timer = self._loop.call_at(at, self._on_overdue, context=self._context)

    def _on_overdue(self) -> None:
        """Flush at the timer, and stop waiting for the commits that are still in flight."""
        self._in_flight.clear()
        self._flush()

    def _flush(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._expected = 0
        self._flushed = len(self._waiting)
        self._flushed_at = self._loop.time()
        by_partition: dict[int, list[_Waiting]] = {}
        for each in self._waiting:
            self._in_flight.add(each[0])
            by_partition.setdefault(partition_of(each[0]), []).append(each)
        self._waiting.clear()
        for waiting in by_partition.values():
            for start in range(0, len(waiting), _COMMITS_MAX):
                self._requests.spawn(self._send(waiting[start : start + _COMMITS_MAX]))

    def _send_alone(self, actor: str, request: bytes) -> "asyncio.Task[bool]":
        async def send() -> bool:
            return await self._request_with_retry(actor, request) == _STORED

        self._in_flight.add(actor)
        task = self._requests.spawn(send())
        task.add_done_callback(lambda _: self._on_ended(actor), context=self._context)
        return task

    async def _send(self, batch: list[_Waiting]) -> None:
        """Send a batch once. Resend each commit without a result alone, which retries it or raises its own error."""
        results: list[bool | None] = [None] * len(batch)
        with contextlib.suppress(Error, msgspec.DecodeError):
            request = pack(CommitActors([msgspec.Raw(commit) for _, commit, _ in batch]))
            # All commits of a batch share one partition, so the first actor selects the leader.
            results = _decode_results(await self._request_once(batch[0][0], request))
        self._on_ended(*(actor for actor, _, _ in batch))
        for (actor, commit, future), result in zip(batch, results, strict=True):
            if future.done():
                continue
            if result is None:
                _chain(future, self._send_alone(actor, commit))
            else:
                future.set_result(result)


def _chain(future: "asyncio.Future[bool]", task: "asyncio.Task[bool]") -> None:
    """Pass a task's outcome on to a future, and the future's cancellation on to the task."""

    def on_done(_: object) -> None:
        if task.cancelled() or future.done():
            future.cancel()
        elif (error := task.exception()) is not None:
            future.set_exception(error)
        else:
            future.set_result(task.result())

    task.add_done_callback(on_done)
    future.add_done_callback(lambda _: task.cancel())
