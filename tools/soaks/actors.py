"""Counters on five real nodes, while they move and a node is killed or frozen every 10 s. Is a change lost or doubled?

Each counter has one caller at a time, so each reply must be the previous reply plus 1. `unavailable_s` is the longest
call that a fault has met. A supervised pipeline of five stages runs once before the faults and once during them, and
must give the same output. A bank makes and refuses transfers during the faults, a rollout and its roll-back, and
must keep its sum. At the end, a few counters on one node become costly, and rebalancing must spread them.
"""

import argparse
import asyncio
import collections
import contextlib
import random
import statistics
import time
from collections.abc import Sequence
from typing import Any, Final

import fdn
from fdn.testing import ProcessCluster
from tools.runs import NONE, SOME, RunParser, Targets, at_most, equal, report
from tools.soaks.actors_app import NEW_RELEASE, SavedCounter, StageOutput, stage
from tools.soaks.actors_bank import BankSoak

__all__ = ("run", "verdict")

_CALLERS: Final = 32
_FAULT_EVERY_S: Final = 10.0
_AWAY_S: Final = 5.0
_COSTLY: Final = 60
_SKEW_S: Final = 35.0
_MEASURED_S: Final = 5.0
_STAGES: Final = 5
_VALUES_PER_FAULT: Final = 200
_SOURCE_PAUSE_S: Final = 0.2  # after 4 values, so that the pipeline lasts as long as the faults


class _CounterSoak:
    def __init__(self, cluster: ProcessCluster, client: fdn.Client, counters: int, seed: int) -> None:
        self._cluster, self._client, self._rng = cluster, client, random.Random(seed)
        self._values = [0] * counters
        self._figures = collections.Counter(calls=0, lost=0, doubled=0, failed=0, moves=0)
        self._longest_s = 0.0
        self._is_over = False

    async def run(self, faults: int) -> dict[str, Any]:
        await asyncio.gather(*(self._each(first, self._add) for first in range(_CALLERS)))
        count = faults * _VALUES_PER_FAULT
        expected, _ = await self._output(await self._pipeline("calm", count, 0.0), count)
        pipeline = await self._pipeline("disturbed", count, _SOURCE_PAUSE_S)
        began, calls = time.monotonic(), self._figures["calls"]
        traffic = asyncio.gather(self._move(), *map(self._call, range(_CALLERS)))
        bank = BankSoak(self._client, self._rng.getrandbits(32))
        waits: dict[str, list[float]] = {"kill": [], "freeze": []}
        for number in range(faults):
            kind = "freeze" if number % 2 else "kill"
            waits[kind].append(await self._fault(kind))
        self._is_over = True
        await traffic
        rate = (self._figures["calls"] - calls) / (time.monotonic() - began)
        await self._roll_out_and_back()
        transfers = await bank.finish()
        await asyncio.gather(*(self._each(first, self._verify) for first in range(_CALLERS)))
        output, restarts = await self._output(pipeline, count)
        return {
            "counters": len(self._values),
            **self._figures,
            "calls_per_s": round(rate),
            "unavailable_s_p50": round(statistics.median(waits["kill"] + waits["freeze"]), 2),
            **{f"unavailable_s_{kind}": each for kind, each in waits.items()},
            "pipeline_values": len(output),
            "pipeline_restarts": restarts,
            "pipeline_is_equal": output == expected and len(expected) == count,
            **transfers,
            **await self._skew(),
        }

    async def _pipeline(self, name: str, count: int, pause_s: float) -> fdn.ChildTree:
        stages = (fdn.Child(stage, name, place, count, pause_s, name=f"stage{place}") for place in range(_STAGES))
        return await self._client.spawn(fdn.Supervisor(name, *stages, strategy="rest_for_one", restarts_max=100))

    async def _output(self, pipeline: fdn.ChildTree, count: int) -> tuple[list[int], int]:
        """Return the last stage's output when it is complete or has stopped growing, and the number of restarts."""
        last, values, grew_at = (
            self._client.actor(StageOutput, f"{pipeline.name}/{_STAGES - 1}"),
            list[int](),
            time.monotonic(),
        )
        while len(values) < count and time.monotonic() < grew_at + 60:
            await asyncio.sleep(0.2)
            if more := await last.read(len(values)):
                values, grew_at = values + more, time.monotonic()
        restarts = sum(it.restarts for it in await pipeline.children())
        await pipeline.stop()
        return await last.read(0), restarts

    async def _each(self, first: int, act: Any) -> None:
        for key in range(first, len(self._values), _CALLERS):
            await act(key)

    async def _call(self, first: int) -> None:
        while not self._is_over:
            await self._add(self._rng.randrange(first, len(self._values), _CALLERS))

    async def _add(self, key: int) -> None:
        began = time.monotonic()
        try:
            value = await self._client.actor("counter", key).add()
        except fdn.Error:  # the change may or may not have happened
            self._figures["failed"] += 1
            value = await self._client.actor("counter", key).value()
            self._compare(key, value, self._values[key] + (value > self._values[key]))
        else:
            self._figures["calls"] += 1
            self._compare(key, value, self._values[key] + 1)
        self._longest_s = max(self._longest_s, time.monotonic() - began)

    async def _verify(self, key: int) -> None:
        self._compare(key, await self._client.actor("counter", key).value(), self._values[key])

    def _compare(self, key: int, value: int, expected: int) -> None:
        self._figures["lost" if value < expected else "doubled"] += abs(value - expected)
        self._values[key] = value

    async def _move(self) -> None:
        while not self._is_over:
            with contextlib.suppress(fdn.Error):
                await self._client.actors.move(SavedCounter, self._rng.randrange(len(self._values)))
                self._figures["moves"] += 1
            await asyncio.sleep(0.1)

    async def _fault(self, kind: str) -> float:
        node, ends_at = self._rng.choice(self._cluster.nodes), time.monotonic() + _FAULT_EVERY_S
        self._longest_s = 0.0
        await asyncio.to_thread(node.kill if kind == "kill" else node.pause)
        await asyncio.sleep(_AWAY_S)
        await asyncio.to_thread(node.start if kind == "kill" else node.resume)
        await asyncio.sleep(max(1.0, ends_at - time.monotonic()))
        return round(self._longest_s, 2)

    async def _roll_out_and_back(self) -> None:
        marker = self._cluster.folder / NEW_RELEASE
        for switch in (marker.touch, marker.unlink):
            switch()
            for node in self._cluster.nodes:
                await asyncio.to_thread(node.restart)
                await asyncio.to_thread(self._cluster.settle)

    async def _skew(self) -> dict[str, float]:
        """Make counters of one node costly. Returns the busiest node's share of the work, at first and at last."""
        await asyncio.to_thread(self._cluster.settle)
        held = await self._client.actors.ls(SavedCounter, node=self._cluster[0].name, limit=1000)
        keys, began = [it.key for it in held if not it.pinned][:_COSTLY], time.monotonic()
        first, last = collections.defaultdict[str, float](float), collections.defaultdict[str, float](float)

        async def work(key: str, seconds: float) -> None:
            while (age_s := time.monotonic() - began) < _SKEW_S:
                node = await self._client.actor("counter", key).work(seconds)
                first[node] += seconds * (age_s < 1.0)
                last[node] += seconds * (age_s > _SKEW_S - _MEASURED_S)
                await asyncio.sleep(0.25 - seconds)

        await asyncio.gather(*(work(key, 0.2 / (1 + place % 10)) for place, key in enumerate(keys)))
        nodes = len(self._cluster.nodes)
        at_first, at_last = (round(max(it.values()) * nodes / sum(it.values()), 2) for it in (first, last))
        return {"busiest_to_mean_at_first": at_first, "busiest_to_mean": at_last}


