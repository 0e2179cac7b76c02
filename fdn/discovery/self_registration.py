"""Keeps a node's own address in an external store, such as etcd or Consul."""

import asyncio
import logging
from collections.abc import Awaitable, Callable

from fdn.discovery.strategy import LookFailed
from fdn.scopes.background import cancel_all, start_task

__all__ = ("SelfRegistration",)

_log = logging.getLogger(__name__)


class SelfRegistration:
    """Periodically runs one idempotent step that renews the lease and repairs the key.

    Args:
        register: The step. It raises `LookFailed` if it fails.
        interval_s: Time between two steps.
    """

    def __init__(self, register: Callable[[], Awaitable[None]], interval_s: float) -> None:
        self._register = register
        self._interval_s = interval_s
        self._task: asyncio.Task[None] | None = None

    async def start(self) -> str:
        """Register, unless an earlier call succeeded. Return the reason of a failure, or an empty string."""
        if self._task is None:
            if fault := await self._attempt():
                return fault
            self._task = start_task(self._renew_forever())
        return ""

    async def stop(self) -> None:
        """Stop renewing. Idempotent."""
        await cancel_all(self._task)
        self._task = None

    async def _attempt(self) -> str:
        try:
            await self._register()
        except LookFailed as error:
            return str(error)
        return ""

    async def _renew_forever(self) -> None:
        fault = ""
        while True:
            await asyncio.sleep(self._interval_s)
            earlier, fault = fault, await self._attempt()
            if fault and not earlier:
                _log.warning("this node cannot renew its registration: %s", fault)
            elif earlier and not fault:
                _log.info("this node has renewed its registration")
