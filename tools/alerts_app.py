"""The app of `soak alerts`: two services under steady load, and a service that plants faults."""

import asyncio
import contextlib
from typing import Final

import fdn

__all__ = ("app",)

_LEAK_BYTES: Final = 250_000  # five times a second

app = fdn.App("faults")
_planted: set[str] = set()
_leaked: list[bytes] = []


@app.service("plant")
def plant(faults: list[str]) -> None:
    """Replace this node's faults."""
    _planted.clear()
    _planted.update(faults)


@app.service("orders")
async def orders() -> None:
    """Answer in 2 ms, or in 120 ms on a slow instance."""
    await asyncio.sleep(0.12 if "slow_instance" in _planted else 0.002)


@app.service("payments")
def payments() -> None:
    """Fail during an error burst."""
    if "error_burst" in _planted:
        raise RuntimeError("the bank does not answer")


@app.every(0.2)
async def load(node: fdn.Node) -> None:
    """Call this node's instances, and leak if that is planted."""
    if "leak" in _planted:
        _leaked.append(b"x" * _LEAK_BYTES)
    for service in ("orders", "payments"):
        with contextlib.suppress(fdn.Error):
            await node.call(f"{service}@{node.name}")
