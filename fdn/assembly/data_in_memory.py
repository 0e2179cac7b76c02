"""The start of a node beside members of 0.6.0 that may hold the cluster's data only in memory.

A rolling upgrade replaces those members one by one. So a node without a disk refuses to join, because it would inherit
nothing. The first node with a disk becomes ready only when it holds all the data.
"""

import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from fdn.coordination.key_value.paging import pages
from fdn.coordination.requests.stored_writes import is_stored_key
from fdn.errors import ConfigError, Conflict, Denied
from fdn.runtime.membership.disks import is_volatile
from fdn.runtime.membership.view import Member
from fdn.scopes.background import done_within
from fdn.system_requests.retry import with_retries
from fdn.values.entropy import random_bytes

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("secure_data_in_memory",)

_log = logging.getLogger(__name__)
_HOLDERS_MAX: Final = 7  # the members whose leaderless data is examined
_POLL_S: Final = 0.1
_INHERITING_S_MAX: Final = 120.0

_Send: TypeAlias = Callable[[str, Any], Awaitable[Any]]


async def secure_data_in_memory(kernel: "Kernel", send: _Send, holders: Sequence[Member]) -> None:
    """Inherit the data of `holders`, or refuse to join them. `send` sends a system request to this node.

    Raises:
        ConfigError: This node has no lasting disk, and the cluster holds stored data.
    """
    if kernel.identity.folder is None or kernel.identity.is_temporary:
        await kernel.host.run(_refuse_stored_data(kernel, holders))
    elif not await done_within(_INHERITING_S_MAX, _inherit(kernel, send, holders)):
        _log.warning("this node has not inherited all data of %s yet; keep those nodes running", _names(holders))


async def _inherit(kernel: "Kernel", send: _Send, holders: Sequence[Member]) -> None:
    async def take_step() -> None:
        # A holder that has ended has nothing more to give.
        living = [it for it in holders if it.node in kernel.view().offers]
        if not living or not await kernel.host.run(_holds_data(kernel, living)):
            return
        if not (await _has_logs(kernel, send) and await _has_crdts(kernel, send, living)):
            raise Conflict("the hand-over is unfinished")

    with contextlib.suppress(Denied):
        await with_retries(take_step, _POLL_S, when=lambda error: not isinstance(error, Denied))


async def _has_crdts(kernel: "Kernel", send: _Send, holders: Sequence[Member]) -> bool:
    """Return whether anti-entropy has brought this node as many CRDT entries as a holder has."""
    request = "fdn.eventual.root", {"count": True}
    timeout_s = kernel.settings.calls.timeout_s
    held = await kernel.host.run(kernel.control.send_request(holders[0].node, *request, timeout_s))
    return bool(await send(*request) >= held)


async def _has_logs(kernel: "Kernel", send: _Send) -> bool:
    """Return whether no vote and no partition is in memory. As the leader, this node removes the voters in memory."""
    me, members = kernel.identity.node, kernel.view().members
    if not kernel.identity.cluster_id:
        return True
    roles = {peer["node"]: peer["role"] for peer in await send("fdn.raft.peers", {})}
    if roles.get(me, "learner") == "learner":
        await send("fdn.raft.change", {"add": me})
        return False
    if any(node in members and is_volatile(members[node].raft_status) for node in roles):
        await send("fdn.raft.transfer", {"target": me})
        return False
    return all(partition["storage"] == "disk" for partition in await send("fdn.partition.ls", {}))


async def _refuse_stored_data(kernel: "Kernel", holders: Sequence[Member]) -> None:
    if await _holds_data(kernel, holders):
        raise ConfigError(
            f"this node has no lasting data_dir, and the cluster's data is only in the memory of {_names(holders)}",
            hint="give this node a data_dir, so that it inherits the data; to give the data up, stop all nodes",
            key="data_dir",
        )


def _names(holders: Sequence[Member]) -> str:
    return ", ".join(sorted(it.name for it in holders))


async def _holds_data(kernel: "Kernel", holders: Sequence[Member]) -> bool:
    """Return whether the cluster holds stored data. This runs on the control plane's loop."""
    with contextlib.suppress(Denied):  # the members give no data to a node that may not read it
        return await _has_consensus_data(kernel) or await _has_leaderless_data(kernel, holders[:_HOLDERS_MAX])
    return False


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
