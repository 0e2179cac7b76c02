"""The live configuration benchmark: propagation time, the cost of a read, and the verdicts of trials.

It uses real nodes with data directories, and this module holds both the controller and the worker. The propagation time
("spread") runs from the call of `set` until the last node's program has seen the snapshot. All processes read the
machine's monotonic clock.

A trial is a canary release that the cluster reverts if it does harm. During trials each node handles 20 calls a second.
A harmful value fails 5 % of the calls at random, or doubles their duration.
"""

import asyncio
import contextlib
import math
import random
import tempfile
import time
import timeit
from collections.abc import Callable
from typing import Any, Final

from fdn.bench.kv_nodes import settings_of, wait_for_voters
from fdn.bench.worker import BenchProcess, serve_commands_async
from fdn.errors import BadRequest, Error
from fdn.node import Node
from fdn.services.config.declaration import Config

__all__ = ("measure_config", "member")

_REPLY_TIMEOUT_S: Final = 90.0
_CALLS_PER_S: Final = 20
_WORK_S: Final = 0.1
_READS: Final = 50_000


class _BenchConfig(Config):
    # `mark` numbers the changes, and `failing` is the share of calls that fail.
    mark: int = 0
    failing: float = 0.0
    work_s: float = _WORK_S


def measure_config(
    nodes: int, changes: int, trials: int, watch_s: float, on_progress: Callable[[str], None]
) -> dict[str, Any]:
    """Start the nodes, release `changes` values through the nodes in turn, and run the trials.

    There are `trials` harmful and `trials` harmless trials, and each watches its value for `watch_s`.
    """
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="fdn-bench-"))
        members: list[BenchProcess] = []
        for number in range(nodes):
            on_progress(f"node {number + 1} of {nodes} starts")
            join = members[0].ready["endpoint"] if members else ""
            given: dict[str, Any] = {"join": join, "voters": 3 if nodes > 2 else 1, "data_dir": f"{folder}/{number}"}
            members.append(stack.enter_context(BenchProcess("config-member", **given)))
        for each in members:
            each.request("warm_up", _REPLY_TIMEOUT_S)
        spreads_ms = []
        for mark in range(1, changes + 1):
            if mark % 50 == 1:
                on_progress(f"change {mark} of {changes}")
            began = members[mark % nodes].request("set", _REPLY_TIMEOUT_S, mark=mark)["at"]
            spreads_ms.append(
                1000 * (max(it.request("seen", _REPLY_TIMEOUT_S, mark=mark)["at"] for it in members) - began)
            )
        spreads_ms.sort()
        result: dict[str, Any] = {"nodes": nodes, "changes": changes}
        result |= {f"spread_p{q}_ms": round(spreads_ms[math.ceil(q * changes / 100) - 1], 2) for q in (50, 99)}
        result |= members[0].request("read", _REPLY_TIMEOUT_S)
        # The condition covers the whole union: without trials, `result` is returned alone.
        return result | _trials(members, trials, watch_s, on_progress) if trials else result


def _trials(
    members: list[BenchProcess], trials: int, watch_s: float, on_progress: Callable[[str], None]
) -> dict[str, Any]:
    for each in members:
        each.request("load", _REPLY_TIMEOUT_S)
    harmful, harmless = [], []
    for number in range(trials):
        # The two kinds of harm take turns. A harmless trial changes only `mark`, which no call reads.
        harm = {"work_s": 2 * _WORK_S} if number % 2 else {"failing": 0.05}
        harmful.append(members[0].request("trial", watch_s + _REPLY_TIMEOUT_S, values=harm, watch_s=watch_s))
        harmless.append(
            members[0].request("trial", watch_s + _REPLY_TIMEOUT_S, values={"mark": -number}, watch_s=watch_s)
        )
        on_progress(f"trial {number + 1} of {trials}: harmful {harmful[-1]['state']}, harmless {harmless[-1]['state']}")
    reverted_s = [it["took_s"] for it in harmful if it["state"] == "reverted" and it["took_s"] <= watch_s]
    return {
        "trials": trials,
        "watch_s": watch_s,
        "harmful_reverted": len(reverted_s),
        "harmless_kept": sum(it["state"] == "stable" for it in harmless),
        "revert_max_s": round(max(reverted_s, default=0.0), 2),
    }


async def member(join: str, voters: int, data_dir: str) -> None:
    """Run one node, and execute commands until stdin closes."""
    async with Node(
        settings=settings_of("tcp://127.0.0.1:0", join, voters, data_dir=data_dir, expect=voters if voters > 1 else 0)
    ) as node:
        commands = _Commands(node)
        await serve_commands_async({"endpoint": node.endpoint}, lambda it: getattr(commands, it.pop("order"))(**it))


class _Commands:
    """The commands of a worker. Each public method is the command of the same name."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._config = node.config(_BenchConfig)
        # The monotonic time at which this node saw each `mark`.
        self._seen: dict[int, float] = {}
        self._tasks = [asyncio.create_task(self._follow())]
        node.serve("work", self._work, concurrency=64)

    async def warm_up(self) -> dict[str, Any]:
        await self._node.kv.put("bench", "", timeout=30)
        await wait_for_voters(self._node, self._node.settings.consensus.voters_target)
        return await self.set(0)

    async def set(self, mark: int) -> dict[str, Any]:
        began = time.monotonic()
        await self._config.set(mark=mark)
        return {"at": began}

    async def seen(self, mark: int) -> dict[str, Any]:
        while mark not in self._seen:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        return {"at": self._seen.pop(mark)}

    async def read(self) -> dict[str, Any]:
        names = {"node": self._node, "Shop": _BenchConfig}
        runs = timeit.repeat("node.config(Shop).now.work_s", "", time.thread_time, 9, _READS, names)
        # The median of the nine runs.
        return {"read_ns": round(sorted(runs)[4] / _READS * 1e9, 1)}

    async def load(self) -> dict[str, Any]:
        self._tasks.append(asyncio.create_task(self._call_steadily()))
        return {}

    async def trial(self, values: dict[str, Any], watch_s: float) -> dict[str, Any]:
        # `first` is the share of the nodes that try the values.
        began, release = time.monotonic(), await self._config.set(values, first=0.2, watch=watch_s)
        while release.state == "trial" and not release.evidence:  # a halted trial has evidence
            await asyncio.sleep(0.1)
            (release,) = await self._config.history(1)
        took_s = time.monotonic() - began
        await self._config.rollback(0)
        await asyncio.sleep(3 * _WORK_S)  # let the calls finish that began under the trial value
        return {"state": release.state, "took_s": took_s}

    async def _follow(self) -> None:
        async for now in self._config.watch():
            self._seen[now.mark] = time.monotonic()

    async def _work(self) -> None:
        now = self._config.now
        await asyncio.sleep(now.work_s)
        if random.random() < now.failing:
            raise BadRequest("the tried value fails this call")

    async def _call_steadily(self) -> None:
        async def call() -> None:
            with contextlib.suppress(Error):
                await self._node.call("work")

        async with asyncio.TaskGroup() as calls:
            while True:
                calls.create_task(call())
                # Sleep until the next multiple of the interval, so that the rate does not drift.
                await asyncio.sleep(-time.monotonic() % (1 / _CALLS_PER_S))
