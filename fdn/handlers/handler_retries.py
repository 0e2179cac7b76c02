"""Retries of the handler of an event or a cast, on its node, after the handler has raised."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from fdn.messages.delivery_receipt import Receipt, attempt_of
from fdn.messages.retries_argument import DRAINED_PAUSE_S_MAX, overdue_thread, retry_pause_s
from fdn.scopes.process_exits import ends_task
from fdn.scopes.submissions import confirmed
from fdn.transports.wire.envelope import Envelope, MetaKey
from fdn.values.exception_reports import release_frames

__all__ = ("Retrier", "raise_again")

_log = logging.getLogger(__name__)


class Retrier:
    """Runs the retries of one subscription, or of a node's services."""

    def __init__(self) -> None:
        self._pauses: dict[asyncio.Future[None], tuple[float, Receipt | None]] = {}  # by the future that ends each
        self._is_draining = self._is_closed = False

    def drain(self, *, is_closed: bool = False) -> None:
        """From now on, hand a pausing message over to its group. A message without a group fails at a long pause."""
        self._is_draining = True
        self._is_closed |= is_closed
        for ended, (pause_s, receipt) in list(self._pauses.items()):
            is_long = pause_s > DRAINED_PAUSE_S_MAX
            if receipt.hand_over(receipt, self._is_closed) if receipt and receipt.group else is_long:
                del self._pauses[ended]
                ended.set_result(None)

    async def run(
        self,
        run: Awaitable[Any],
        again: Callable[[Envelope], Awaitable[Any]],
        envelope: Envelope,
        retries: int,
        receipt: Receipt | None,
    ) -> Any:
        """Await a handler's first `run`. After each failure, await `again` with a higher attempt number."""
        for failures in range(1, retries + 1):
            try:
                return await confirmed(run)
            except BaseException as error:
                if ends_task(error):
                    raise
                release_frames(error)
                if thread := overdue_thread(error):
                    await asyncio.wait([thread])
                pause_s = retry_pause_s(error, failures)
                _log.debug("the handler of %s runs again in %g s: %r", envelope.to, pause_s, type(error))
                if not await self._pause(pause_s, receipt):
                    if receipt and receipt.revoked:
                        raise asyncio.CancelledError from None
                    raise
            meta = {**(envelope.meta or {}), int(MetaKey.ATTEMPT): attempt_of(envelope.meta)}
            run = again(envelope := msgspec.structs.replace(envelope, meta=meta))
        return await confirmed(run)

    async def _pause(self, pause_s: float, receipt: Receipt | None) -> bool:
        """Wait before a retry. Return False if a drain has ended the pause."""
        ended = asyncio.get_running_loop().create_future()
        self._pauses[ended] = pause_s, receipt
        if self._is_draining:
            self.drain()
        try:
            await asyncio.wait([ended], timeout=pause_s)
        finally:
            self._pauses.pop(ended, None)
        return not ended.done()


async def raise_again(error: BaseException) -> None:
    """Stand in for a run that has failed before it had a coroutine."""
    raise error
