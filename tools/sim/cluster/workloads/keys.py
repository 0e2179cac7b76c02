"""The key-value store: linearizable registers, transactions, counters, updates, expiry and watches."""

import asyncio
import contextlib
import dataclasses
import itertools
from collections.abc import Awaitable, Mapping, Sequence
from typing import Any

import fdn
from tools.sim import linearizability
from tools.sim.cluster.workloads._traffic import Bursts, draw_timeout, had_no_effect
from tools.sim.cluster.world import Answer, Process, Workload, World
from tools.sim.history import History, Operation

__all__ = ("Keys",)

_REGISTERS = ("keys/a/1", "keys/a/10", "keys/b/1")
_WATCHED = (("keys/a/", True), ("keys/b/", True), ("keys/a/1", False), ("keys/", True))
_ACCOUNTS = ("keys/account/1", "keys/account/2", "keys/account/3")
# Addition number N adds 4 ** N, so a total shows how often each addition was applied. 30 digits fit into 63 bits.
_BASE = 4
_ADDITIONS_MAX = 30
_REPLICAS_MAX = 3
_DESTRUCTIVE = ("wipe", "older_copy", "flipped_bits", "retire")  # these faults do not wait for a register's repair


class _Additions:
    """The oracle of a value that only grows: each result is the list of the additions that it contains."""

    def __init__(self, world: World, what: str) -> None:
        self._world = world
        self._what = what
        self._results: list[tuple[Answer[Any], Sequence[int]]] = []
        self._refused: list[int] = []
        self.count = 0

    def begin(self) -> int:
        self.count += 1
        return self.count - 1

    def end(self, number: int | None, answer: Answer[Any], contained: Sequence[int]) -> None:
        """Record the result of addition `number`, or of a read."""
        if not answer.is_ok:
            if number is not None and had_no_effect(answer):
                self._refused.append(number)
            return
        require = self._world.require
        require(number is None or number in contained, f"keys: {self._what} lacks its own addition", contained)
        require(len(set(contained)) == len(contained), f"keys: {self._what} applied an addition twice", contained)
        require(all(it < self.count for it in contained), f"keys: {self._what} has a foreign addition", contained)
        require(set(contained).isdisjoint(self._refused), f"keys: {self._what} has a refused addition", contained)
        for earlier, had in self._results:
            may_precede = earlier.ended_at >= answer.began_at and set(contained) <= set(had)
            require(may_precede or set(had) <= set(contained), f"keys: {self._what} lost an addition", (had, contained))
        self._results.append((answer, contained))


class _SoleWriter:
    """A client that writes rising numbers to a key of its own, and goes on after a timeout.

    A write that has timed out may still take effect. But it must not undo a later write through another node.
    """

    def __init__(self, world: World, process: Process) -> None:
        self._world = world
        self.process = process
        self._key = f"sole/{process.id}"
        replicas = [f"n{it + 1}" for it in range(min(world.state_nodes, _REPLICAS_MAX))]
        self._registers = process.api.quorum("sole", replicas) if process.rng.random() < 0.6 else None
        self._store = "kv" if self._registers is None else "quorum"
        self._nodes: list[set[Process]] = []  # by number, the client's nodes at the write's beginning and end
        self._acknowledged = -1

    async def drive(self) -> None:
        world = self._world
        process = self.process
        write = process.api.kv.put if self._registers is None else self._registers.write
        while world.is_busy:
            number = len(self._nodes)
            self._nodes.append({world.node_of(process)})
            request = write(self._key, str(number), timeout=process.rng.choice((1.0, 2.0)))
            answer = await world.ask(process, f"{self._store}.write {self._key} {number}", request)
            self._nodes[number].add(world.node_of(process))
            if answer.is_ok:
                if self._nodes[number].isdisjoint(self._nodes[0]):
                    world.reach("keys: a sole writer went on at another node")
                self._acknowledged = number
            await asyncio.sleep(process.rng.uniform(0, 1.0))
            if answer.is_ok and self._nodes[number] != self._nodes[max(0, number - 1)]:
                await self._rest()

    async def _rest(self) -> None:
        """Only read from the move on, so that a stale write has the time to show."""
        while self._world.is_busy:
            await self.check()
            await asyncio.sleep(2.0)

    async def check(self) -> None:
        """Read the key, which must not hold an older write of a former node."""
        world = self._world
        acknowledged = self._acknowledged
        read = self.process.api.kv.get if self._registers is None else self._registers.read
        row: Any = (await world.ask(self.process, f"{self._store}.read {self._key}", read(self._key))).value
        if row is None or (number := int(row.value)) >= acknowledged:
            return
        is_excused = self._nodes[number] == self._nodes[acknowledged] and len(self._nodes[number]) == 1
        is_excused |= self._registers is not None and any(it.kind in _DESTRUCTIVE for it in world.faults)
        nodes = [sorted(node.id for node in self._nodes[it]) for it in (number, acknowledged)]
        evidence = f"{self._store} {self._key} has {number} through {nodes[0]}, after {acknowledged} through {nodes[1]}"
        world.require(is_excused, "keys: a write through a former node undid a later write", evidence)


