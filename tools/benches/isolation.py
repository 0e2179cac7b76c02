"""`bench isolation`: the rate of a client's events to a healthy node, alone and beside a hung subscriber.

The client, its node, the healthy node and the node of the hung subscriber are four processes. Beside the hung
subscriber, a second task of the client has filled every queue on that way, and waits. The two cases take turns, and
each figure is the median. The run fails below a ratio of 0.8.
"""

import asyncio
import contextlib
import statistics
import time
from collections.abc import AsyncIterator, Sequence
from typing import Final

import fdn
from fdn.testing import ProcessCluster
from tools.runs import SOME, RunParser, Targets, announce, at_least, report

__all__ = ("healthy", "hung", "run", "verdict")

_ORDER: Final = bytes(64)
_TICK: Final = bytes(50_000)
_FULL_S: Final = 1.0  # if no tick is accepted for this long, every queue is full
_PATIENCE_S: Final = 10.0

verdict: Final = Targets({"alone_per_s": SOME, "waiting_ticks": SOME, "ratio": at_least(0.8)})
healthy: Final = fdn.App("healthy")
hung: Final = fdn.App("hung")
_handled = {"orders": 0, "ticks": 0}
_is_free = asyncio.Event()


@healthy.subscribe("orders")
def _on_order(order: bytes) -> None:
    _handled["orders"] += 1


@hung.subscribe("ticks")
async def _on_tick(tick: bytes) -> None:
    await _is_free.wait()
    _handled["ticks"] += 1


@healthy.service("handled_orders")
def _handled_orders() -> int:
    return _handled["orders"]


@hung.service("set_free")
def _set_free(is_free: bool) -> int:
    (_is_free.set if is_free else _is_free.clear)()
    return _handled["ticks"]


def run(arguments: Sequence[str]) -> int:
    """Measure both cases in turns, and print the rates and their ratio."""
    parser = RunParser("bench isolation", __doc__, json_file=True)
    parser.option("--seconds", 1.0, "of each turn", least=0.05)
    parser.option("--rounds", 5, "the turns of each case", least=1)
    options = parser.parse_args(arguments)
    with ProcessCluster(name="bench") as cluster:
        [hub] = cluster.start(1, "--preset", "lan")
        for app in ("healthy", "hung"):
            cluster.start(1, "--preset", "lan", "--stateless", app=f"{__name__}:{app}")
        result = asyncio.run(_measure(hub.endpoint, options.rounds, options.seconds))
    return report(options.json, result, verdict(result))


async def _measure(endpoint: str, rounds: int, seconds: float) -> dict[str, float]:
    alone: list[float] = []
    beside: list[float] = []
    waiting: list[int] = []
    async with fdn.Client(endpoint, cluster="bench", timeout=_PATIENCE_S) as client:
        await _rate(client, seconds / 4)  # opens the links
        for number in range(rounds):
            alone.append(announce(f"round {number + 1}, alone", await _rate(client, seconds)))
            async with _hung_subscriber(client) as ticks:
                waiting.append(ticks)
                beside.append(announce(f"round {number + 1}, beside a hung subscriber", await _rate(client, seconds)))
    return {
        "alone_per_s": round(statistics.median(alone)),
        "beside_hung_per_s": round(statistics.median(beside)),
        "waiting_ticks": min(waiting),
        "ratio": round(statistics.median(one / other for one, other in zip(beside, alone, strict=True)), 3),
    }


async def _rate(client: fdn.Client, seconds: float) -> float:
    """Publish orders for `seconds`, and return the rate at which the healthy node has handled them."""
    before: int = await client.call("handled_orders")
    began_at = time.perf_counter()
    sent = 0
    with contextlib.suppress(TimeoutError, fdn.DeadlineExceeded):  # the orders are held up, and the rate shows it
        async with asyncio.timeout(seconds + _PATIENCE_S):
            while time.perf_counter() < began_at + seconds:
                await client.publish("orders", _ORDER)
                sent += 1
            while await client.call("handled_orders") < before + sent:  # noqa: ASYNC110
                await asyncio.sleep(0.005)
    handled: int = await client.call("handled_orders")
    return (handled - before) / (time.perf_counter() - began_at)


@contextlib.asynccontextmanager
async def _hung_subscriber(client: fdn.Client) -> AsyncIterator[int]:
    """Hang the subscriber, and publish ticks until the publisher waits. Yield the number of waiting ticks."""
    handled = await client.call("set_free", False)
    sent = 0

    async def publish() -> None:
        nonlocal sent
        while True:
            with contextlib.suppress(fdn.DeadlineExceeded):
                await client.publish("ticks", _TICK)
                sent += 1

    publisher = asyncio.create_task(publish())
    try:
        sent_before = -1
        while sent != sent_before:
            sent_before = sent
            await asyncio.sleep(_FULL_S)
        yield sent
    finally:
        publisher.cancel()
    async with asyncio.timeout(6 * _PATIENCE_S):
        while await client.call("set_free", True) < handled + sent:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
