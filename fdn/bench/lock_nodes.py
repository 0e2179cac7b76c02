"""The workers of the lock benchmark: a member that uses locks and barriers, and a lock holder to be killed."""

import asyncio
import itertools
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

from fdn.bench.kv_nodes import settings_of, wait_for_voters
from fdn.bench.nodes import CLUSTER
from fdn.bench.round_statistics import latency
from fdn.bench.worker import reply_and_receive, serve_commands_async
from fdn.coordination.locks.lock import Lock
from fdn.node import Node
from fdn.sync import Client

__all__ = ("holder", "member")

_WAIT_S: Final = 60.0


async def member(join: str, voters: int) -> None:
    """Join the cluster, wait until all voters vote, and execute the controller's commands."""
    async with Node(settings=settings_of("tcp://127.0.0.1:0", join, voters)) as node:
        await wait_for_voters(node, voters)
        await serve_commands_async({}, lambda command: _COMMANDS[command.pop("order")](node, **command))


def holder(join: str, ttl: float) -> None:
    """Take a lock as a client, and keep it until this process is killed."""
    with Client(join, cluster=CLUSTER) as client, client.lock("death", ttl=ttl):
        reply_and_receive({})


async def _uncontended(node: Node, seconds: float) -> dict[str, Any]:
    """Acquire and release an uncontended lock in a loop, and return the latencies of the acquisitions."""
    lock, durations_s = node.lock("alone"), list[float]()
    clock = time.perf_counter
    ends_at = clock() + seconds
    while (started := clock()) < ends_at:
        async with lock:
            durations_s.append(clock() - started)
    return latency(durations_s) | {"locks": len(durations_s)}


async def _contended(node: Node, seconds: float, contenders: int) -> dict[str, Any]:
    """Let `contenders` tasks compete for one lock, and return the hand-over times and the fairness.

    A fencing token reflects when its holder requested the lock. With a fair lock, each token is therefore larger than
    the one before.
    """
    lock, tokens, hand_overs_s = node.lock("contended", timeout=_WAIT_S), list[int](), list[float]()
    clock = time.perf_counter
    released_at, ends_at = 0.0, clock() + seconds

    async def contend() -> None:
        nonlocal released_at
        while clock() < ends_at:
            hold = await lock.acquire()
            if released_at:
                hand_overs_s.append(clock() - released_at)
            tokens.append(hold.token)
            released_at = clock()
            await hold.release()

    started = clock()
    await asyncio.gather(*(contend() for _ in range(contenders)))
    in_order = sum(later > earlier for earlier, later in itertools.pairwise(tokens))
    fairness = in_order / max(1, len(tokens) - 1)
    return {"locks": len(tokens), "elapsed_s": clock() - started, "fairness": fairness, **latency(hand_overs_s)}


async def _pass_barriers(node: Node, times: int, parties: int) -> dict[str, Any]:
    """Pass `times` barriers, and return the latencies from the last party's arrival until all parties proceed."""
    clock, passed_s = time.perf_counter, list[float]()
    for number in range(times):
        # All parties but one arrive first. The measurement begins with the last party's request.
        name = f"{parties}/{number}"
        early = [
            asyncio.create_task(node.barrier(name, parties, timeout=_WAIT_S).acquire()) for _ in range(parties - 1)
        ]
        await _until_waiting(node.barrier(name, parties), parties - 1)
        started = clock()
        last = await node.barrier(name, parties, timeout=_WAIT_S).acquire()
        holds = [last, *await asyncio.gather(*early)]
        passed_s.append(clock() - started)
        await asyncio.gather(*(hold.release() for hold in holds))
    return latency(passed_s)


async def _until_waiting(barrier: Any, count: int) -> None:
    while True:
        # `look` reads the barrier's wait queue, and `waits` is its number of waiters.
        wait_queue = await barrier.look()
        if wait_queue is not None and wait_queue.waits >= count:
            return


async def _acquire_after_death(node: Node) -> dict[str, Any]:
    """Wait for the lock of a process that is about to be killed. Return the monotonic time of the grant."""
    lock: Lock = node.lock("death", timeout=_WAIT_S)
    hold = await lock.acquire()
    got_at = time.monotonic()
    await hold.release()
    return {"got_at": got_at}


_COMMANDS: Final[Mapping[str, Callable[..., Any]]] = {
    "alone": _uncontended,
    "contended": _contended,
    "meet": _pass_barriers,
    "inherit": _acquire_after_death,
}
