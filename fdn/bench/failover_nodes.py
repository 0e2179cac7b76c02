"""The workers of the failover benchmark: voters that report each new leader, and a member that keeps writing."""

import asyncio
import contextlib
import itertools
import time
from collections.abc import Mapping
from typing import Any, Final

from fdn.bench.kv_nodes import settings_of, wait_for_voters
from fdn.bench.worker import serve_commands_async
from fdn.errors import Error
from fdn.node import Node
from fdn.runtime.diagnostics.facts import LeaderChanged
from fdn.scopes.background import cancel
from fdn.transports.channel import Channel
from fdn.transports.limits import Limits
from fdn.transports.transport import Batch, Connection, OnEvent, Receive
from fdn.transports.zmq import ZmqTransport

__all__ = ("gap_after", "voter", "writer")

_WRITERS: Final = 4  # concurrent writers, so that one stuck write does not hide that other writes succeed
_TIMEOUT_S: Final = 10.0


class _Gate:
    """A switch that simulates a silent partition. While it is shut, the node's traffic is dropped."""

    def __init__(self) -> None:
        self.is_shut = False


class _GatedConnection:
    def __init__(self, connection: Connection, gate: _Gate) -> None:
        self._connection = connection
        self._gate = gate

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)

    def send_exempt(self, envelope: Any) -> None:
        if not self._gate.is_shut:
            self._connection.send_exempt(envelope)


class _GatedTransport(ZmqTransport):
    """A ZeroMQ transport whose connections stay open while the gate drops their messages."""

    def __init__(self, loop: asyncio.AbstractEventLoop, limits: Limits, gate: _Gate) -> None:
        super().__init__(loop, limits)
        self._gate = gate

    def listen(self, channel: Channel, endpoint: str, receive: Receive) -> Any:
        return super().listen(channel, endpoint, self._gated(receive))

    def dial(self, channel: Channel, endpoint: str, receive: Receive, on_event: OnEvent, peer: str = "") -> Any:
        return _GatedConnection(super().dial(channel, endpoint, self._gated(receive), on_event, peer), self._gate)

    def _gated(self, receive: Receive) -> Receive:
        def through(batch: Batch) -> None:
            if not self._gate.is_shut:
                receive(batch)

        return through


async def voter(endpoint: str, join: str, voters: int, data_dir: str) -> None:
    """Run a voter, and report when it learned of each leader. The command `shut` operates its gate."""
    gate = _Gate()
    settings = settings_of(endpoint, join, voters, data_dir=data_dir, expect=voters)
    async with Node(settings=settings, transport=lambda loop, limits, _: _GatedTransport(loop, limits, gate)) as node:
        changes: list[LeaderChanged] = []

        async def listen() -> None:
            async for fact in node.facts():
                if isinstance(fact, LeaderChanged):
                    changes.append(fact)  # noqa: PERF401  # a comprehension would publish the changes only at the end

        async def execute(command: dict[str, Any]) -> Mapping[str, Any]:
            if command["order"] == "shut":
                gate.is_shut = command["shut"]
            return {"changes": [(it.at, it.leader, it.term) for it in changes if it.at > command.get("since", 0.0)]}

        listening = asyncio.create_task(listen())
        await serve_commands_async({"endpoint": node.endpoint, "node": node.id}, execute)
        listening.cancel()


async def writer(endpoint: str, join: str, voters: int) -> None:
    """Write continuously, and report on command how long no write was acknowledged."""
    async with Node(settings=settings_of(endpoint, join, voters)) as node:
        await wait_for_voters(node, voters)
        acked_at: list[float] = []

        async def write(number: int) -> None:
            while True:
                with contextlib.suppress(Error):
                    await node.kv.put(f"bench/{number}", b"x" * 100, timeout=_TIMEOUT_S)
                    acked_at.append(time.monotonic())

        async def execute(command: dict[str, Any]) -> Mapping[str, Any]:
            match command["order"]:
                case "settle":
                    await wait_for_voters(node, voters)
                    acked_at.clear()
                    return {"leader": next(it.node for it in node.members() if _is_leader(it))}
                case "gap":
                    return gap_after(acked_at, command["since"])
            return {}

        writing = [asyncio.create_task(write(number)) for number in range(_WRITERS)]
        await serve_commands_async({}, execute)
        cancel(*writing)


def _is_leader(member: Any) -> bool:
    """Return whether a member is alive, and leads Raft."""
    return member.status == "alive" and member.raft_status is not None and member.raft_status.role == "leader"


def gap_after(acked_at: list[float], since: float) -> dict[str, Any]:
    """Return the longest gap between acknowledgements after `since`, and the time at which it ended.

    Gaps are compared by their part after `since`. Both values are None until a write has been acknowledged after
    `since`.
    """
    around = [at for at in acked_at if at > since - 1.0]
    gaps = [(before, after) for before, after in itertools.pairwise(around) if after > since]
    if not gaps:
        return {"gap_s": None, "ended_at": None}
    before, after = max(gaps, key=lambda gap: gap[1] - max(gap[0], since))
    return {"gap_s": after - before, "ended_at": after}
