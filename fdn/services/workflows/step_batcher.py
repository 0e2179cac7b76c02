"""Batching of step records: the steps that several workflows finish in one loop iteration share one request."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final

import msgspec

from fdn.errors import Error
from fdn.services.tasks.messages import RecordRuns, RecordSteps, ToTaskLeader

__all__ = ("StepBatcher",)

_STEPS_MAX: Final = 128  # in one request
_RESULT_BYTES_MAX: Final = 4096  # a step with a larger result is sent alone
_REQUEST_TIMEOUT_S: Final = 10.0
_Batch = list[tuple[RecordSteps, "asyncio.Future[Any]"]]


class StepBatcher:
    """Batches the `RecordSteps` messages of one workflow name into `RecordRuns` requests to the leader.

    A batch is sent once, without retries. If it brings no result for a message, the caller must send that message
    alone.
    """

    def __init__(
        self,
        send_request: Callable[[ToTaskLeader, float], Awaitable[bytes]],
        spawn: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        self._send_request = send_request
        self._spawn = spawn
        self._loop = asyncio.get_running_loop()
        self._open: _Batch = []

    def add(self, message: RecordSteps) -> "asyncio.Future[Any] | None":
        """Add a message to the open batch, or return None if the message must be sent alone.

        The future's result is the stored entries, or None if the batch has brought no result for the message.
        """
        if len(message.steps) != 1 or message.children:
            return None
        if (
            message.steps[0].has_undo
            or message.steps[0].outlasts_cancellation
            or len(message.steps[0].packed) > _RESULT_BYTES_MAX
        ):
            return None  # sent alone, so that even a stopping node stores a step that has an undo
        if not 0 < len(self._open) < _STEPS_MAX:
            self._open = []
            self._spawn(self._send(self._open))
        self._open.append((message, reply := self._loop.create_future()))
        return reply

    async def _send(self, batch: _Batch) -> None:
        if self._open is batch:
            self._open = []
        replies: list[Any] = [None] * len(batch)
        try:
            request = RecordRuns(batch[0][0].name, [message for message, _ in batch])
            with contextlib.suppress(Error):
                replies = msgspec.msgpack.decode(await self._send_request(request, _REQUEST_TIMEOUT_S)) or replies
        finally:
            for (_, future), reply in zip(batch, replies, strict=True):
                if not future.done():
                    future.set_result(reply)