@dataclasses.dataclass(kw_only=True)
class _Mirror:
    """A local mirror of some keys that a watch maintains: the revision of each entry, by key."""

    key: str
    is_prefix: bool
    rows: dict[str, int]

    def covers(self, key: str) -> bool:
        return key.startswith(self.key) if self.is_prefix else key == self.key


class Keys(Workload):
    """Every written value is unique, and every process mirrors some keys through a watch."""

    NAME = "keys"
    IS_JUDGED_ALONE = True  # it counts the acknowledged requests
    RARE = (
        "keys: a write without an answer took effect",
        "keys: a comparison failed",
        "keys: a restarted process watched other keys",
        "keys: an ephemeral key ended with its node",
        "keys: a sole writer went on at another node",
    )

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._bursts = Bursts(world, self._act, per_s=2.0)
        self._log_entries = world.rng.choice((100, 100_000))
        self._block = world.rng.choice((1, 3))
        self._history = History(world)
        self._numbers = itertools.count(1)
        self._values: dict[tuple[str, int], bytes] = {}
        self._latest: dict[str, str] = {}
        self._counter = _Additions(world, "a counter")
        self._list = _Additions(world, "an updated list")
        self._drawn: list[int] = []
        self._mirrors: dict[Process, _Mirror] = {}
        self._writers: list[_SoleWriter] = []
        self._permanent: list[str] = []
        self._ephemeral: dict[str, Process] = {}

    def settings(self) -> Mapping[str, Any]:
        return {"consensus": dataclasses.replace(fdn.Settings().consensus, log_entries=self._log_entries)}

    async def drive(self, process: Process) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._bursts.drive(process))
            if process.kind == "client" and self.world.draws(process.rng, 0.6):
                self._writers.append(_SoleWriter(self.world, process))
                tasks.create_task(self._writers[-1].drive())
            key, is_prefix = process.rng.choice(_WATCHED)
            if any(it.name == process.name and mirror.key != key for it, mirror in self._mirrors.items()):
                self.world.reach("keys: a restarted process watched other keys")
            while True:
                with contextlib.suppress(fdn.Compacted):
                    await self._watch(process, key, is_prefix)
                await asyncio.sleep(1)

    async def _act(self, process: Process) -> None:
        registers = (self._put, self._put, self._get, self._get, self._swap, self._swap, self._delete)
        others = (self._transfer, self._add, self._append, self._draw, self._put_expiring)
        if process.rng.random() < 0.6:
            await process.rng.choice(registers)(process, process.rng.choice(_REGISTERS))
        else:
            await process.rng.choice(others)(process)

    # Registers

    def _record(self, key: str, revision: int, value: bytes) -> None:
        known = self._values.setdefault((key, revision), value)
        self.world.require(known == value, "keys: one revision has two values", (key, revision, known, value))

    async def _request(self, process: Process, operation: Operation, request: Awaitable[Any]) -> Answer[Any]:
        """Await a request, and record a refusal in the history. The caller records a result."""
        what = f"kv.{operation.op} {operation.key} {operation.input}"
        answer = await self.world.ask(process, what, request, (fdn.Conflict,) if operation.op == "cas" else ())
        if isinstance(answer.error, fdn.Conflict):
            self._history.ok(operation, False)
            self.world.reach("keys: a comparison failed")
        elif had_no_effect(answer):
            self._history.fail(operation)
        return answer

    async def _put(self, process: Process, key: str) -> None:
        value = self._latest[key] = f"v{next(self._numbers)}"
        operation = self._history.invoke(self.world.processes.index(process), "put", key, value)
        answer = await self._request(process, operation, process.api.kv.put(key, value, timeout=draw_timeout(process)))
        if answer.value is not None:
            self._history.ok(operation)
            self._record(key, answer.value, value.encode())

    async def _get(self, process: Process, key: str) -> None:
        operation = self._history.invoke(self.world.processes.index(process), "get", key)
        consistency: Any = process.rng.choice(("linearizable", "lease"))
        request = process.api.kv.get(key, consistency=consistency, timeout=draw_timeout(process))
        answer = await self._request(process, operation, request)
        if not answer.is_ok:
            self._history.fail(operation)
        elif (row := answer.value) is None:
            self._history.ok(operation)
        else:
            self._history.ok(operation, row.value.decode())
            self._record(key, row.modified, row.value)

    async def _swap(self, process: Process, key: str) -> None:
        expected = self._latest.get(key, "")
        value = self._latest[key] = f"v{next(self._numbers)}"
        operation = self._history.invoke(self.world.processes.index(process), "cas", key, [expected, value])
        kv = process.api.kv
        if process.rng.random() < 0.5:
            answer = await self._request(process, operation, kv.cas(key, value, expected=expected))
            has_swapped = answer.is_ok
        else:
            is_expected = fdn.Compare(key, fdn.Property.VALUE, fdn.Operator.EQUAL, value=expected.encode())
            answer = await self._request(process, operation, kv.txn([is_expected], [fdn.Put(key, value.encode())]))
            has_swapped = answer.value is not None and answer.value.succeeded
        if answer.is_ok:
            self._history.ok(operation, has_swapped)

    async def _delete(self, process: Process, key: str) -> None:
        operation = self._history.invoke(self.world.processes.index(process), "delete", key)
        if (await self._request(process, operation, process.api.kv.delete(key, timeout=draw_timeout(process)))).is_ok:
            self._history.ok(operation)

    # Values that a repeated request would change twice

    async def _transfer(self, process: Process) -> None:
        payer, payee = process.rng.sample(_ACCOUNTS, 2)
        amount = process.rng.randint(1, 99)
        steps: list[Any] = [fdn.Add(payer, -amount), fdn.Add(payee, amount), fdn.Get("keys/account/", prefix=True)]
        answer: Answer[Any] = await self.world.ask(process, "kv.txn transfer", process.api.kv.txn(then=steps))
        if answer.value is not None:
            balances = [int(row.value) for row in answer.value.rows[-1]]
            self.world.require(balances and sum(balances) == 0, "keys: the sum of the accounts changed", balances)

    async def _add(self, process: Process) -> None:
        number = self._counter.begin() if self._counter.count < _ADDITIONS_MAX else None
        amount = 0 if number is None else _BASE**number
        request = process.api.counter("keys").add(amount, timeout=draw_timeout(process))
        answer = await self.world.ask(process, f"counter.add number {number}", request)
        total = answer.value or 0
        contained = [place for place in range(_ADDITIONS_MAX + 1) for _ in range(total // _BASE**place % _BASE)]
        self._counter.end(number, answer, contained)

    async def _append(self, process: Process) -> None:
        number = self._list.begin()
        request = process.api.kv.update("keys/list", list[int], lambda numbers: [*numbers, number], default=[])
        answer = await self.world.ask(process, f"kv.update number {number}", request)
        self._list.end(number, answer, answer.value or [])

    async def _draw(self, process: Process) -> None:
        answer = await self.world.ask(
            process, "sequence.next", process.api.sequence("keys-ids", block=self._block).next()
        )
        if answer.value is not None:
            self.world.require(answer.value not in self._drawn, "keys: a sequence repeated a number", answer.value)
            self._drawn.append(answer.value)

    # Expiry

    async def _put_expiring(self, process: Process) -> None:
        world = self.world
        kv = process.api.kv
        key = f"keys/expiring/{next(self._numbers)}"
        if isinstance(process.api, fdn.Node) and process.rng.random() < 0.3:
            self._ephemeral[key] = process
            await world.ask(process, f"kv.put ephemeral {key}", process.api.kv.put(key, "", ephemeral=True))
            return
        ttl_s = process.rng.choice((2.0, 10.0))
        put = await world.ask(process, f"kv.put {key} for {ttl_s} s", kv.put(key, "", ttl=ttl_s))
        if not put.is_ok:
            return
        await asyncio.sleep(ttl_s * process.rng.uniform(0.7, 1.0))
        read: Answer[Any] = await world.ask(process, f"kv.get {key}", kv.get(key))
        if read.is_ok and read.ended_at < put.began_at + ttl_s:
            world.require(read.value is not None, "keys: a key expired early", key)
        if world.is_busy and process.rng.random() < 0.3:
            # A write without `ttl` makes the key permanent, although its former expiry is about due.
            put = await world.ask(process, f"kv.put {key} for good", kv.put(key, "permanent"))
            if put.is_ok:
                self._permanent.append(key)
        elif read.value is not None:  # the key must still expire
            change = kv.cas(key, "changed", revision=read.value.modified)
            await world.ask(process, f"kv.cas {key}", change, (fdn.Conflict,))

    # Watches

    async def _watch(self, process: Process, key: str, is_prefix: bool) -> None:
        world = self.world
        kv = process.api.kv
        read: Answer[Any] = await world.ask(
            process, f"kv.txn read {key}", kv.txn(then=[fdn.Get(key, prefix=is_prefix)])
        )
        if read.value is None:
            return
        mirror = _Mirror(key=key, is_prefix=is_prefix, rows={row.key: row.modified for row in read.value.rows[0]})
        self._mirrors[process] = mirror
        revision = read.value.revision + 1
        changes: Any = kv.watch(key, prefix=is_prefix, since=revision)
        async for change in changes:
            evidence = f"{process.id} watches {key} at revision {revision}: {change}"
            world.require(mirror.covers(change.key), "keys: a watch yielded a foreign key", evidence)
            world.require(change.revision >= revision, "keys: a watch went back", evidence)
            before = None if change.before is None else change.before.modified
            world.require(mirror.rows.pop(change.key, None) == before, "keys: a watch has a gap or a repeat", evidence)
            revision = change.revision
            if change.now is not None:
                mirror.rows[change.key] = change.now.modified
                self._record(change.key, change.revision, change.now.value)

    async def unfinished(self, process: Process) -> str:
        if self._bursts.unfinished:
            return self._bursts.unfinished
        answer: Answer[Any] = await self.world.ask(process, "kv.list keys/", process.api.kv.list("keys/"))
        if answer.value is None:
            return "the keys cannot be read"
        for row in answer.value:
            owner = self._ephemeral.get(row.key)
            may_stay = row.value == b"permanent" or (owner is not None and owner.is_alive)
            if row.key.startswith("keys/expiring/") and not may_stay:
                return f"{row.key} has not expired"
        for watcher, mirror in self._mirrors.items():
            rows = {row.key: row.modified for row in answer.value if mirror.covers(row.key)}
            if watcher.is_alive and mirror.rows != rows:
                return f"the watch of {watcher.id} has {mirror.rows}, and the store has {rows}"
        return ""

    async def judge(self, process: Process) -> None:
        world = self.world
        acknowledged = world.acknowledged
        for key in _REGISTERS:
            await self._get(process, key)
        for act in (self._transfer, self._add, self._append):
            await act(process)
        world.require(world.acknowledged >= acknowledged + len(_REGISTERS) + 3, "keys: the healed store refused")
        for writer in self._writers:
            if writer.process.is_alive:
                await writer.check()
        for key in self._permanent:
            read: Answer[Any] = await world.ask(process, f"kv.get {key}", process.api.kv.get(key))
            world.require(read.value is not None, "keys: a permanent key expired", key)
        verdict = linearizability.check(self._history.operations)
        world.require(verdict.linearizable, "keys: the history is not linearizable", verdict)
        stored = {value.decode() for value in self._values.values()}
        if any(it.op == "put" and it.return_ns is None and it.input in stored for it in self._history.operations):
            world.reach("keys: a write without an answer took effect")
        if any(not owner.is_alive for owner in self._ephemeral.values()):
            world.reach("keys: an ephemeral key ended with its node")
