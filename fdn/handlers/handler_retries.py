"""Retries of the handler of an event or a cast, with backoff, after the handler has raised."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from fdn.messages.delivery_receipt import attempt_of
from fdn.messages.retries_argument import retry_delays
from fdn.runtime.loops.loop_sleep import sleep_on
from fdn.scopes.process_exits import ends_task
from fdn.transports.wire.envelope import Envelope, MetaKey
from fdn.values.exception_reports import release_frames

__all__ = ("run_with_retries",)

_log = logging.getLogger(__name__)


async def run_with_retries(begin: Callable[[Envelope], Awaitable[Any]], envelope: Envelope, retries: int) -> Any:
    """Await `begin(envelope)`, and retry it up to `retries` times with a higher attempt number.

    An error of `begin` itself, such as an invalid payload, is not retried.
    """
    for backoff_s in retry_delays(retries):
        run = begin(envelope)
        try:
            return await run
        except BaseException as error:
            if ends_task(error):
                raise
            _log.debug("the handler of %s runs again in %g s: %r", envelope.to, backoff_s, type(error))
            release_frames(error)
        await sleep_on(asyncio.get_running_loop(), backoff_s)
        meta = {**(envelope.meta or {}), int(MetaKey.ATTEMPT): attempt_of(envelope.meta)}
        envelope = msgspec.structs.replace(envelope, meta=meta)
    return await begin(envelope)
