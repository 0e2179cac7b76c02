"""One client's traffic, in real or virtual time, and the client's own record of the truth.

Operations start on a schedule, whether or not earlier ones have ended. An operation is available if its first attempt
succeeds: one method call with a time limit, and no loop around it. A failed write is then repeated under its id, so
that every write has a known outcome.

The record is two files of lines `NAME VALUE`. `promised.txt` holds what the client was told, and `effects.txt` what
handlers or later reads saw. A promise without its effect is lost. A name with two values is doubled.
"""

import asyncio
import collections
import contextlib
import itertools
import math
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Final, TypeVar

import fdn
from tools.soaks.everything.app import Endurance, Tally, chain, stamp
from tools.soaks.streams_app import record

__all__ = ("RATES", "TIMEOUT_S", "ClientTraffic", "judge")

RATES: Final = {"call": 12.0, "event": 4.0, "actor": 4.0, "key": 2.0, "task": 2.0, "workflow": 1.0, "config": 0.05}
TIMEOUT_S: Final = 15.0
_PROMPT_S: Final = 1.0
_WINDOW_PAUSE_S: Final = 0.05
_GIVE_UP_S: Final = 240.0  # below the time for which tasks and ids are kept
_KEYS: Final = 100  # at the scale 1
_ANY: Final = "*"
_T = TypeVar("_T")


