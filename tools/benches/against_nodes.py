"""The nodes of `bench --against` for keys, tasks, workflows and actors.

This file runs against each source tree, so it uses only the public API. It speaks the JSON-lines protocol of
`BenchProcess`.
"""

import asyncio
import json
import statistics
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

import fdn

__all__ = ("app",)

_VOTERS: Final = 3
_STEPS: Final = 10
_IN_FLIGHT: Final = 64
_TIMEOUT_S: Final = 60.0

_Operation = Callable[[int], Awaitable[object]]  # takes the number of its caller

app = fdn.App("against")


@app.task
async def add_one(value: int) -> int:
    """Return the next number."""
    return value + 1


async def _next(value: int) -> int:
    return value + 1


@app.workflow
async def add_steps(value: int, flow: fdn.Flow) -> int:
    """Add 1 in each stored step."""
    for _ in range(_STEPS):
        value = await flow.step(_next, value)
    return value


@app.actor("counter")
class Counter:
    """A saved number."""

    state: int = 0

    async def add(self) -> int:
        """Add 1, and return the new value."""
        self.state += 1
        return self.state


async def _exchange(answer: dict[str, Any]) -> Any:
    """Print a reply, and return the next command, or None at the end of the input."""
    print(json.dumps(answer), flush=True)
    return json.loads(await asyncio.to_thread(sys.stdin.readline) or "null")


async def _voter(**settings: Any) -> None:
    async with fdn.Node(app, expect=_VOTERS, **settings) as node:
        await _exchange({"endpoint": node.endpoint})


async def _caller(**settings: Any) -> None:
    """Join as a member, and answer each order with microseconds by figure.

    The member is stateless, because a release up to 0.4.0 would otherwise make it a fourth voter.
    """
    async with fdn.Node(stateless=True, **settings) as node:

        async def submit(function: Callable[..., Any], value: int, added: int) -> None:
            result = await (await node.submit(function, value)).result(timeout=_TIMEOUT_S)
            if result != value + added:
                raise AssertionError(f"{function.__name__}({value}) returned {result!r}")

        # Each operation, and the units of work in it.
        operations: dict[str, tuple[_Operation, int]] = {
            "task": (lambda caller: submit(add_one, caller, 1), 1),
            "step": (lambda caller: submit(add_steps, caller, _STEPS), _STEPS),
            "actor_call": (lambda caller: node.actor(Counter, caller, timeout=_TIMEOUT_S).add(), 1),
        }
        await node.kv.put("founded", b"", timeout=_TIMEOUT_S)
        for operation, _ in operations.values():
            await _each_us(operation, 0.0)
        await _wait_for_copies(node)
        figures: dict[str, float] = {}
        while order := await _exchange(figures):
            seconds = order["seconds"]
            figures["kv_put"] = await _lone_us(lambda turn: node.kv.put(f"bench/{turn}", bytes(100)), seconds)
            for name, (operation, units) in operations.items():
                figures[f"lone_{name}"] = await _lone_us(operation, seconds) / units
                figures[name] = await _each_us(operation, seconds) / units


async def _wait_for_copies(node: fdn.Node) -> None:
    """Wait until a write costs what it costs in a settled cluster."""
    async with asyncio.timeout(_TIMEOUT_S), fdn.Client(node.endpoint) as client:
        while True:
            voters = [it for it in node.members() if it.raft_status and it.raft_status.role in ("leader", "voter")]
            partitions = await client.call("fdn.partition.ls", {}, channel="coordination")
            if len(voters) == _VOTERS and all(len(it["holders"]) == _VOTERS for it in partitions):
                return
            await asyncio.sleep(0.1)


async def _lone_us(operation: _Operation, seconds: float) -> float:
    """Return the median time of an operation that runs alone."""
    took_s: list[float] = []
    ends_at = time.perf_counter() + seconds
    while (began := time.perf_counter()) < ends_at or not took_s:
        await operation(len(took_s) % _IN_FLIGHT)
        took_s.append(time.perf_counter() - began)
    return statistics.median(took_s) * 1e6


async def _each_us(operation: _Operation, seconds: float) -> float:
    """Return the inverse of the rate with `_IN_FLIGHT` operations under way."""
    began = time.perf_counter()

    async def repeat(caller: int) -> int:
        count = 0
        while not count or time.perf_counter() - began < seconds:
            await operation(caller)
            count += 1
        return count

    done = sum(await asyncio.gather(*map(repeat, range(_IN_FLIGHT))))
    return (time.perf_counter() - began) / done * 1e6


if __name__ == "__main__":
    role = _voter if sys.argv[1] == "voter" else _caller
    asyncio.run(role(**json.loads(sys.argv[2])))
