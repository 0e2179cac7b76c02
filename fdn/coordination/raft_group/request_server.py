"""Serves the consensus requests that reach this node: checks their permissions, routes them, and sends the replies."""

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from fdn.consensus.claims import AddClaim
from fdn.consensus.errors import RemoteProtocolError
from fdn.consensus.machine import (
    CloseSession,
    OpenSession,
    Operation,
    SessionCommand,
    TxnResult,
    decode_command,
    encode_command,
)
from fdn.consensus.machine.commands import SkipRevisions
from fdn.coordination.key_value.read_replica import KvReadReplica
from fdn.coordination.raft_group.lazy_consensus import LazyConsensus
from fdn.coordination.raft_group.local_log import LocalLog
from fdn.coordination.requests.batch_splitting import send_fitting
from fdn.coordination.requests.messages import (
    PROTOCOL,
    ConsensusReply,
    ConsensusReplyBatch,
    ConsensusRequest,
    ConsensusRequestKind,
    encode,
)
from fdn.coordination.requests.requester import new_handle
from fdn.coordination.requests.stored_writes import stored_by
from fdn.errors import BadRequest, Error, NoQuorum, NotLeader, to_wire
from fdn.runtime.membership.disks import is_volatile, no_disk_error, sees_disk
from fdn.transports.errors import OversizedEnvelope

if TYPE_CHECKING:
    from fdn.coordination.raft_group.member import ConsensusMember

__all__ = ("RequestServer",)

_DIRECT: Final = "\0"  # a prefix of a requester's id: the replies go over its direct link