class ClientTraffic:
    """Calls, events, tasks, workflows, actor calls, keys and releases from one client.

    Args:
        client: A client with the time limit `TIMEOUT_S`.
        scale: The factor for each of `RATES`.
        window: The number of unanswered requests at which the schedule waits.

    Attributes:
        scale: The factor, which the owner may change.
        tried: The number of operations of each kind.
        failed: The number of failed first attempts, by kind and error.
        slow: The number of first attempts that did not succeed within a second.
        latencies: The seconds of each first attempt since the owner last cleared the list.
    """

    def __init__(self, client: fdn.Client, scale: float, window: float = math.inf) -> None:
        self._client, self.scale, self._window = client, scale, window
        self._unanswered = 0
        self.tried = collections.Counter[str]()
        self.failed = collections.Counter[str]()
        self.slow = 0
        self.latencies: list[float] = []
        self._counts = collections.Counter[int]()
        self._free_actors, self._free_keys = asyncio.Queue[int](), asyncio.Queue[int]()
        self._releasing = asyncio.Lock()
        for key in range(round(_KEYS * max(1.0, scale))):
            self._free_actors.put_nowait(key)
            self._free_keys.put_nowait(key)

    async def run(self, stop: asyncio.Event) -> None:
        """Send until `stop` is set, and wait for the operations under way."""
        async with asyncio.TaskGroup() as group:
            pacers = [group.create_task(self._pace(group, kind)) for kind in RATES]
            await stop.wait()
            for pacer in pacers:
                pacer.cancel()

    async def _pace(self, group: asyncio.TaskGroup, kind: str) -> None:
        loop = asyncio.get_running_loop()
        due_at, numbers = loop.time(), itertools.count(1)
        while True:
            due_at += 1 / (RATES[kind] * self.scale)
            await asyncio.sleep(due_at - loop.time())
            if self._unanswered >= self._window:
                due_at = loop.time() + _WINDOW_PAUSE_S
                continue
            group.create_task(self._operate(kind, next(numbers)))

    async def _operate(self, kind: str, number: int) -> None:
        try:
            await getattr(self, f"_{kind}")(number)
        except fdn.Error as error:
            record("promised", f"{kind}/{number} never-ended:{type(error).__name__}")

    async def _call(self, number: int) -> None:
        if (await self._first("call", lambda: self._client.call("echo", number, retry=3)))[0] != number:
            record("promised", f"call/{number} wrong-reply")

    async def _event(self, number: int) -> None:
        await self._first("event", lambda: self._client.publish("orders.created", number, id=str(number)))
        record("promised", f"event/{number} {_ANY}")

    async def _task(self, number: int) -> None:
        run = await self._first("task", lambda: self._client.submit(stamp, number, id=str(number)))
        record("promised", f"task/{number} {await self._insist(run.result)}")
        await asyncio.sleep(TIMEOUT_S)  # so that a failover can fall between the two reads
        record("effects", f"task/{number} {await self._insist(run.result)}")

    async def _workflow(self, number: int) -> None:
        run = await self._first("workflow", lambda: self._client.submit(chain, number, id=str(number)))
        first, second, _ = await self._insist(run.result)
        record("promised", f"workflow/{number}/first {first}")
        record("promised", f"workflow/{number}/second {second}")

    async def _actor(self, number: int) -> None:
        key = await self._free_actors.get()
        value = await self._first("actor", lambda: self._client.actor(Tally, key, id=str(number)).add())
        expected, self._counts[key] = self._counts[key] + 1, value
        record("promised", f"actor/{number} {expected}")
        if value >= expected:
            record("effects", f"actor/{number} {value}")
        self._free_actors.put_nowait(key)

    async def _key(self, number: int) -> None:
        key = await self._free_keys.get()
        await self._first("key", lambda: self._client.kv.put(f"soak/{key}", str(number).encode()))
        record("promised", f"key/{number} {number}")
        await asyncio.sleep(TIMEOUT_S)
        if (entry := await self._insist(lambda: self._client.kv.get(f"soak/{key}"))) is not None:
            record("effects", f"key/{number} {entry.value.decode()}")
        self._free_keys.put_nowait(key)

    async def _config(self, number: int) -> None:
        async def is_served() -> None:
            if (await self._client.call("echo", 0, retry=3))[1] < number:
                raise fdn.Unreachable("the release has not arrived")

        async with self._releasing:
            await self._first("config", lambda: self._client.config(Endurance).set(step=number, why="soak"))
        record("promised", f"config/{number} served")
        await self._insist(is_served)
        record("effects", f"config/{number} served")

    async def _first(self, kind: str, attempt: Callable[[], Awaitable[_T]]) -> _T:
        """Count the first attempt, and repeat it after a failure."""
        clock = asyncio.get_running_loop().time
        began = clock()
        self.tried[kind] += 1
        try:
            with self._asking():
                result = await attempt()
        except fdn.Error as error:
            self.failed[f"{kind}: {type(error).__name__}"] += 1
            self.slow += 1
            self.latencies.append(TIMEOUT_S)
            record("failures", f"{kind} after {clock() - began:.1f} s: {error!a}")
            return await self._insist(attempt)
        self.latencies.append(clock() - began)
        self.slow += clock() - began > _PROMPT_S
        return result

    async def _insist(self, attempt: Callable[[], Awaitable[_T]]) -> _T:
        clock = asyncio.get_running_loop().time
        gives_up_at = clock() + _GIVE_UP_S
        with self._asking():
            while True:
                try:
                    async with asyncio.timeout_at(gives_up_at):
                        return await attempt()
                except TimeoutError as error:
                    if clock() >= gives_up_at:
                        raise fdn.DeadlineExceeded("the soak has given up") from error
                except fdn.Error:
                    pass
                await asyncio.sleep(0.5)

    @contextlib.contextmanager
    def _asking(self) -> Iterator[None]:
        self._unanswered += 1
        try:
            yield
        finally:
            self._unanswered -= 1


def judge(promised: Iterable[str], effects: Iterable[str]) -> dict[str, int | list[str]]:
    """Compare the lines of the two files, and name the first few faults."""
    seen = collections.defaultdict[str, set[str]](set)
    for name, value, *_ in map(str.split, effects):
        seen[name].add(value)
    count, lost, doubled = 0, list[str](), list[str]()
    for name, value, *_ in map(str.split, promised):
        count += 1
        if not seen[name] or value.startswith("never-ended"):
            lost.append(f"{name} {value}")
        elif len(seen[name] | {value} - {_ANY}) > 1:
            doubled.append(f"{name} {value} {sorted(seen[name])}")
    return {"checked": count, "lost": len(lost), "doubled": len(doubled), "examples": lost[:5] + doubled[:5]}
