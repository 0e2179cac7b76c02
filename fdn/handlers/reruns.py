"""Retries of the handler of an event or a cast, with backoff, after the handler has raised."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from fdn.exits import ends_task
from fdn.failures import release_frames
from fdn.messages.receipt import attempt_of
from fdn.messages.rerun_pauses import rerun_pauses
from fdn.runtime.loops.pausing import pause
from fdn.transports.wire.envelope import Envelope, MetaKey

__all__ = ("run_with_retries",)

_log = logging.getLogger(__name__)


async def run_with_retries(begin: Callable[[Envelope], Awaitable[Any]], envelope: Envelope, retries: int) -> Any:
    """Await `begin(envelope)`, and retry it up to `retries` times with a higher attempt number.

    An error of `begin` itself, such as an invalid payload, is not retried.
    """
    for pause_s in rerun_pauses(retries):
        run = begin(envelope)
        try:
            return await run
        except BaseException as error:
            if ends_task(error):
                raise
            _log.debug("the handler of %s runs again in %g s: %r", envelope.to, pause_s, type(error))
            release_frames(error)
        await pause(asyncio.get_running_loop(), pause_s)
        meta = {**(envelope.meta or {}), int(MetaKey.ATTEMPT): attempt_of(envelope.meta)}
        envelope = msgspec.structs.replace(envelope, meta=meta)
    return await begin(envelope)
