"""`sim lines-real`: checks every coordination primitive on real nodes that are killed, paused and partitioned.

This is not a simulation. It covers locks, elections, semaphores, queues, barriers, quorum registers and a CRDT set. As
in the simulator, a lease's expiry is an operation that may happen at any time after its last renewal has run out.
"""

import asyncio
import contextlib
import random
import time
from collections.abc import Callable, Sequence
from typing import Final

from fdn import Client
from fdn.consensus.claims import ClaimKind
from fdn.errors import Conflict, Error
from fdn.testing import eventually
from tools.sim import line_scenarios, raft_real
from tools.sim.history import Operation
from tools.sim.line_client import SIZES, VERBS
from tools.sim.linearizability import Verdict, check
from tools.sim.report import Violation

__all__ = ("LineClients", "play")

_NAME_LASTS_S: Final = 3.0
_TTL_S: Final = 1.5
_WAIT_S: Final = 1.0
_HELD_S: Final = 0.2
_REPLICAS: Final = 3
_REGISTERS: Final = "register"
_SET: Final = "set"
_SETTLED_S: Final = 60.0


def play(arguments: Sequence[str]) -> int:
    """Run the test, and return 1 if a check fails."""
    return raft_real.play(arguments, LineClients)


class LineClients(raft_real.Clients):
    """Clients that use every coordination primitive. A key in the history is the kind, a slash, and the name."""

    def __init__(self, endpoints: Callable[[], Sequence[str]], count: int, seed: int) -> None:
        self._added: set[str] = set()
        self._replicas: list[str] = []
        super().__init__(endpoints, count, seed)

    async def _operate(self, client: Client, number: int, rng: random.Random) -> bool:
        what = rng.choice([*ClaimKind, _REGISTERS, _SET])
        name = f"{what}/{int(time.monotonic() / _NAME_LASTS_S)}"
        me = f"{number}-{len(self.history.operations)}-{rng.getrandbits(32)}"
        if what == _SET:
            return await self._add(client, me)
        if what == _REGISTERS:
            return await self._use_register(client, number, name, me, rng)
        return await self._hold(client, number, ClaimKind(what), name, me, rng)

    async def _hold(self, client: Client, number: int, kind: ClaimKind, name: str, me: str, rng: random.Random) -> bool:
        """Acquire a claim, hold it briefly, and release it."""
        history, size = self.history, SIZES.get(kind, 0)
        if kind is ClaimKind.QUEUE:
            push = history.invoke(number, "push", name, me)
            with contextlib.suppress(Error):
                payload = {"kind": "queue", "name": name, "value": me}
                await client.call("fdn.line.push", payload, channel="coordination")
                history.ok(push)
        enter, leave = VERBS.get(kind, ("acquire", "release"))
        permits = rng.randint(1, size) if kind is ClaimKind.SEMAPHORE else 1
        claim = client.claim(kind.value, name, ttl=_TTL_S, timeout=_WAIT_S, size=size, permits=permits)
        taken = history.invoke(number, enter, name, me if kind in VERBS else [me, permits])
        expire = history.invoke(number, "expire", name, me)
        try:
            await claim.acquire()
        except Error:
            return False  # any grant may be released at any time from now on, or expires with its lease
        history.ok(taken, claim.value.decode() if kind is ClaimKind.QUEUE else claim.token)
        try:
            await asyncio.sleep(_HELD_S * rng.random())
            if kind is ClaimKind.LOCK:
                await self._write_guarded(client, number, name, me, claim.token)
            left = history.invoke(number, leave, name, me)
            history.ok(left, await claim.release())
        except Error:
            return False
        finally:
            # The leader got the renewal no earlier than it was sent. The lease may expire before we see the grant.
            expire.invoke_ns = int((claim.heard_at + _TTL_S) * 1e9)
        return True

    async def _write_guarded(self, client: Client, number: int, name: str, me: str, token: int) -> None:
        """Write to the resource that the lock protects. It accepts the write only from the current holder."""
        write = self.history.invoke(number, "write", name, me)
        guard = {"kind": "lock", "name": name, "token": token}
        put = {"op": "put", "key": name, "value": me}
        try:
            await client.call("fdn.kv.txn", {"then": [put], "guards": [guard]}, channel="coordination")
        except Conflict:
            self.history.ok(write, False)
        except Error:
            return  # the outcome is unknown
        else:
            self.history.ok(write, True)

    async def _use_register(self, client: Client, number: int, name: str, me: str, rng: random.Random) -> bool:
        if not self._replicas:
            members = await client.call("fdn.node.members", channel="coordination")
            self._replicas = sorted(member["name"] for member in members)[:_REPLICAS]
        registers = client.quorum(_REGISTERS, self._replicas)
        op = rng.choice(("get", "put"))
        operation = self.history.invoke(number, op, name, me if op == "put" else None)
        try:
            if op == "put":
                await registers.write(name, me)
                self.history.ok(operation)
            else:
                row = await registers.read(name)
                self.history.ok(operation, None if row is None else row.value.decode())
        except Error:
            return False
        return True

    async def _add(self, client: Client, me: str) -> bool:
        try:
            await client.eventual.set(_SET).add(me)
        except Error:
            return False
        self._added.add(me)
        return True

    def judge(self) -> Verdict:
        """Check each kind against its model, and then that every node has all elements of the set."""
        kinds: dict[str, list[Operation]] = {}
        for operation in self.history.operations:
            kinds.setdefault(operation.key.partition("/")[0], []).append(operation)
        steps = 0
        for kind, model in (*line_scenarios.MODELS.items(), (_REGISTERS, None)):
            verdict = check(kinds.get(kind, ()), model)
            if not verdict.linearizable:
                return verdict
            steps += verdict.steps
        meetings: dict[str, list[Operation]] = {}
        for operation in kinds.get(ClaimKind.BARRIER, ()):
            meetings.setdefault(operation.key, []).append(operation)
        for name, operations in meetings.items():
            try:
                line_scenarios.check_meetings(operations)
            except Violation:
                return Verdict(False, name, tuple(operations), steps)
        eventually("all have all elements", lambda: all(map(self._has_all, self._endpoints())), _SETTLED_S)
        return Verdict(True, steps=steps)

    def _has_all(self, endpoint: str) -> bool:
        async def read() -> set[str]:
            async with Client(endpoint, cluster="test") as client:
                found: set[str] = await client.eventual.set(_SET).elements()
                return found

        return bool(self._added <= asyncio.run(read()))
