"""The apps of `soak mesh`: instances with the capability, instances without it, and the caller."""

import asyncio
import collections
import contextvars
import time
from typing import Any, Final

import fdn

__all__ = ("able", "caller", "plain")

able: Final = fdn.App("able")
plain: Final = fdn.App("plain")


class Work:
    """The service under test. Each method returns the name of its node."""

    def __init__(self, node: fdn.Node) -> None:
        self._node = node

    async def once(self, number: int) -> str:
        """Handle a call that must not be retried."""
        await asyncio.sleep(0.002)
        return self._node.name

    @fdn.idempotent
    async def again(self, number: int) -> str:
        """Handle a call that may be retried."""
        await asyncio.sleep(0.002)
        return self._node.name


able.service("work", capabilities={"gpu"})(Work)
plain.service("work", capabilities={"cpu"})(Work)

caller: Final = fdn.App("caller")
_KINDS: Final = ("once", "again")
_TRY_S: Final = 0.5
_RETRIES_MAX: Final = 16  # of a policy


@caller.service("caller")
class Caller:
    """Calls `work` at a steady rate, and records the outcomes."""

    def __init__(self, node: fdn.Node) -> None:
        self._node = node
        self._answered: dict[str, collections.Counter[str]] = {}
        self._failed: dict[str, list[dict[str, Any]]] = {}
        self._done = 0

    def done(self) -> int:
        """Return the number of finished calls."""
        return self._done

    def outcome(self) -> dict[str, Any]:
        """Return, for each kind of call, the number of replies by node, and each failure."""
        return {kind: {"answered": dict(self._answered[kind]), "failed": self._failed[kind]} for kind in _KINDS}

    async def begin(self, count: int, rate: float, match: str, balance: str, patience_s: float) -> None:
        """Make `count` calls of each kind, `rate` of them a second."""
        self._answered = {kind: collections.Counter() for kind in _KINDS}
        self._failed = {kind: [] for kind in _KINDS}
        # A new context, so that the background calls do not inherit this call's deadline.
        calling = self._call_all(count, rate, match, balance, patience_s)
        self._calling = asyncio.create_task(calling, context=contextvars.Context())

    async def _call_all(self, count: int, rate: float, match: str, balance: str, patience_s: float) -> None:
        loop = asyncio.get_running_loop()
        began = loop.time()
        retries = min(_RETRIES_MAX, int(patience_s))
        policies = {
            "once": fdn.Policy(balance=balance),
            "again": fdn.Policy(balance=balance, retries=retries, retry_share_max=1.0, try_timeout_s=_TRY_S),
        }
        async with asyncio.TaskGroup() as calls:
            for number in range(count):
                for kind in _KINDS:
                    calls.create_task(self._call(kind, number, match, policies[kind], patience_s))
                await asyncio.sleep(max(0.0, began + (number + 1) / rate - loop.time()))

    async def _call(self, kind: str, number: int, match: str, policy: fdn.Policy, patience_s: float) -> None:
        began = time.time()
        try:
            how: dict[str, Any] = {"match": match, "policy": policy, "timeout": patience_s}
            who = await self._node.call(f"work.{kind}", number, returns=str, **how)
            self._answered[kind][who] += 1
        except fdn.Error as error:
            self._failed[kind].append({"at": began, "took_s": time.time() - began, "error": str(error)})
        self._done += 1
