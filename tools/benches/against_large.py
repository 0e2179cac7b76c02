"""The two nodes of `bench --against` for large payloads.

This file runs against each source tree, so it uses only the public API. It speaks the JSON-lines protocol of
`BenchProcess`.
"""

import asyncio
import json
import sys
import time
from typing import Any, Final

import numpy

import fdn
from fdn.settings import Settings, SharedSettings

__all__ = ("CASES", "app")

_FRAME_BYTES: Final = 1080 * 1920 * 3
_TILE_BYTES: Final = 512 * 1024
_TIMEOUT_S: Final = 60.0
_CALLS_IN_FLIGHT: Final = 4

# The verb, the kind of memory and its size, by figure. Each is measured over TCP and in shared memory.
CASES: Final = {
    "cast_bytes": ("cast", "bytes", _FRAME_BYTES),
    "cast_read_only": ("cast", "read_only", _FRAME_BYTES),
    "cast_shared": ("cast", "shared", _FRAME_BYTES),
    "cast_writable": ("cast", "writable", _FRAME_BYTES),
    "cast_writable_tile": ("cast", "writable", _TILE_BYTES),
    "publish_writable": ("publish", "writable", _FRAME_BYTES),
    "call_writable": ("call", "writable", _FRAME_BYTES),
}

app = fdn.App("against")
_received = [0]


@app.service("put")
def put(data: numpy.ndarray) -> None:
    """Count an array."""
    _received[0] += 1


@app.service("put_bytes")
def put_bytes(data: memoryview) -> None:
    """Count a buffer."""
    _received[0] += 1


@app.service("settle")
async def settle(expected: int) -> float:
    """Wait for `expected` messages, and return the processor time of this process."""
    while _received[0] < expected:  # noqa: ASYNC110 - a counter has no event
        await asyncio.sleep(0.0005)
    _received[0] -= expected
    return time.process_time()


async def _exchange(answer: dict[str, Any]) -> Any:
    """Print a reply, and return the next command, or None at the end of the input."""
    print(json.dumps(answer), flush=True)
    return json.loads(await asyncio.to_thread(sys.stdin.readline) or "null")


async def _receiver(bind: str) -> None:
    async with fdn.Node(app, bind=bind) as node:
        await node.subscribe("put", put)
        await _exchange({"endpoint": node.endpoint})


async def _sender(bind: str, join: str, shares: bool) -> None:
    """Reply to each command with the microseconds of one message by figure, and both nodes' processor time."""
    settings = Settings(shared=SharedSettings(enabled=shares))
    async with fdn.Node(settings=settings, bind=bind, join=[join], stateless=True) as node:
        payloads = {name: _payload(node, memory, size) for name, (_, memory, size) in CASES.items()}
        figures: dict[str, float] = {}
        while order := await _exchange(figures):
            for name, (verb, _, _) in CASES.items():
                await _measure(node, verb, payloads[name], order["seconds"] / 4)  # pools and pages get warm
                figures[name], figures[f"{name}_cpu"] = await _measure(node, verb, payloads[name], order["seconds"])


def _payload(node: fdn.Node, memory: str, size: int) -> Any:
    array = node.shared_array((size,), "uint8") if memory == "shared" else numpy.empty(size, "uint8")
    array[:] = 1
    array.flags.writeable = memory != "read_only"
    return array.tobytes() if memory == "bytes" else array


async def _measure(node: fdn.Node, verb: str, payload: Any, seconds: float) -> tuple[float, float]:
    send = getattr(node, verb)
    target = "put_bytes" if isinstance(payload, bytes) else "put"
    used_s = await node.call("settle", 0) + time.process_time()
    began = time.perf_counter()

    async def repeat() -> int:
        count = 0
        while not count or time.perf_counter() - began < seconds:
            await send(target, payload)
            count += 1
        return count

    sent = sum(await asyncio.gather(*(repeat() for _ in range(_CALLS_IN_FLIGHT if verb == "call" else 1))))
    used_s = await node.call("settle", sent, timeout=_TIMEOUT_S) + time.process_time() - used_s
    return (time.perf_counter() - began) / sent * 1e6, used_s / sent * 1e6


if __name__ == "__main__":
    role = _receiver if sys.argv[1] == "receiver" else _sender
    asyncio.run(role(**json.loads(sys.argv[2])))
