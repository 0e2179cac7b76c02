"""`bench model`: all-MiniLM-L6-v2 on three node processes, beside single texts, fixed batches and round robin.

The ways of calling take turns on the same nodes and texts. The command fails for a failed call or a wrong vector.
"""

import asyncio
import itertools
import os
import random
import statistics
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np
import psutil

import fdn
from fdn.testing import NodeProcess, ProcessCluster
from tools.runs import NONE, SOME, RunParser, Targets, announce, equal, report, say

__all__ = ("run", "verdict")

_TEXTS, _FIXED, _IN_FLIGHT = 288, 32, 384
_UNEVEN_CALLS, _UNEVEN_CALLERS = 200, 3
_DIFFERENCE_MAX: Final = 1e-5  # padding changes the order of float32 sums
_TIMEOUT_S: Final = 120.0
_WORDS: Final = (
    "the a of to and in for with order parcel refund price customer delivery account password invoice late broken "
    "return week shop card payment address change cancel help new blue coffee machine warranty repair question"
)


verdict: Final = Targets({"vectors": SOME, "vectors_equal": equal(True), "calls_around_kill": SOME, "failed": NONE})


def run(arguments: Sequence[str]) -> int:
    """Measure, and print the figures."""
    parser = RunParser("bench model", __doc__, json_file=True)
    parser.option("--quick", False, "one round instead of three")
    options = parser.parse_args(arguments)
    from huggingface_hub import snapshot_download

    from tools.benches import model_app

    try:
        weights = Path(snapshot_download(model_app.REPOSITORY, allow_patterns=model_app.FILES))
    except Exception as error:
        say(f"tools: {model_app.REPOSITORY} is not available from the model hub: {error}")
        return 1
    reference, texts = model_app.Embed(), _texts()
    reference.load(weights)
    sizes = sorted(map(reference.size, texts))
    result: dict[str, Any] = {"model": model_app.REPOSITORY, "nodes": 3, "cores": os.cpu_count(), "texts": len(texts)}
    result |= {"tokens_min": sizes[0], "tokens_median": sizes[len(sizes) // 2], "tokens_max": sizes[-1]}
    expected = {text: reference.run([text])[0] for text in texts}
    with ProcessCluster() as cluster:
        cluster.environment["FDN_MODELS__CACHE_DIR"] = str(cluster.folder / "cache")
        for place in "123":
            cluster.environment["BENCH_PLACE"] = place
            cluster(1, app="tools.benches.model_app:app")
        result |= asyncio.run(_Bench(cluster, texts, expected).measure(1 if options.quick else 3))
    result["slowdown"] = model_app.SLOWDOWN
    return report(options.json, result, verdict(result))


def _texts() -> list[str]:
    """Return texts with log-normal lengths, like a mix of queries, titles and paragraphs."""
    rng = random.Random(1)
    lengths = (min(max(round(rng.lognormvariate(2.1, 1.0)), 2), 120) for _ in range(_TEXTS))
    return [" ".join(rng.choices(_WORDS.split(), k=length)) for length in lengths]


async def _each(items: Sequence[Any], callers: int, call: Callable[[Any], Awaitable[None]]) -> None:
    rest = iter(items)

    async def work() -> None:
        for item in rest:
            await call(item)

    await asyncio.gather(*(work() for _ in range(callers)))


class _Bench:
    """The caller, which is a fourth member. It compares every vector with that of a single process."""

    def __init__(self, cluster: ProcessCluster, texts: list[str], expected: dict[str, Any]) -> None:
        self._nodes: list[NodeProcess] = list(cluster.nodes)
        self._texts, self._expected = texts, expected
        self._node = fdn.Node(name="caller", cluster=cluster.name, join=[self._nodes[0].endpoint])
        self._difference, self._compared = 0.0, 0

    async def measure(self, rounds: int) -> dict[str, Any]:
        async with self._node:
            async with asyncio.timeout(_TIMEOUT_S):
                while sum(model.replicas for model in await self._node.models.ls()) < 9:  # noqa: ASYNC110
                    await asyncio.sleep(0.2)
            result = announce("throughput", await self._throughput(rounds))
            result |= announce("slow replica", await self._slow_replica())
            result |= announce("kill", await self._kill())
        is_equal = self._difference <= _DIFFERENCE_MAX
        return result | {"vectors": self._compared, "difference_max": self._difference, "vectors_equal": is_equal}

    def _check(self, text: str, vector: Any) -> None:
        difference = float(np.nan_to_num(np.abs(vector - self._expected[text]), nan=1.0).max())
        self._difference, self._compared = max(self._difference, difference), self._compared + 1

    async def _embed(self, text: str, model: str = "embed", **options: Any) -> None:
        self._check(text, await self._node.call(model, text, timeout=_TIMEOUT_S, **options))

    async def _plain(self, texts: list[str]) -> None:
        vectors = await self._node.call("plain", texts, timeout=_TIMEOUT_S, policy=fdn.Policy(balance="least-loaded"))
        for text, vector in zip(texts, vectors, strict=True):
            self._check(text, vector)

    def _cpu_s(self) -> float:
        return float(sum(sum(psutil.Process(node.pid).cpu_times()[:2]) for node in self._nodes))

    async def _throughput(self, rounds: int) -> dict[str, Any]:
        texts = self._texts * 2  # fixed batches are so slow that they take the texts only once
        batches = [texts[start : start + _FIXED] for start in range(0, _TEXTS, _FIXED)]
        counts = {"model": len(texts), "one_by_one": len(texts), "fixed_batches": _TEXTS}
        ways: dict[str, Callable[[], Awaitable[None]]] = {
            "model": lambda: _each(texts, _IN_FLIGHT, self._embed),
            "one_by_one": lambda: _each([[text] for text in texts], _IN_FLIGHT, self._plain),
            "fixed_batches": lambda: _each(batches, _IN_FLIGHT // _FIXED, self._plain),
        }
        await _each(texts[:48], 48, self._embed)  # opens the connections
        rates: dict[str, list[float]] = {way: [] for way in ways}
        cpu_s = dict.fromkeys(ways, 0.0)
        for way in ["fixed_batches", *["model", "one_by_one"] * rounds]:
            began, cpu_before_s = time.perf_counter(), self._cpu_s()
            await ways[way]()
            rates[way].append(counts[way] / (time.perf_counter() - began))
            cpu_s[way] += self._cpu_s() - cpu_before_s
        result: dict[str, Any] = {f"{way}_texts_per_s": round(statistics.median(rates[way]), 1) for way in ways}
        result |= {
            f"{way}_cpu_ms_per_text": round(1000 * cpu_s[way] / len(rates[way]) / counts[way], 2) for way in ways
        }
        for way in ("one_by_one", "fixed_batches"):
            ratios = (ours / theirs for ours, theirs in zip(rates["model"], itertools.cycle(rates[way])))
            result[f"to_{way}"] = round(statistics.median(ratios), 2)
        [model] = await self._node.models.ls("embed")
        return result | {"batch_mean": model.batch_mean, "padding": model.padding}

    async def _slow_replica(self) -> dict[str, Any]:
        texts, turns = self._texts[:_UNEVEN_CALLS], itertools.cycle("123")

        async def p99_ms(model: Callable[[], str]) -> float:
            took_s: list[float] = []

            async def timed(text: str) -> None:
                began = time.perf_counter()
                await self._embed(text, model())
                took_s.append(time.perf_counter() - began)

            await _each(texts, _UNEVEN_CALLERS, timed)
            return round(1000 * float(np.percentile(took_s, 99)), 1)

        ours, theirs = await p99_ms(lambda: "uneven"), await p99_ms(lambda: f"only-{next(turns)}")
        return {"p99_ms": ours, "round_robin_p99_ms": theirs, "p99_to_round_robin": round(ours / theirs, 2)}

    async def _kill(self) -> dict[str, Any]:
        ended, errors = itertools.count(1), list[str]()

        async def call(text: str) -> None:
            try:
                await self._embed(text, retry=3)
            except fdn.Error as error:
                errors.append(str(error))
            if next(ended) == len(self._texts) // 3:
                self._nodes[1].kill()

        await _each(self._texts, 48, call)
        for error in errors[:3]:
            say(f"failed: {error}")
        retried = (await self._node.stats()).calls.retried
        return {"calls_around_kill": len(self._texts), "retried": retried, "failed": len(errors)}
