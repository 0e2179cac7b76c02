"""The bytes that routing by subscription saves, beside sending each event to each node. Simulated."""

import asyncio
from typing import Any, Final

import fdn
from fdn.testing import Cluster, virtual
from tools.runs import announce

__all__ = ("measure",)

_NODES: Final = 10
_SUBSCRIBERS: Final = (1, 3, 6, _NODES - 1)  # of each subject
_EVENTS: Final = 200  # of each node, one every 50 ms
_PAYLOAD_BYTES: Final = 100


def measure() -> dict[str, Any]:
    """Return the bytes of all channels from the first subscription on, and the share saved."""
    rows: dict[str, Any] = {}
    for subscribers in _SUBSCRIBERS:
        title = f"{subscribers} subscribers"
        _publish(subscribers, rows.setdefault(title, {}))
        announce(f"routing, {title}", rows[title])
    to_all = rows.pop(f"{_NODES - 1} subscribers")["bytes"]
    return {name: row | {"to_all": to_all, "saved": round(1 - row["bytes"] / to_all, 3)} for name, row in rows.items()}


@virtual
async def _publish(subscribers: int, row: dict[str, int]) -> None:
    """Let each node publish a subject that the next nodes read. Note the bytes and the lost events in `row`."""
    handled = set[tuple[str, bytes]]()

    def handle(payload: bytes, context: fdn.Context) -> None:
        handled.add((context.node, payload))

    async with Cluster(_NODES, preset="lan") as cluster:
        await cluster.advance(10)
        before = sum([await _received_bytes(node) for node in cluster.nodes])
        for index, publisher in enumerate(cluster.nodes):
            for reader in (cluster[(index + 1 + step) % _NODES] for step in range(subscribers)):
                await reader.subscribe(publisher.name, handle)
        await cluster.settle()
        for number in range(_EVENTS):
            for node in cluster.nodes:
                await node.publish(node.name, f"{node.name} {number}".encode().ljust(_PAYLOAD_BYTES))
            await asyncio.sleep(0.05)
        row["bytes"] = sum([await _received_bytes(node) for node in cluster.nodes]) - before
    row["lost"] = _NODES * subscribers * _EVENTS - len(handled)


async def _received_bytes(node: fdn.Node) -> int:
    stats = await node.stats()
    return sum(it.bytes_received for plane in (stats.control, stats.data) for it in plane.listeners.values())
