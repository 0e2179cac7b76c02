"""The publishing member of `fdn bench streams`. It stores nothing, so every event crosses the network."""

import asyncio
import time
from typing import Any, Final

import msgspec

from fdn.bench.jetstream import timed_publishing
from fdn.bench.kv_nodes import settings_of, wait_for_voters
from fdn.bench.nodes import CLUSTER
from fdn.bench.worker import serve_commands_async
from fdn.client.client import Client
from fdn.node import Node
from fdn.services.log.messages import Submission
from fdn.services.log.records import NewEvent
from fdn.settings import CallSettings

__all__ = ("StreamLoad", "publisher")

_FILL_EVENTS: Final = 1024  # in each batch
_TIMEOUT_S: Final = 120.0


class StreamLoad:
    """The commands of the publishing member, one method each. A stream's only subject is its name."""

    def __init__(self, node: Node) -> None:
        self._node = node

    async def execute(self, command: dict[str, Any]) -> dict[str, Any]:
        """Run the method that the command's key "order" names, and add its duration to the reply as `seconds`."""
        started = time.perf_counter()
        reply = await getattr(self, command.pop("order"))(**command)
        return {**(reply or {}), "seconds": time.perf_counter() - started}

    async def create(self, names: list[str], copies: int) -> None:
        """Create streams one after the other."""
        for name in names:
            await self._node.streams.create(name, name, copies=copies)

    async def info(self, name: str) -> dict[str, Any]:
        """Return a stream's number of events, and its leader's process id and endpoint."""
        info = await self._node.streams.info(name)
        leader = next(member for member in self._node.members() if member.name == info.leader)
        return {"events": info.events, "pid": leader.pid, "endpoint": leader.endpoints["coordination"]}

    async def publish(self, **load: Any) -> dict[str, Any]:
        """Measure `node.publish`."""
        return await timed_publishing(self._node.publish, **load)

    async def publish_as_client(self, **load: Any) -> dict[str, Any]:
        """Measure `client.publish` at the stream's leader."""
        async with Client((await self.info(load["subject"]))["endpoint"], cluster=CLUSTER) as client:
            await client.publish(load["subject"])
            return await timed_publishing(client.publish, **load)

    async def burst(self, names: list[str], each: int, size: int) -> None:
        """Publish `each` events to every stream, all at once."""
        await asyncio.gather(*(self._node.publish(name, bytes(size)) for name in names for _ in range(each)))

    async def fill(self, name: str, start: int, stop: int, size: int) -> None:
        """Store many events in ready-made submissions, which is faster than `publish`."""
        streams = await self._node._parts.load("streaming")
        event = NewEvent(name, msgspec.Raw(msgspec.msgpack.encode(bytes(size))))
        for done in range(start, stop, _FILL_EVENTS):
            await streams.request_leader(name, "submit", Submission(0, done, [event] * min(_FILL_EVENTS, stop - done)))

    async def replay(self, name: str, seconds: float) -> dict[str, Any]:
        """Count the events that `node.replay` yields within `seconds`."""
        count, ends_at = 0, time.perf_counter() + seconds
        async for _ in self._node.replay(name):
            count += 1
            if not count % _FILL_EVENTS and time.perf_counter() > ends_at:
                break
        return {"events": count}

    async def messages(self) -> dict[str, Any]:
        """Return the number of stream messages that all members have sent."""
        replies = (await self._node.ask_all("fdn.node.work")).answers.values()
        return {"sent": sum(reply["parts"]["streaming"]["messages"] for reply in replies)}


async def publisher(endpoint: str, join: str, voters: int) -> None:
    """Join the storing nodes, and execute the controller's commands."""
    async with Node(settings=settings_of(endpoint, join, voters, calls=CallSettings(timeout_s=_TIMEOUT_S))) as node:
        await wait_for_voters(node, voters)
        await serve_commands_async({"endpoint": node.endpoint}, StreamLoad(node).execute)
