"""The system requests behind `fdn raft`: a member's Raft status, and an operator's changes to the group.

They arrive on the `coordination` channel. A request that only the leader can serve is forwarded to it.
"""

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

import blake3

from fdn.consensus.identity import NodeId
from fdn.errors import BadRequest, Conflict, NoQuorum, NotFound
from fdn.transports.offload import offload

if TYPE_CHECKING:
    from fdn.consensus.raft.configuration import Configuration
    from fdn.consensus.raft.interface import RaftStatus, RoleChanged
    from fdn.coordination.raft_group.member import ConsensusMember
    from fdn.coordination.raft_group.raft_driver import RaftDriver

__all__ = ("RaftRequests",)

_TIMEOUT_S: Final = 5.0
_LEADER_REQUESTS: Final = frozenset({"fdn.raft.peers", "fdn.raft.transfer", "fdn.raft.change"})


class RaftRequests:
    """Serves the `fdn.raft.*` requests. It belongs to the control plane's loop."""

    def __init__(self, member: "ConsensusMember", loop: asyncio.AbstractEventLoop) -> None:
        self._member = member
        self._loop = loop

    async def handle_request(self, name: str, payload: Any) -> Any:
        """Serve one request, and return the payload of its reply.

        Raises:
            BadRequest: The payload is invalid for this request.
            Error: The request has failed.
        """
        member, given = self._member, payload or {}
        if not isinstance(given, dict):
            raise BadRequest(f"{name} takes a map", hint="such as {}")
        if name == "fdn.raft.status":
            return self._status()
        leader = member.leader()
        if name in _LEADER_REQUESTS and leader != member.me:
            if not leader:
                raise NoQuorum(f"there is no leader: {member.no_quorum_reason() or 'an election is under way'}")
            return await member.forward_request(leader, name, payload, _TIMEOUT_S)
        group = member.group
        if group is None:
            raise NotFound("this node holds no log", hint="`fdn raft peers` lists the voters and learners")
        match name:
            case "fdn.raft.peers":
                return self._peers(group.status())
            case "fdn.raft.transfer":
                target = given.get("target")
                if target != member.me:  # otherwise the target is the leader already
                    await group.transfer(None if target is None else NodeId(str(target)), _TIMEOUT_S)
                return {"leader": await group.leader(_TIMEOUT_S)}
            case "fdn.raft.change":
                return await self._change(group, str(given.get("add", "")), str(given.get("remove", "")))
            case "fdn.raft.snapshot":
                group.take_snapshot()
                return {"index": group.status().applied_index}
        return await self._digest(group)  # fdn.raft.digest

    def _status(self) -> dict[str, Any]:
        member = self._member
        identity = {
            "node": member.me,
            "name": member.name_of(member.me),
            "cluster_id": member.cluster_id,
            "role": "none",
        }
        if member.group is None:
            # `missing` says why consensus is unavailable; it is empty if nothing is missing.
            return identity | {"leader": member.leader() or None, "missing": member.no_quorum_reason()}
        status = member.group.status()
        now = self._loop.time()
        role = "learner" if member.me in status.configuration.learners else status.role.value
        role = "witness" if member.me in status.configuration.witnesses else role
        return identity | {
            "role": role,
            "term": status.term,
            "leader": status.leader,
            "voters": status.configuration.voters,
            "learners": status.configuration.learners,
            "commit_index": status.commit_index,
            "applied_index": status.applied_index,
            "last_index": status.last_index,
            "snapshot_index": status.snapshot_index,
            "elections": status.elections,
            "keys_bytes": member.group.machine.size,
            "missing": member.no_quorum_reason(),
            "history": [self._history_entry(changed, now) for changed in status.history],
        }

    def _history_entry(self, changed: "RoleChanged", now: float) -> Mapping[str, Any]:
        return {
            "age_ms": round((now - changed.at) * 1000),
            "role": changed.role.value,
            "term": changed.term,
            "leader": None if changed.leader is None else self._member.name_of(changed.leader),
            "cause": changed.cause.value,
            "by": None if changed.by is None else self._member.name_of(changed.by),
            "detail": changed.detail,
        }

    def _peers(self, status: "RaftStatus") -> list[dict[str, Any]]:
        member, configuration = self._member, status.configuration
        rows = []
        for node in sorted(configuration.members):
            # None for the leader itself.
            peer = status.peers.get(node)
            me = node == member.me
            rows.append(
                {
                    "node": node,
                    "name": member.name_of(node),
                    "role": "leader" if me else _role(configuration, node),
                    "match_index": status.stable_index if peer is None else peer.match_index,
                    "behind": 0 if peer is None else status.last_index - peer.match_index,
                    "state": "-" if peer is None else peer.state.value,
                    "contact_ms": 0 if peer is None else round(peer.contact_age_s * 1000),
                }
            )
        return rows

    async def _change(self, group: "RaftDriver", add: str, remove: str) -> dict[str, Any]:
        configuration = group.status().configuration
        voters, learners = set(configuration.voters), set(configuration.learners)
        if add:
            voters.add(NodeId(add))
        elif remove in configuration.members:
            voters.discard(NodeId(remove))
        else:
            raise NotFound(
                f"node {remove!r} does not hold the log", hint="`fdn raft peers` lists the voters and learners"
            )
        learners -= {NodeId(add), NodeId(remove)}
        # Only a node that is new to the group can become a witness.
        witnesses = {NodeId(add)} - configuration.members if add and self._member.reports_witness(add) else ()
        await group.change_members(voters, learners, _TIMEOUT_S, witnesses)
        after = group.status().configuration
        return {"voters": after.voters, "learners": after.learners}

    async def _digest(self, group: "RaftDriver") -> dict[str, Any]:
        """Return the BLAKE3 digest of the state machine, and the log index of that state."""
        index, chunks = group.machine.index, group.machine.dump()
        if group.is_stopped:
            raise Conflict("this member has stopped: its disk failed", hint="its log says more")

        def hashed() -> str:
            hasher = blake3.blake3()
            for chunk in chunks:
                hasher.update(chunk)
            digest: str = hasher.hexdigest(length=16)
            return digest

        return {"index": index, "digest": await offload(hashed)}


def _role(configuration: "Configuration", node: NodeId) -> str:
    if node in configuration.witnesses:
        return "witness"
    return "voter" if configuration.is_voter(node) else "learner"
