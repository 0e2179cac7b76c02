"""`bench parts --steps`: the Python function calls and byte codes of one call, by package.

The nodes and clients share one event loop in virtual time, so the counts do not depend on the machine or its load. They
leave out the ZeroMQ sockets, and all work in C.
"""

import asyncio
import collections
import contextlib
import sys
from collections.abc import Awaitable, Callable, Iterator
from types import FrameType
from typing import Any, Final

from fdn.testing import Cluster
from fdn.testing.clock import VirtualLoop

__all__ = ("FIGURES", "measure")

# By name: whether the caller and the callee are clients, and the calls in flight.
FIGURES: Final = {
    "clients": (True, 256),
    "clients_lone": (True, 1),
    "members": (False, 256),
    "members_lone": (False, 1),
}
_CALLS: Final = 1024
_PAYLOAD: Final = bytes(100)
# The first of these that a file's path contains is its group. The virtual network and clock have none.
_GROUPS: Final = {"/fdn/testing/": "", "/fdn/client/": "fdn.client", "/asyncio/": "asyncio", "/fdn/": "other fdn"}


def measure(names: tuple[str, ...]) -> Iterator[tuple[str, dict[str, int]]]:
    """Count each of the named `FIGURES`, and yield it at once."""
    for name in names:
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            figure = runner.run(_figure(*FIGURES[name]))
        yield name, figure


async def _figure(are_clients: bool, in_flight: int) -> dict[str, int]:
    async def echo(body: bytes) -> bytes:
        return body

    async with Cluster(2) as cluster, cluster.client(cluster[0]) as client, cluster.client(cluster[0]) as server:
        await server.serve("of_client", echo)
        cluster[1].serve("of_member", echo)
        await asyncio.sleep(2)
        call, target = (client.call, "of_client") if are_clients else (cluster[0].call, "of_member")
        await _keep_calling(lambda: call(target, _PAYLOAD), in_flight, 2 * in_flight)  # opens the connections
        with _counting() as counts:
            await _keep_calling(lambda: call(target, _PAYLOAD), in_flight, _CALLS)
    return {name: round(count / _CALLS) for name, count in sorted(counts.items())}


async def _keep_calling(call: Callable[[], Awaitable[Any]], in_flight: int, calls: int) -> None:
    async def repeat() -> None:
        for _ in range(calls // in_flight):
            await call()

    await asyncio.gather(*(repeat() for _ in range(in_flight)))


@contextlib.contextmanager
def _counting() -> Iterator[collections.Counter[str]]:
    """Count the function calls and byte codes of this thread. Resuming a coroutine counts as a call."""
    counts: collections.Counter[str] = collections.Counter()

    def on_call(frame: FrameType, event: str, argument: Any) -> Any:
        group = next((group for part, group in _GROUPS.items() if part in frame.f_code.co_filename), "")
        if not group:
            return None
        frame.f_trace_lines, frame.f_trace_opcodes = False, True
        counts["function calls"] += 1
        name = f"byte codes, {group}"

        def on_step(frame: FrameType, event: str, argument: Any) -> Any:
            counts[name] += event == "opcode"
            return on_step

        return on_step

    sys.settrace(on_call)
    try:
        yield counts
    finally:
        sys.settrace(None)
