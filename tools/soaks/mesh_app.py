"""The apps of `soak mesh` and `soak propagation`."""

import asyncio
import collections
import contextvars
import time
from collections.abc import AsyncIterator
from typing import Any, Final

import fdn

__all__ = ("able", "app", "caller", "plain", "words")

# -- soak propagation: each node records when it first sees each change of the registry

app: Final = fdn.App("propagation")
_seen: Final[dict[str, dict[str, float]]] = {}  # by node: the loop time at which each state was first seen


def words(instance: fdn.Instance) -> str:
    """Describe an instance's state: its service, health and readiness."""
    return f"{instance.service} {instance.health} {'ready' if instance.ready else 'held'}"


@app.lifespan
async def follow(node: fdn.Node) -> AsyncIterator[None]:
    """Note each change when it is seen."""
    seen = _seen[node.name] = {}
    now = asyncio.get_running_loop().time

    async def note() -> None:
        async for change in node.registry.watch():
            if change.after is not None:
                seen.setdefault(words(change.after), now())

    noting = asyncio.create_task(note())
    yield
    noting.cancel()


@app.service("mesh")
class Mesh:
    """Changes this node's registrations, and returns the time of each change on the machine-wide clock."""

    def __init__(self, node: fdn.Node) -> None:
        self._node = node
        self._ill: set[str] = set()

    def seen(self) -> dict[str, float]:
        """Return the time at which this node first saw each instance state."""
        return _seen[self._node.name]

    async def begin(self, service: str) -> float:
        """Register a new service."""
        began_at = asyncio.get_running_loop().time()
        check = fdn.Check(lambda: service not in self._ill, every=3600, fall=1, name="well")
        self._node.serve(service, lambda: None, checks=[check])
        return began_at

    async def fail(self, service: str) -> float:
        """Make the service's health check fail, and trigger the check."""
        self._ill.add(service)
        self._node.registry.look(service)
        return asyncio.get_running_loop().time()

    async def hold(self, service: str) -> float:
        """Mark the service as not ready, so that it gets no more calls."""
        began_at = asyncio.get_running_loop().time()
        self._node.registry.hold(service)
        return began_at


# -- soak mesh: instances with the capability, instances without it, and the caller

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