class RequestServer:
    """Passes each request to the log's responder or to the read replica, or refuses it."""

    def __init__(
        self,
        member: "ConsensusMember",
        consensus: LazyConsensus,
        loop: asyncio.AbstractEventLoop,
        local: LocalLog,
        read_replica: KvReadReplica,
        wall: Callable[[], float],
    ) -> None:
        self._member = member
        self._consensus = consensus
        self._loop = loop
        self._local = local
        self._read_replica = read_replica
        self._me = consensus.identity.node
        self._wall = wall
        self._skipped_in_term = 0

    def serve(self, sender: str, requests: Sequence[ConsensusRequest], *, is_direct: bool = False) -> None:
        """Serve a batch of requests from the log or the read replica, or refuse it.

        An empty batch requests a bootstrap. With `is_direct`, the replies go over the sender's direct link.
        """
        if not requests:
            self._member.bootstrap()
            return
        member = self._consensus.members.get(sender)
        if member is not None and member.status == "dead":
            return  # no reply would reach it, so it must not keep its sessions and locks alive
        if self._consensus.restrict is not None:
            requests = self._allowed(sender, requests, self._consensus.restrict(sender))
        if self._local.responder is not None and self._member.serves_reads():
            if any(it.about is ConsensusRequestKind.COMMAND for it in requests) and self._has_volatile_voters():
                requests = self._unstored(sender, requests)
            self._local.responder.serve(_DIRECT + sender if is_direct else sender, requests)
        # `replica_for` has routed these reads to this node's read replica.
        elif sender == self._me and all(it.about is ConsensusRequestKind.LOCAL_READ for it in requests):
            self._loop.call_soon(self.send_replies, sender, list(map(self._read_replica.serve, requests)))
        else:
            leader = self._member.leader()
            self._refuse(sender, requests, NotLeader("this node holds no log", leader=leader))

    def refuse_oversized_request(self, request: ConsensusRequest, oversized: OversizedEnvelope) -> None:
        """Fail one of this node's own requests that fits into no message."""
        self._refuse(
            self._me,
            [request],
            BadRequest(
                f"too much for one request: {oversized.size} bytes of {oversized.limit}", hint="ask for less at once"
            ),
        )

    def send_replies(self, requester: str, replies: list[ConsensusReply]) -> None:
        """Send replies to a requester, which may be this node."""
        if requester == self._me:
            self._member.requester.on_replies(replies)
        elif requester.startswith(_DIRECT):
            node = requester.removeprefix(_DIRECT)
            if not self._consensus.control.links.send_direct(
                node, PROTOCOL, encode(ConsensusReplyBatch(tuple(replies)))
            ):
                self.send_replies(node, replies)
        else:
            send_fitting(
                replies,
                lambda batch: self._local.send(requester, PROTOCOL, encode(ConsensusReplyBatch(tuple(batch)))),
                lambda reply, oversized: self._refuse_oversized_reply(requester, reply, oversized),
            )

    def _allowed(
        self,
        sender: str,
        requests: Sequence[ConsensusRequest],
        check_permission: Callable[[str, str], Error | None] | None,
    ) -> Sequence[ConsensusRequest]:
        """Return the requests that a member is permitted to make, and refuse the others with the reason."""
        from fdn.coordination.requests.permissions import denial_of

        if check_permission is None:
            return requests
        allowed = []
        for request in requests:
            denied = denial_of(request, check_permission)
            if denied is None:
                allowed.append(request)
            else:
                self._refuse(sender, [request], denied)
        return allowed

    def _has_volatile_voters(self) -> bool:
        """Return whether this node leads, and memory could acknowledge a command."""
        group, members = self._local.group, self._consensus.members
        if group is None or not group.is_leader:
            return False
        voters = (*group.configuration.voters, *group.configuration.outgoing)
        return any(node in members and is_volatile(members[node].raft_status) for node in voters)

    def _unstored(self, sender: str, requests: Sequence[ConsensusRequest]) -> Sequence[ConsensusRequest]:
        """Return the requests that store nothing. The others are refused, or retried until disks have all votes."""
        is_moving = sees_disk(self._consensus.members)
        group = self._local.group
        assert group is not None  # this node leads
        unstored = []
        for request in requests:
            operation = _operation_of(request)
            if operation is not None and (what := stored_by(operation, group.machine)):
                waiting = NoQuorum("the members with a data_dir do not hold all votes yet")
                self._refuse(sender, [request], waiting if is_moving else no_disk_error(what))
                continue
            if isinstance(operation, AddClaim) and not is_moving:
                self._begin_tokens()
            unstored.append(request)
        return unstored

    def _begin_tokens(self) -> None:
        """Skip to the clock's microseconds, so that tokens exceed those of an earlier group that has left no log."""
        group = self._local.group
        if group is None or group.machine.skipped or self._skipped_in_term == group.term:
            return
        self._skipped_in_term = group.term
        session = new_handle()
        ttl_s = self._consensus.settings.consensus.session_ttl_s
        commands = (
            OpenSession(self._consensus.identity.name, ttl_s, handle=session),
            SessionCommand(session, sequence=1, acknowledged=0, operation=SkipRevisions(int(self._wall() * 1e6))),
            CloseSession(session),
        )
        with contextlib.suppress(Error):  # this node stops, which the batch's own replies report
            for command in commands:
                group.submit(encode_command(command), lambda outcome: None)

    def _refuse(self, sender: str, requests: Sequence[ConsensusRequest], why: Error) -> None:
        error = to_wire(why, node=self._me)
        self._loop.call_soon(
            self.send_replies, sender, [ConsensusReply(request.id, error=error) for request in requests]
        )

    def _refuse_oversized_reply(self, requester: str, reply: ConsensusReply, oversized: OversizedEnvelope) -> None:
        error = BadRequest(
            f"too much for one answer: {oversized.size} bytes of {oversized.limit}",
            hint="read less at once, as with `limit`; any requested change was applied",
            reason="too_large",
        )
        if isinstance(reply.result, TxnResult):
            error.facts |= {"revision": reply.result.revision, "count": sum(reply.result.totals)}
        self.send_replies(requester, [ConsensusReply(reply.id, error=to_wire(error, node=self._me))])


def _operation_of(request: ConsensusRequest) -> Operation | None:
    """Return the operation that a request proposes, or None. A malformed command is left to the state machine."""
    if request.about is not ConsensusRequestKind.COMMAND:
        return None
    try:
        command = decode_command(request.body)
    except RemoteProtocolError:
        return None
    return command.operation if isinstance(command, SessionCommand) else None
