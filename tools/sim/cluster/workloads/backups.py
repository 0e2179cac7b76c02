"""The workload of backups: each must be a consistent snapshot of keys, streams, tasks and actors.

The promise is that of docs/how-to/backup.md. `fdn backup` and `fdn restore` have no Python form, so this workload
sends the system requests of those commands.
"""

import asyncio
import contextlib
import dataclasses
import math
from collections.abc import Awaitable
from typing import Any, Final

import fdn
from fdn.services.backup import requests
from fdn.services.backup.file_format import RecordParser
from fdn.testing import Cluster
from tools.sim.cluster.workloads._runs import Rounds, insist
from tools.sim.cluster.world import Answer, Process, Workload, World
from tools.sim.history import Outcome

__all__ = ("Backups",)

_NAME: Final = "backups"  # of the folder of keys, the stream, the task and the class of actors
_STORES: Final = ("kv", "stream", "task", "actor")
_ACTORS: Final = ("a", "b")
_RESTORES_MAX: Final = 2


@dataclasses.dataclass(kw_only=True)
class _Write:
    store: str
    began_at: float
    acknowledged_at: float = math.inf
    has_failed: bool = False


class Backups(Workload):
    """Writes to four stores in turn, makes backups meanwhile, and restores them into a new cluster."""

    NAME = "backups"
    RARE = (
        "backups: a backup failed",
        "backups: a backup of the time of faults was restored",
        "backups: a write was under way during a backup",
    )

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._rounds = Rounds(world, 12, self._round)
        self._writes: dict[str, _Write] = {}
        self._backups: list[Answer[list[bytes]]] = []
        self._has_stream = False

    def declare(self, app: fdn.App, process: Process) -> None:
        @app.actor(_NAME)
        class Shelf:
            state: list[str]

            async def put(self, token: str) -> None:
                self.state.append(token)

    async def drive(self, process: Process) -> None:
        await self._rounds.drive(process)

    async def _round(self, process: Process) -> None:
        if isinstance(process.api, fdn.Node) and process.rng.random() < 0.6:
            await asyncio.gather(self._write_all(process), self._write_all(process), self._back_up(process))
        else:
            await self._write_all(process)

    async def _write_all(self, process: Process) -> None:
        if not self._has_stream:
            create = process.api.streams.create(_NAME, f"{_NAME}.>")
            self._has_stream |= (await self.world.ask(process, "streams.create", create)).is_ok
        for store in process.rng.sample(_STORES, len(_STORES)):
            if store == "stream" and not self._has_stream:
                continue
            token = f"w{len(self._writes)}"
            write = self._writes[token] = _Write(store=store, began_at=self.world.now)
            request = self._write(process, store, token)
            answer = await self.world.ask(process, f"backups.{store} {token}", request, (fdn.NotFound,))
            write.has_failed = answer.outcome is Outcome.FAIL
            if answer.is_ok:
                write.acknowledged_at = answer.ended_at

    def _write(self, process: Process, store: str, token: str) -> Awaitable[object]:
        api = process.api
        if store == "kv":
            return api.kv.put(f"{_NAME}/{token}", "1", timeout=5)
        if store == "stream":
            return api.publish(f"{_NAME}.written", token, durable=True)
        if store == "task":
            return api.tasks.submit(_NAME, id=token, after="30d")
        call: Awaitable[object] = api.actor(_NAME, process.rng.choice(_ACTORS), timeout=5).put(token)
        return call

    async def _back_up(self, process: Process) -> bool:
        node = process.api
        assert isinstance(node, fdn.Node)
        pause_s = process.rng.choice([0, 0, 0.5, 2])  # of a slow target

        async def read() -> list[bytes]:
            id = await _send_request(node, requests.BeginBackup())
            blocks: list[bytes] = []
            while block := (await _send_request(node, requests.ReadBackup(id, sum(map(len, blocks)))))[0]:
                blocks.append(block)
                await asyncio.sleep(pause_s)
            await _send_request(node, requests.EndBackup(id, "sim.fdn", sum(map(len, blocks))))
            return blocks

        # reference/errors.md: `Conflict` says that a leader has changed, and asks to run the backup again.
        answer = await self.world.ask(process, "backup", read(), (fdn.Conflict,))
        if answer.is_ok:
            self._backups.append(answer)
        else:
            self.world.reach("backups: a backup failed")
        return answer.is_ok

    async def judge(self, process: Process) -> None:
        await self._rounds.ended()
        world = self.world
        chosen = world.rng.sample(self._backups, min(len(self._backups), _RESTORES_MAX))
        if chosen:
            world.reach("backups: a backup of the time of faults was restored")
        await self._write_all(process)
        leader = world.rng.choice([it for it in world.processes if it.is_alive and it.kind != "client"])
        has_worked = await self._back_up(leader)
        world.require(has_worked, "backups: the healed cluster made no backup")
        for backup in chosen or self._backups[-1:]:
            self._judge_cut(backup, await self._restored(process, backup.value or []))

    async def _restored(self, process: Process, blocks: list[bytes]) -> list[str]:
        """Restore a backup into a new cluster, and return the tokens that it holds."""
        parser = RecordParser()
        parser.feed(b"".join(blocks))
        async with Cluster() as cluster:
            node = await cluster.start("restored", expect=1)
            await insist(self.world, process, "kv.list", lambda: node.kv.list(_NAME))
            id = await _send_request(node, requests.BeginRestore(parser.manifest(), "sim.fdn"))
            for place, block in enumerate(blocks):
                await _send_request(node, requests.WriteRestore(id, sum(map(len, blocks[:place])), block))
            await _send_request(node, requests.FinishRestore(id))
            tokens = [row.key.removeprefix(f"{_NAME}/") for row in await node.kv.list(f"{_NAME}/")]
            if any(it.name == _NAME for it in await node.streams.list()):
                tokens += [event.payload async for event in node.replay(f"{_NAME}.>")]
            if any(it.name == _NAME for it in await node.tasks.counts()):
                tokens += [it.id for it in await node.tasks.list(_NAME, limit=None)]
            with contextlib.suppress(fdn.NotFound):  # the backup holds no actor, and this node lacks the class
                for actor in await node.actors.ls(_NAME):
                    tokens += (await node.actors.show(_NAME, actor.key)).state or []
        return tokens

    def _judge_cut(self, backup: Answer[list[bytes]], tokens: list[str]) -> None:
        world = self.world
        world.require(len(set(tokens)) == len(tokens), "backups: a backup holds a write twice", sorted(tokens))
        held = {token: self._writes[token] for token in tokens}
        cut_after = max([backup.began_at, *(it.began_at for it in held.values())])
        world.require(cut_after <= backup.ended_at, "backups: a backup holds a later write", held)
        for token, write in self._writes.items():
            evidence = (token, write, backup.began_at, cut_after)
            if token in held:
                world.require(not write.has_failed, "backups: a backup holds a write that failed", evidence)
            elif write.acknowledged_at < backup.began_at:
                world.require(False, "backups: a backup lacks a write from before its beginning", evidence)
            else:
                world.require(write.acknowledged_at >= cut_after, "backups: a backup shows no single moment", evidence)
            if write.began_at < backup.ended_at and backup.began_at < write.acknowledged_at < math.inf:
                world.reach("backups: a write was under way during a backup")


async def _send_request(node: fdn.Node, request: Any) -> Any:
    return request.read_reply(await node.ask(node.id, request.NAME, request.to_payload(), timeout=120))
