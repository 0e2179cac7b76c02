"""Keeps a node without a disk out of a cluster whose members of 0.6.0 hold data only in memory.

Such a node inherits no data. A rolling upgrade would replace the holders one by one, and end with an empty cluster.
"""

import contextlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

from fdn.coordination.key_value.paging import pages
from fdn.coordination.requests.stored_writes import is_stored_key
from fdn.errors import ConfigError, Denied
from fdn.runtime.membership.view import Member
from fdn.values.entropy import random_bytes

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("refuse_data_in_memory",)

_HOLDERS_MAX: Final = 7  # the members whose leaderless data is examined


async def refuse_data_in_memory(kernel: "Kernel", holders: Sequence[Member]) -> None:
    """Raise `ConfigError` if the cluster holds stored data. Call this on the control plane's loop."""
    with contextlib.suppress(Denied):  # the members give no data to a node that may not read it
        if await _has_consensus_data(kernel) or await _has_leaderless_data(kernel, holders[:_HOLDERS_MAX]):
            raise ConfigError(
                f"this node has no data_dir, and {', '.join(sorted(it.name for it in holders))} hold the cluster's "
                "data only in memory",
                hint="give this node a data_dir, so that they hand the data over; to give the data up, stop all nodes",
                key="data_dir",
            )


async def _has_consensus_data(kernel: "Kernel") -> bool:
    """Return whether consensus holds a queue item or a stored key. The partitions of tasks have such keys."""
    if not kernel.identity.cluster_id:
        return False
    request = kernel.consensus.request_store
    async for page in pages(lambda fields: request("fdn.kv.get", fields), ""):
        if any(is_stored_key(row["key"]) and not row["session"] for row in page["rows"]):
            return True
    return any(queue["items"] or queue["held"] for queue in await request("fdn.line.look", {"kind": "queue"}))


async def _has_leaderless_data(kernel: "Kernel", holders: Sequence[Member]) -> bool:
    """Return whether a member would put a CRDT entry or a register into a backup."""
    run = random_bytes(8).hex()

    async def send(member: Member, method: str, payload: Any = None) -> Any:
        fields = {"id": run, "part": "leaderless", "verb": method, "payload": payload}
        return await kernel.control.send_request(
            member.node, "fdn.backup.member", fields, kernel.settings.calls.timeout_s
        )

    for member in holders:
        if await send(member, "begin", []) is not None and await send(member, "page"):
            return True
    return False
