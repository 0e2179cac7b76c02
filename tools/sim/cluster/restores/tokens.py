"""The traffic around a restore. Each write stores a unique token, which an oracle can find in any replica's bytes."""

import asyncio
import contextlib
import dataclasses
import math
import re
from collections.abc import Iterable, Mapping
from typing import Any, Final

import fdn
from fdn.settings import ConsensusSettings
from tools.sim.cluster.world import Process, Workload, World

__all__ = ("LOG_ENTRIES", "STORES", "STREAMS", "TokenWrite", "Tokens", "tokens_in")

STREAMS: Final = ("orders", "audit")  # a consumer group reads the first
STORES: Final = ("key", *STREAMS, "task", "actor", "workflow")
LOG_ENTRIES: Final = 100  # the lowest value of `consensus.log_entries`
_ACTORS: Final = ("a", "b")
_TOKEN: Final = re.compile(rb"token-[a-z]+-\d{4}")
_POLL_S: Final = 0.1
_STEADY_SHARE: Final = 0.05  # the share of a process's turns that make a write outside any demand


def tokens_in(content: bytes) -> set[str]:
    """Return the tokens in a file or in a replica's state."""
    return {it.decode() for it in _TOKEN.findall(content)}


@dataclasses.dataclass(kw_only=True)
class TokenWrite:
    """One attempt to store a token. A repetition has a token of its own."""

    store: str
    began_at: float
    acknowledged_at: float = math.inf


class Tokens(Workload):
    """Writes keys, durable events, tasks, actors and workflows on demand, and reads them back.

    Attributes:
        writes: Every attempt, by its token.
        consumed: The tokens that the consumer group has handled.
        is_steady: Whether the processes also write between the demands.
        errors: The last error of each demand that is still open.
    """

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.writes: dict[str, TokenWrite] = {}
        self.consumed: set[str] = set()
        self.is_steady = False
        self.errors: dict[tuple[str, str], Exception] = {}
        self._demands: set[tuple[str, str]] = set()  # the name of a process, and a store
        self._open: set[tuple[Process, str]] = set()
        self._log_bytes = world.rng.choice((0, 1024 * 1024))

    def settings(self) -> Mapping[str, Any]:
        parts = {"partitions": {"log_bytes": self._log_bytes}}
        return {"consensus": ConsensusSettings(log_entries=LOG_ENTRIES), "parts": parts}

    def declare(self, app: fdn.App, process: Process) -> None:
        app.stream(STREAMS[0], [STREAMS[0]])

        @app.subscribe(STREAMS[0], durable="readers")
        async def consume(token: str) -> None:
            self.consumed.add(token)

        @app.actor("actor")
        class Shelf:
            state: list[str]

            async def put(self, token: str) -> None:
                self.state.append(token)

            async def all(self) -> list[str]:
                return self.state

        async def work() -> None:
            await asyncio.sleep(0.2)

        @app.workflow(name="workflow")
        async def two_steps(flow: fdn.Flow) -> None:
            await flow.step(work)
            await flow.sleep(1)

        app.task(name="task")(work)

    async def demand(self, demands: Iterable[tuple[str, str]], timeout_s: float) -> list[tuple[str, str]]:
        """Let processes write to stores until each has an acknowledgement. Returns the pairs that have got none."""
        self._demands = {*demands}
        self.errors.clear()
        ends_at = self.world.now + timeout_s
        while self._demands and self.world.now < ends_at:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        left, self._demands = self._demands, set()
        return sorted(left)

    async def drive(self, process: Process) -> None:
        async with asyncio.TaskGroup() as writes:
            while True:
                await asyncio.sleep(process.rng.uniform(0.05, 0.4))
                stores = [it for it in STORES if (process.name, it) in self._demands]
                if self.is_steady and process.rng.random() < _STEADY_SHARE:
                    stores.append(process.rng.choice(STORES))
                for store in stores:
                    if (process, store) not in self._open:
                        self._open.add((process, store))
                        writes.create_task(self._write(process, store))

    async def _write(self, process: Process, store: str) -> None:
        token = f"token-{store}-{len(self.writes):04}"
        write = self.writes[token] = TokenWrite(store=store, began_at=self.world.now)
        demands = self._demands  # a write from before a demand does not fulfil it
        # A restore may take back the creation of a stream.
        answer = await self.world.ask(process, f"{store} {token}", _store(process, store, token), (fdn.NotFound,))
        if answer.error is None:
            write.acknowledged_at = answer.ended_at
            demands.discard((process.name, store))
            self.errors.pop((process.name, store), None)
        else:
            self.errors[process.name, store] = answer.error
        self._open.remove((process, store))

    async def read(self, process: Process, store: str) -> list[str]:
        """Return the tokens that the public interface shows in a store."""
        api = process.api
        if store == "key":
            return [row.key for row in await api.kv.list("token-")]
        if store == "actor":
            return [token for key in _ACTORS for token in await api.actor(store, key).all()]
        if store in STREAMS:
            with contextlib.suppress(fdn.NotFound):
                return [event.payload async for event in api.replay(store)]
            return []
        return [it.id for it in await api.tasks.list(store, limit=None)]

    async def unfinished(self, process: Process) -> str:
        tasks = [it for name in ("task", "workflow") for it in await process.api.tasks.list(name, limit=None)]
        left = [f"{it.id} is {it.state}" for it in tasks if it.state != "succeeded"]
        left += [f"{it} is not consumed" for it in await self.read(process, STREAMS[0]) if it not in self.consumed]
        left += sorted(f"{writer.id} writes to {store}" for writer, store in self._open if writer.is_alive)
        return ", ".join(left)


async def _store(process: Process, store: str, token: str) -> None:
    api = process.api
    if store == "key":
        await api.kv.put(token, "1", timeout=5)
    elif store == "actor":
        await api.actor(store, process.rng.choice(_ACTORS), timeout=5).put(token)
    elif store in STREAMS:
        if store != STREAMS[0]:  # its first write creates it, so each history may create its own
            await api.streams.create(store, [store])
        await api.publish(store, token, durable=True)
    else:
        await api.tasks.submit(store, id=token)
