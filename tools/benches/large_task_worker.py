"""The node and the client of `bench large-task`. This file runs against each source tree."""

import asyncio
import random
import time
from typing import Any, Final

import fdn
from fdn.hosting.process_tuning import settle_process
from tools.benches.peers.lines import Answer, arguments, serve_on_loop

__all__ = ("app",)

_FLOAT_BYTES: Final = 9  # in MessagePack
_TIMEOUT_S: Final = 300.0

app = fdn.App("large")


@app.task(name="length")
async def length(values: Any) -> int:
    """Return the number of bytes or floats."""
    return len(values)


async def _node(data_dir: str) -> None:
    async def used() -> Answer:
        return {"used_s": time.process_time()}

    settle_process()  # as `fdn node run` does
    async with fdn.Node(app, bind="127.0.0.1:0", data_dir=data_dir) as node:
        await serve_on_loop({"endpoint": node.endpoint}, {"used": used})


async def _client(endpoint: str) -> None:
    async with fdn.Client(endpoint, timeout=_TIMEOUT_S) as client:

        async def run(values: bytes | list[float]) -> None:
            if await (await client.submit("length", values)).result() != len(values):
                raise AssertionError("the task has got another argument")

        async def submit(kind: str, size: int) -> Answer:
            # Round floats end in zero bytes, so some of them look like the mark of an unset field.
            values = random.randbytes(size) if kind == "bytes" else [it / 2 for it in range(size // _FLOAT_BYTES)]
            before_s = time.process_time()
            await run(values)
            return {"used_s": time.process_time() - before_s}

        await run(bytes(10**6))  # loads the code, and waits for the partitions
        await serve_on_loop({}, {"submit": submit})


if __name__ == "__main__":
    role, given = arguments()
    asyncio.run((_node if role == "node" else _client)(**given))
