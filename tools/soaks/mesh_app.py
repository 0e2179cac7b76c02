"""What the nodes of `soak mesh` and `soak propagation` serve."""

import asyncio
import collections
import contextvars
import time
from collections.abc import AsyncIterator
from typing import Any, Final

import fdn

__all__ = ("able", "app", "caller", "plain", "words")

# -- soak propagation: each node notes when it sees what of the registry

app: Final = fdn.App("propagation")
_seen: Final[dict[str, dict[str, float]]] = {}  # by node: what was seen, and when by the clock of its loop


def words(instance: fdn.Instance) -> str:
    """How an instance is, in few words."""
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
    """Changes what this node says of itself, and tells when it did: the clock is that of the whole machine."""

    def __init__(self, node: fdn.Node) -> None:
        self._node = node
        self._ill: set[str] = set()

    def seen(self) -> dict[str, float]:
        """What this node has seen, and when."""
        return _seen[self._node.name]

    async def begin(self, service: str) -> float:
        """Serve one more."""
        began_at = asyncio.get_running_loop().time()
        check = fdn.Check(lambda: service not in self._ill, every=3600, fall=1, name="well")
        self._node.serve(service, lambda: None, checks=[check])
        return began_at

    async def fail(self, service: str) -> float:
        """It is not well any more, and its check finds out."""
        self._ill.add(service)
        self._node.registry.look(service)
        return asyncio.get_running_loop().time()

    async def hold(self, service: str) -> float:
        """It takes no more calls."""
        began_at = asyncio.get_running_loop().time()
        self._node.registry.hold(service)
        return began_at


# -- soak mesh: nodes that can do the work, nodes that offer it and cannot, and one that asks for it

able: Final = fdn.App("able")
plain: Final = fdn.App("plain")


class Work:
    """Says who did it."""

    def __init__(self, node: fdn.Node) -> None:
        self._node = node

    async def once(self, number: int) -> str:
        """What nobody may repeat."""
        await asyncio.sleep(0.002)
        return self._node.name

    @fdn.idempotent
    async def again(self, number: int) -> str:
        """What may run twice."""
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
    """Calls `work` steadily, and keeps account of what became of it."""

    def __init__(self, node: fdn.Node) -> None:
        self._node = node
        self._answered: dict[str, collections.Counter[str]] = {}
        self._failed: dict[str, list[dict[str, Any]]] = {}
        self._done = 0

    def done(self) -> int:
        """Calls that are over."""
        return self._done

    def outcome(self) -> dict[str, Any]:
        """Of each kind: how often each node answered, and each failure."""
        return {kind: {"answered": dict(self._answered[kind]), "failed": self._failed[kind]} for kind in _KINDS}

    async def begin(self, count: int, rate: float, match: str, balance: str, patience_s: float) -> None:
        """Make `count` calls of each kind, `rate` of them a second."""
        self._answered = {kind: collections.Counter() for kind in _KINDS}
        self._failed = {kind: [] for kind in _KINDS}
        # In a context of its own: this call's deadline is not that of the work which it begins.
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