async def _soak(cluster: ProcessCluster, options: argparse.Namespace) -> dict[str, Any]:
    seeds = [node.endpoint for node in cluster.nodes]
    async with fdn.Client(*seeds, cluster=cluster.name, timeout=30.0) as client:
        return await _CounterSoak(cluster, client, options.counters, options.seed).run(options.faults)


verdict: Final = Targets(
    {
        "lost": NONE,
        "doubled": NONE,
        "calls": SOME,
        "moves": SOME,
        "unavailable_s_p50": at_most(2.0),
        "busiest_to_mean": at_most(1.25),
        "pipeline_values": SOME,
        "pipeline_is_equal": equal(True),
        **dict.fromkeys(("transfers_accepted", "transfers_refused", "new_field_after_roll_back"), SOME),
        **dict.fromkeys(("transfers_lost", "transfers_doubled", "transfers_failed"), NONE),
        "sum_changed_cents": NONE,
        "refused_but_booked": NONE,
    }
)


def run(arguments: Sequence[str]) -> int:
    """Run the soak. Returns 1 if a figure misses its target."""
    parser = RunParser("soak actors", __doc__)
    parser.option("--counters", 10_000, "500 or more", least=500)
    parser.option("--faults", 9, "kills and freezes, in turns", least=1)
    parser.option("--seed", 0, "of the choice of nodes and counters")
    options = parser.parse_args(arguments)
    with ProcessCluster() as cluster:
        cluster.start(5, app="tools.soaks.actors_app:app")
        figures = asyncio.run(_soak(cluster, options))
    misses = verdict(figures)
    return report(options.json, figures | {"missed": [*misses]}, misses)
