"""Runs the plain ZeroMQ programs of one pattern, and records what they receive.

The programs never learn whether their links are direct or bridged. Only their addresses differ.
"""

import asyncio
import collections
import dataclasses
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

import zmq
import zmq.asyncio

from fdn.hosting.processes.ports import free_port

__all__ = ("Arrivals", "Difference", "Link", "Pattern", "Plan", "Stage", "difference", "new_links", "play")

Arrivals: TypeAlias = Mapping[str, Sequence[tuple[bytes, ...]]]  # the messages of each receiver, in order
Pattern: TypeAlias = Callable[["Stage"], Coroutine[Any, Any, None]]

_LINKS: Final = 3


class Link(NamedTuple):
    """The port to which programs connect, and the port that a program binds."""

    dialled: int
    bound: int


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How the programs behave. A pattern ignores the fields that do not apply to it.

    Attributes:
        late: `bind` or `connect`: the sockets that open `pause_s` after the others.
        pause_s: The length of a late start, a restart, and a slow reader's pause.
        is_flipped: Whether the receiver of a one-way pattern binds.
        restarts: Whether a receiver leaves in the middle.
        is_slow: Whether a receiver reads more slowly than its sender sends.
        replies: The messages with which a ROUTER answers each request.
        has_heartbeats: Whether the sockets send ZMTP heartbeats.
    """

    late: str = ""
    pause_s: float = 1.5
    is_flipped: bool = False
    restarts: bool = False
    is_slow: bool = False
    replies: int = 1
    has_heartbeats: bool = False


class Stage:
    """The environment of one pattern's programs: it opens their sockets, and records their arrivals.

    Attributes:
        disturb: Kills and restarts a node or bridge, if the run has such a fault. A pattern calls it once.
    """

    def __init__(self, plan: Plan, links: Sequence[Link], disturb: Callable[[], Awaitable[None]]) -> None:
        self.plan = plan
        self.disturb = disturb
        self.arrivals = collections.defaultdict[str, list[tuple[bytes, ...]]](list)
        self.context = zmq.asyncio.Context()
        self._links = links
        self._late_until = asyncio.get_running_loop().time() + plan.pause_s
        self._sockets: list[zmq.asyncio.Socket] = []  # a socket outlasts its program, and sends its queue
        self._servers: list[asyncio.Task[None]] = []

    async def open(self, kind: int, link: int = 0, *, binds: bool = False, **options: Any) -> zmq.asyncio.Socket:
        """Return a socket on a link, at the time that the plan gives it."""
        if self.plan.late == ("bind" if binds else "connect"):
            await asyncio.sleep(self._late_until - asyncio.get_running_loop().time())
        socket = self.context.socket(kind)
        self._sockets.append(socket)
        heartbeats = {"heartbeat_ivl": 200, "heartbeat_timeout": 60_000} if self.plan.has_heartbeats else {}
        for name, value in {"linger": 0, **heartbeats, **options}.items():
            setattr(socket, name, value)
        if binds:
            socket.bind(f"tcp://127.0.0.1:{self._links[link].bound}")
        else:
            socket.connect(f"tcp://127.0.0.1:{self._links[link].dialled}")
        return socket

    def serve(self, program: Coroutine[Any, Any, None]) -> None:
        """Run a program until the pattern ends."""
        self._servers.append(asyncio.create_task(program))

    def note(self, receiver: str, frames: Sequence[bytes]) -> None:
        """Record a message that has arrived."""
        self.arrivals[receiver].append(tuple(frames))

    async def close(self) -> None:
        """End the programs, and raise the error of one that has crashed."""
        for task in self._servers:
            task.cancel()
        outcomes = await asyncio.gather(*self._servers, return_exceptions=True)
        self.context.destroy(0)
        for outcome in outcomes:
            if isinstance(outcome, Exception):
                raise outcome


def new_links(*, is_direct: bool) -> list[Link]:
    """Return free ports for the links of any pattern."""
    first = free_port(2 * _LINKS)
    return [Link(port, port if is_direct else port + 1) for port in range(first, first + 2 * _LINKS, 2)]


async def play(
    pattern: Pattern,
    plan: Plan,
    links: Sequence[Link],
    stall_s: float,
    fault: Callable[[], object] = lambda: None,
) -> tuple[Arrivals, bool]:
    """Return what has arrived, and whether the pattern has ended. It is given up after `stall_s` without a message."""
    faults: list[asyncio.Future[object]] = []

    async def disturb() -> None:
        faults.append(asyncio.get_running_loop().run_in_executor(None, fault))
        await asyncio.shield(faults[-1])

    stage = Stage(plan, links, disturb)
    running = asyncio.create_task(pattern(stage))
    try:
        progress = None
        while not running.done():
            former, progress = progress, (sum(map(len, stage.arrivals.values())), [it.done() for it in faults])
            if progress == former and all(progress[1]):
                return stage.arrivals, False
            await asyncio.wait([running], timeout=stall_s)
        running.result()
        return stage.arrivals, True
    finally:
        running.cancel()
        await asyncio.gather(*faults, asyncio.wait([running]))
        await stage.close()


class Difference(NamedTuple):
    """How a bridged run differs from the direct run."""

    lost: int
    wrong: int  # foreign, changed or doubled messages
    reordered: int  # receivers that got the right messages in another order


def difference(direct: Arrivals, bridged: Arrivals) -> Difference:
    """Compare the messages of each receiver."""
    lost = wrong = reordered = 0
    for receiver in direct.keys() | bridged.keys():
        wanted, got = direct.get(receiver, []), bridged.get(receiver, [])
        missing = collections.Counter(wanted) - collections.Counter(got)
        surplus = collections.Counter(got) - collections.Counter(wanted)
        lost += missing.total()
        wrong += surplus.total()
        reordered += not missing and not surplus and wanted != got
    return Difference(lost, wrong, reordered)
