"""This node's member of consensus: it wires up the requester, opens the Raft log, and routes messages.

Every node that uses consensus has a `ConsensusMember`, and can send requests. Only a log replica, which is a voter or a
learner, also has a `RaftDriver` and serves requests. Raft, its storage and the state machine are imported when the log
opens, because most members of a large cluster never hold it.

`fdn.coordination.founding.rule` decides which node bootstraps the group; a node that has a stored log resumes with it.
The leader's autopilot chooses the other replicas. Such a member opens its log when the leader first writes to it.

The log is in one of four states:

- Absent: `group` and `_opening` are None. Requests go to other nodes.
- Opening: `_opening` is the one task that opens or replaces the log. No second one may start.
- Open: `group` runs. That does not imply data: the node may be a witness, which only votes, or the leader may have
  removed it. See `_holds_data`.
- Stopped: `group.is_stopped`, as after a failed write. A full disk leads back to opening once it has space; other
  causes need the operator.

A forked log also goes from open back to opening (`_discard_forked_log`). `group` becomes None at once, while
`_responder`, `_rollback` and the other components stay set until `_open` replaces them.
"""

import asyncio
import contextlib
import functools
import logging
import random
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.consensus.identity import NodeId
from fdn.consensus.machine import Txn, TxnResult
from fdn.consensus.raft import Configuration
from fdn.consensus.raft.lineage import NONCE_BITS, make_stamp
from fdn.consensus.storage import StorageError
from fdn.coordination.founding.split_brain import new_cluster_id
from fdn.coordination.job_queue.item_retries import ItemRetries
from fdn.coordination.key_value.expiry import ExpirySweeper, with_expiry
from fdn.coordination.key_value.kv_requests import KvRequests
from fdn.coordination.key_value.read_replica import KvReadReplica
from fdn.coordination.locks.claim_requests import ClaimRequests
from fdn.coordination.locks.lease_keeper import LeaseKeeper
from fdn.coordination.raft_group.departure import change_before_stop, give_up_vote
from fdn.coordination.raft_group.detours import DETOUR, Detours
from fdn.coordination.raft_group.incidents import LogIncident, LogIncidents, write_incident
from fdn.coordination.raft_group.lazy_consensus import ACKNOWLEDGED, RAFT, LazyConsensus
from fdn.coordination.raft_group.log_problems import (
    OLD_LOG,
    STORAGE,
    forked_log_problem,
    old_log_problem,
    problem_of,
    storage_failed,
    storage_problem,
)
from fdn.coordination.raft_group.raft_requests import RaftRequests
from fdn.coordination.requests.batch_splitting import send_fitting
from fdn.coordination.requests.messages import (
    PROTOCOL,
    ConsensusReply,
    ConsensusReplyBatch,
    ConsensusRequest,
    ConsensusRequestBatch,
    ConsensusRequestKind,
    KeyChangeBatch,
    decode,
    encode,
)
from fdn.coordination.requests.requester import Requester
from fdn.coordination.requests.voter_probes import VoterProbes
from fdn.errors import BadRequest, Error, NotLeader, VersionMismatch, to_wire
from fdn.messages.failure_log import FailureLog
from fdn.runtime.control.control_links import UNDELIVERED
from fdn.runtime.diagnostics.facts import LeaderChanged
from fdn.runtime.loops.plane_thread import PlaneLoop
from fdn.runtime.membership.identity import FORMER_LOG, UNCOMPARED
from fdn.runtime.parts.upgrade_confirmation import bootstrap_version
from fdn.scopes.background import cancel, cancel_all, start_task
from fdn.transports.channel import Channel
from fdn.transports.errors import OversizedEnvelope
from fdn.transports.offload import offload
from fdn.values.entropy import random_bits, wall_ms

if TYPE_CHECKING:
    from fdn.consensus.forks import LogSummary
    from fdn.consensus.raft import RoleChanged
    from fdn.consensus.storage import OpenedStorage, Write
    from fdn.coordination.key_value.change_feed import ChangeBroadcaster
    from fdn.coordination.raft_group.autopilot_driver import AutopilotDriver
    from fdn.coordination.raft_group.raft_driver import RaftDriver
    from fdn.coordination.raft_group.rollback_evidence import LogReplicaFacts
    from fdn.coordination.raft_group.rollback_guard import RollbackGuard
    from fdn.coordination.requests.responder import Responder
    from fdn.runtime.loops.storage_thread import StorageThread

__all__ = ("REPLICA_CODE", "ConsensusMember")

_log = logging.getLogger("fdn.coordination.seat")
_LEASE_HEARTBEATS: Final = 2  # the leader's lease in heartbeat intervals; it must last until the next heartbeat's reply
_QUIESCENT_ROUND_TIMEOUTS: Final = 4  # election timeouts between the heartbeat rounds of an idle group
_TRANSFER_TIMEOUT_S: Final = 0.5
_BOOTSTRAP_POLL_S: Final = 0.5
_AFTER_FAILURE_S: Final = 5.0  # before a log that could not be set aside is opened and checked again
_NOTIFY_LOSS_S: Final = 0.5  # the delay before a peer is notified of a lost link; it prevents a busy loop
_DIRECT: Final = "\0"  # a prefix of a requester's id: the replies go over its direct link
# Two texts of `no_quorum_reason`: for a group that no request has needed yet, and the advice for a node without a data
# directory.
_UNUSED: Final = "it has not begun: consensus starts at its first use, such as `fdn kv put KEY VALUE`"
_VOLATILE: Final = "; if they have ended without a data_dir, stop all nodes and start them again"
# With its imports, this is the code that only a log replica runs.
REPLICA_CODE: Final = (
    "fdn.coordination.raft_group.autopilot_driver:AutopilotDriver",
    "fdn.coordination.raft_group.log_opening:open_log",
    "fdn.coordination.raft_group.rollback_guard:RollbackGuard",
    "fdn.coordination.raft_group.stored_log:set_aside",
    "fdn.coordination.requests.permissions:denial_of",
    "fdn.coordination.requests.responder:Responder",
)


class ConsensusMember:
    """This node's side of the Raft group, with or without a log. It belongs to the control plane's loop.

    Args:
        consensus: Supplies the members, the settings and the data directory.
        boottime: Returns seconds of a clock that advances while the machine sleeps.
        preload: Imports the code that `module:name` references name, on another thread.
        wall: Returns the seconds since 1970.
        is_time_confirmed: Returns whether `wall` is confirmed by more than this machine's clock.

    Attributes:
        requester: Sends this node's own requests.
        retries: Returns failed job queue items to their workers.
        leases: Keeps the sessions of this node's claims alive.
        group: This node's replica of the log, if it holds one.
        sweeper: Deletes expired keys, if this node holds the log.
        incidents: The lost writes that this node knows of.
    """

    def __init__(
        self,
        consensus: LazyConsensus,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        boottime: Callable[[], float],
        preload: Callable[[Sequence[str]], Awaitable[None]],
        wall: Callable[[], float] = time.time,
        is_time_confirmed: Callable[[], bool] = lambda: True,
    ) -> None:
        self._consensus = consensus
        self._control = consensus.control
        self._settings = settings = consensus.settings
        self._identity = consensus.identity
        self._loop = loop
        self._unreadable = FailureLog(loop, "%d message(s) are not valid consensus messages, the last from %s: %s")
        self._rng = rng
        self._boottime = boottime
        self._preload = preload
        self._wall = wall
        self._is_time_confirmed = is_time_confirmed
        self.sweeper: ExpirySweeper | None = None
        self._me = NodeId(consensus.identity.node)
        self._leader = ""  # according to gossip
        self._term = 0
        # The voters according to the leader's latest gossip. They are kept while no leader is known.
        self._voters: tuple[str, ...] = ()
        # Whether a request has needed consensus, so that a bootstrap may begin.
        self._is_wanted = False
        # The values that `_update_status` has gossiped last.
        self._gossiped_status: tuple[Any, ...] = ()
        self._reported_leader: NodeId | None = None
        # Set while the log is being opened or replaced.
        self._opening: asyncio.Task[None] | None = None
        self._free_space_task: asyncio.Task[None] | None = None
        self._bootstrap_timer: asyncio.TimerHandle | None = None
        # `_open` creates this component and the next three, together with `group`. They are None on a node that has
        # never held the log.
        self._thread: StorageThread[Write, OpenedStorage] | None = None
        self._responder: Responder | None = None
        self._autopilot: AutopilotDriver | None = None
        self._rollback: RollbackGuard | None = None
        self._loss = ""  # what the storage found missing when it opened the log
        self._is_leaving = self._has_given_up_vote = False
        self._closed = False
        self.group: RaftDriver | None = None
        self.incidents = LogIncidents(self._identity.folder)
        self._has_former_log = False  # whether `fdn raft recover` has left a log to compare
        own = settings.consensus
        self.requester = Requester(
            consensus.identity.name,
            self,
            loop,
            rng,
            session_ttl_s=own.session_ttl_s,
            unanswered_max=own.requests_max,
            is_responsive=self._control.is_responsive,
            is_starved=self._control.is_starved,
            is_cluster_huge=self._control.is_huge,
            awaits_bootstrap=lambda: not self._identity.cluster_id,
        )
        self._detours = Detours(consensus, loop, rng, self.on_message, self.requester.on_lost)
        self._probes = VoterProbes(
            lambda node, timeout_s: self._control.ping(node, Channel.COORDINATION, timeout_s),
            loop,
            lambda: 2 * self._control.stretched(own.election_timeout_s, self._known_voters()),
        )
        self.requester.on_overdue = lambda: self._probes.probe(self._known_voters())
        self._read_replica = KvReadReplica(
            self.requester.send_request, loop, rng, own.copy_bytes_max, self._update_status_soon
        )
        self._read_replica_nodes: tuple[str, ...] = ()  # the nodes with a read replica, which want the change feed
        self._broadcaster: ChangeBroadcaster | None = None
        self.leases = LeaseKeeper(consensus.identity.name, self.requester, loop, boottime, self._control.is_responsive)
        self._kv_requests = KvRequests(self.requester, loop, own.client_sessions_max, self.expiring)
        self.retries = ItemRetries(self.requester, loop, wall)
        self._claim_requests = ClaimRequests(self.requester, loop, self.retries, self.takes_new_commands)
        self._raft_requests = RaftRequests(self, loop)

    # -- life cycle

    async def start(self) -> None:
        """Resume with the stored log, if there is one.

        Raises:
            ConfigError: The log cannot be used.
        """
        self.incidents.load()
        folder = self._identity.folder
        self._has_former_log = folder is not None and (folder / FORMER_LOG / UNCOMPARED).exists()
        if not (self._identity.cluster_id or self._settings.stateless):
            # This node may bootstrap, and must not wait between that decision and the opening of the log.
            await self._preload(REPLICA_CODE)
        if self._identity.has_log:
            await self._open((), self._identity.cluster_id)

    async def leave(self) -> None:
        """End the sessions, then give up vote and leadership, while the other members can still be reached."""
        self._is_leaving = True
        cancel(self._free_space_task)
        await self.leases.close()
        await self.requester.close()
        timeout_s = self._settings.stop_timeout_s / 2
        change = functools.partial(self.handle_request, "fdn.raft.change")
        self._has_given_up_vote = await give_up_vote(self._me, self._change_before_stop, change, timeout_s)
        group = self.group
        if group is not None and group.is_leader and len(group.status().configuration.voters) > 1:
            with contextlib.suppress(Error):  # without a transfer, the other voters hold an election
                await group.transfer(None, self._control.stretched(_TRANSFER_TIMEOUT_S, self._known_voters()))

    def give_up_voter(self, node: str) -> None:
        """End the wait of `consensus.dead_after_s` for a dead member."""
        if self._autopilot is not None:
            self._autopilot.give_up(node)

    def voters_after_stop(self) -> Sequence[str]:
        """Return the voters, or nothing if a graceful stop takes no vote away."""
        if self._has_given_up_vote or (not self._is_leaving and self._change_before_stop()):
            return ()
        # While another node leads, its gossip names the voters.
        return self._known_voters() if self.leader() in ("", self._me) else self._voters

    def _change_before_stop(self) -> dict[str, str]:
        """Return the payload of the `fdn.raft.change` that a graceful stop needs; empty if it needs none."""
        if self.group is None or (self._consensus.is_retiring and self._me not in self._voters):
            return {}
        known = Configuration(tuple(map(NodeId, self._voters))) if self._is_witness() else self.group.configuration
        return change_before_stop(self._me, known, self._consensus.members)

    async def close(self) -> None:
        """Close the log and all components. A cancelled close still frees the log for the next start. Idempotent."""
        try:
            await self._close()
        except asyncio.CancelledError:
            if self.group is not None:
                self.group.close()
            if self._thread is not None:
                self._thread.close_nowait()
            raise

    async def _close(self) -> None:
        self._closed = True
        cancel(self._bootstrap_timer, self._free_space_task)
        if self.sweeper is not None:
            self.sweeper.close()
        await self._read_replica.close()
        await self.retries.close()
        await self._claim_requests.close()
        await self.requester.close()
        await self._probes.close()
        self._detours.close()
        await cancel_all(self._opening, self._free_space_task)
        await self._close_log()

    async def _close_log(self) -> None:
        if self.sweeper is not None:
            self.sweeper.close()
        if self._broadcaster is not None:
            self._broadcaster.close()
        if self._autopilot is not None:
            await self._autopilot.close()
        if self._responder is not None:
            await self._responder.close()
        if self.group is not None:
            self.group.close()
        if self._rollback is not None:
            await self._rollback.close()
        if self._thread is not None:
            await self._thread.close()

    # -- requests and properties

    async def handle_request(self, name: str, payload: Any) -> Any:
        """Serve a system request for Raft, a wait queue, a session or the key-value store.

        Raises:
            Error: The request has failed.
        """
        if name.startswith("fdn.raft."):
            return await self._raft_requests.handle_request(name, payload)
        requests = self._claim_requests if name.startswith("fdn.line.") else self._kv_requests
        return await requests.handle_request(name, payload)

    def expiring(self, txn: Txn, ttl_s: float) -> Txn:
        """Return `txn` with an expiry for each key that it writes.

        Raises:
            VersionMismatch: No voter would delete the keys.
        """
        voters = [it for node in self._known_voters() if (it := self._consensus.members.get(node)) is not None]
        if voters and not self._holds_data() and all(voter.is_outdated for voter in voters):
            names = ", ".join(voter.name for voter in voters)
            raise VersionMismatch(f"the voters {names} are too old for ttl=", hint="upgrade one of them")
        return with_expiry(txn, ttl_s, self._wall())

    async def forward_request(self, node: str, request: str, payload: Any, timeout_s: float) -> Any:
        """Forward a system request to the leader, or to the relay that reaches it. The leader's errors are raised."""
        return await self._control.send_request(self._detours.next_hop(node), request, payload, timeout_s)

    @property
    def me(self) -> NodeId:
        """This node's id."""
        return self._me

    @property
    def cluster_id(self) -> str:
        """The id of the Raft group; empty before the bootstrap."""
        return self._identity.cluster_id

    def takes_new_commands(self) -> bool:
        """Return whether the log may hold commands that 0.1.0 does not know. Thread-safe."""
        members = tuple(self._consensus.members.values())
        return self._identity.may_write("0.2.0") and not any(it.is_outdated for it in members if it.status != "left")

    def would_misread_log(self, node: str) -> bool:
        """Return whether a member is too old for a command in this node's log."""
        return self._responder is not None and self._responder.presence.excludes(node)

    def name_of(self, node: str) -> str:
        """Return a node's display name, or its id if the node is unknown."""
        member = self._consensus.members.get(node)
        return node if member is None else member.name

    def reports_witness(self, node: str) -> bool:
        """Return whether a member reports that it is a witness, which would hold no data."""
        member = self._consensus.members.get(node)
        return member is not None and member.standing is not None and member.standing.witness

    # -- called by LazyConsensus

    def on_message(self, sender: str, protocol: str, body: msgspec.Raw | bytearray) -> None:
        """Dispatch a member's message by its protocol: Raft, detour, rollback evidence, or requests and replies."""
        if protocol == RAFT:
            self._detours.on_received(sender)
            if self.group is not None and self._rollback is not None:
                # `electable` is set while this log may be rolled back.
                if self.group.electable is not None:
                    self._rollback.request_facts(sender)
                self.group.receive(NodeId(sender), body)
            elif self._identity.cluster_id and not self._settings.stateless:
                self._open_soon()  # the leader wants this node to hold the log
            return
        try:
            if protocol == DETOUR:
                self._detours.on_message(sender, body)
                return
            if protocol == ACKNOWLEDGED:
                if self.group is not None and self._rollback is not None:
                    self._rollback.on_message(sender, body)
                return
            message = decode(body)
        except (ValueError, RecursionError) as error:
            self._unreadable.report(sender, BadRequest(str(error)))
            return
        if isinstance(message, KeyChangeBatch):  # a broadcast proves nothing about the link to its sender
            self._read_replica.on_changes(message)
            return
        self._detours.on_received(sender)
        if not isinstance(message, ConsensusReplyBatch):
            # On the wire, requests are called `questions`, and replies `answers`.
            self._on_requests(sender, message.questions, _DIRECT + sender if message.is_direct else sender)
        # An empty batch of replies means that replies may be lost; see `_notify_loss`.
        elif message.answers:
            self.requester.on_replies(message.answers)
        else:
            self.requester.retry_sent_to(sender)

    def on_lost(self, node: str, detail: str) -> None:
        """Handle the end of the connection to a member, or its being declared dead."""
        if self.group is not None:
            self._loop.call_later(_NOTIFY_LOSS_S, self._notify_loss, node)
        if detail == UNDELIVERED:  # Raft and the commands have timers of their own
            self.requester.retry_sent_to(node)
            return
        if self.group is not None and self._rollback is not None:
            if node in self.group.configuration.members:
                self._rollback.share()
            self.group.on_peer_lost(NodeId(node), detail)
        self.requester.on_lost(node)

    def _notify_loss(self, node: str) -> None:
        """Notify a member that replies may be lost. They travel on this node's link, so it has noticed nothing."""
        if not self._closed and self._is_up(node):
            self._detours.send(node, PROTOCOL, encode(ConsensusReplyBatch(())))

    def on_view(self) -> None:
        """Handle a new membership view: update the leader, voters and read replicas, and bootstrap if that is due."""
        leader, term = "", 0  # not the last known term: a restore lowers the terms
        read_replicas = []
        for member in self._consensus.members.values():
            # The member's gossiped Raft status. Its field `copies` means that the member keeps a read replica.
            raft_status = member.standing
            if raft_status is None or member.me or member.status not in ("alive", "suspect"):
                continue
            if raft_status.copies:
                read_replicas.append(member.node)
            if raft_status.role == "leader" and raft_status.term >= term and member.node not in self._consensus.foreign:
                leader, term, self._voters = member.node, raft_status.term, raft_status.voters
        self._read_replica_nodes = tuple(read_replicas)
        self._review_waiters()
        if (leader, term) != (self._leader, self._term):
            self._leader, self._term = leader, term
            self.requester.on_leader()
            self._leave_former_leaders()
        if self.group is not None and self._rollback is not None:
            self._rollback.request_facts()
        if self._autopilot is not None:
            self._autopilot.on_view()
        if self.group is None and (self._is_wanted or self._settings.expect):
            self._bootstrap_if_due()
        elif self._is_witness():
            self._update_status_soon()  # a witness's log does not name the voters; the leader's gossip does

    def _review_waiters(self) -> None:
        if self._responder is not None:
            self._responder.presence.on_cluster(self._consensus.members, self._identity.confirmed)

    def _leave_former_leaders(self) -> None:
        """Move this node's watches to the new leader, because the former one may be frozen or cut off.

        In a huge cluster, they wait for that member's death or their poll's end, which spares the new leader a burst.
        """
        if self._leader and not self._control.is_huge():
            for node in self._voters:
                if node not in (self._leader, self._me):
                    self.requester.retry_sent_to(node)

    # -- `LeaderRoutes`, for the requester

    def leader(self) -> str:
        """Return the leader that the local Raft core knows, or else the one from gossip; "" if there is none."""
        if self.group is not None and self.group.known_leader is not None:
            return self.group.known_leader
        return self._leader

    def replica_for(self, request: ConsensusRequest) -> str:
        """Return the node for a request that needs no leader: this node if it can serve it, or else a log replica."""
        # `about` is the kind of the request. `COPY` is a read replica's request to catch up.
        wants_read_replica = request.about is ConsensusRequestKind.LOCAL_READ and not self._holds_data()
        if self._serves_reads() or (wants_read_replica and self._read_replica.can_serve(request.max_age_s)):
            return self._me
        eligible = [node for node in self._voters if node != self._me and self._has_data(node)]
        if request.about is ConsensusRequestKind.COPY and eligible:
            return self._rng.choice(eligible)  # spread the load: there may be many read replicas
        return self.leader() or next(iter(eligible), "")

    def send_requests(self, node: str, requests: Sequence[ConsensusRequest]) -> bool:
        """Send requests to a node, which may be this node. Return False if there is no route to it now."""
        if node == self._me:
            self._on_requests(node, requests)
            return True
        return send_fitting(
            requests,
            lambda batch: self._detours.send(node, PROTOCOL, encode(ConsensusRequestBatch(tuple(batch)))),
            self._refuse_oversized_request,
        )

    def _refuse_oversized_request(self, request: ConsensusRequest, oversized: OversizedEnvelope) -> None:
        self._refuse(
            self._me,
            [request],
            BadRequest(
                f"too much for one request: {oversized.size} bytes of {oversized.limit}", hint="ask for less at once"
            ),
        )

    def no_quorum_reason(self) -> str:
        """Describe why consensus is unavailable: missing voters, no leader, or no bootstrap yet; "" without a cause."""
        voters = self._known_voters()
        if voters:
            missing = [self.name_of(node) for node in voters if not self._is_up(node) or self._probes.is_silent(node)]
            everybody = ", ".join(map(self.name_of, voters))
            problems = {it: problem_of(self._consensus.members.get(it), STORAGE, OLD_LOG) for it in voters}
            causes = [f"{self.name_of(node)}: {problem}" for node, problem in problems.items() if problem]
            if missing:
                advice = _VOLATILE if self._identity.folder is None and 2 * len(missing) >= len(voters) else ""
                causes.insert(0, f"{', '.join(missing)} of the voters {everybody} cannot be reached{advice}")
            elif not self.leader():
                causes.insert(0, f"none of the voters {everybody} leads")
            return "; ".join(causes)
        decision = self._consensus.bootstrap.decide()
        is_wanted = self._is_wanted or self._settings.expect or self._opening is not None
        reason = _UNUSED if (decision.voters or decision.bootstrapper) and not is_wanted else decision.reason
        return problem_of(self._consensus.members.get(self._me), STORAGE) or reason

    def _known_voters(self) -> Sequence[str]:
        """Return the voters from this node's log, or from the leader's gossip if that log cannot name them."""
        if self._is_stopped() and self._voters:
            return self._voters
        if self.group is not None and self.group.configuration.voters and not self._is_witness():
            return sorted({*self.group.configuration.voters, *self.group.configuration.outgoing})
        return self._voters

    def bootstrap(self) -> None:
        """Record that consensus is wanted, and bootstrap the group if that is due."""
        self._is_wanted = True
        if self.group is None and self._opening is None:
            self._bootstrap_if_due()

    # -- bootstrap

    def _bootstrap_if_due(self) -> None:
        """Apply the bootstrap rule: bootstrap here, request it of another node, or keep waiting."""
        if self._me in self._consensus.first_voters and not problem_of(self._consensus.members.get(self._me), STORAGE):
            self._open_soon()  # the bootstrapper may have died before its first message
        if self._is_opening() or self._identity.cluster_id or self._closed:
            return
        decision = self._consensus.bootstrap.decide()
        try:
            self._consensus.bootstrap.back(decision.backs)
        except OSError as error:
            self._consensus.report(STORAGE, storage_failed(error))
            return
        if self._is_opening():  # `back` has published a view, for which this method has run already
            return
        if self._settings.expect and self._bootstrap_timer is None and not decision.voters:
            # poll, because a seed's reply causes no new view
            self._bootstrap_timer = self._loop.call_later(_BOOTSTRAP_POLL_S, self._poll_bootstrap)
        if decision.voters:
            self._opening = start_task(self._bootstrap_group(decision.voters), self._loop)
            self._opening.add_done_callback(self._on_opened)
        elif decision.bootstrapper:
            # an empty batch requests a bootstrap
            self._control.send(decision.bootstrapper, PROTOCOL, encode(ConsensusRequestBatch(())))

    def _is_opening(self) -> bool:
        return self._opening is not None

    def _poll_bootstrap(self) -> None:
        self._bootstrap_timer = None
        if self.group is None:
            self._bootstrap_if_due()

    async def _bootstrap_group(self, backers: Sequence[str]) -> None:
        from fdn.coordination.raft_group.autopilot_driver import first_voters

        cluster_id = new_cluster_id(wall_ms() / 1000)
        await self._open(first_voters(self._consensus, backers), cluster_id)
        if self._identity.cluster_id == cluster_id:  # otherwise another node has bootstrapped while the log opened
            self._consensus.confirm(self._identity.confirmed or bootstrap_version(self._consensus.members.values()))
            _log.info("consensus of cluster %s begins here", cluster_id)

    # -- the log

    def _open_soon(self) -> None:
        if self._opening is None and not self._closed:
            voters = self._consensus.first_voters if self._me in self._consensus.first_voters else ()
            self._opening = start_task(self._open(voters, self._identity.cluster_id), self._loop)
            self._opening.add_done_callback(self._on_opened)

    def _on_opened(self, opening: "asyncio.Task[None]") -> None:
        self._opening = None
        self.requester.on_leader()
        if not opening.cancelled() and (error := opening.exception()) is not None:
            self._consensus.report(STORAGE, storage_failed(error.__cause__ or error))

    async def _open(self, voters: Sequence[str], cluster_id: str, facts: "LogReplicaFacts | None" = None) -> None:
        """Open the log, and start the Raft member and the components that need a log. `voters` configures a new log."""
        await self._preload(REPLICA_CODE)
        from fdn.consensus.raft import RaftSettings
        from fdn.coordination.key_value.change_feed import ChangeBroadcaster
        from fdn.coordination.raft_group.autopilot_driver import AutopilotDriver
        from fdn.coordination.raft_group.log_opening import open_log
        from fdn.coordination.raft_group.raft_driver import RaftDriver
        from fdn.coordination.raft_group.rollback_guard import RollbackGuard
        from fdn.coordination.requests.responder import Responder

        is_bootstrapper = bool(voters) and not self._identity.cluster_id
        initial_configuration = Configuration(tuple(map(NodeId, voters)))
        thread, opened, state = await open_log(
            self._identity, initial_configuration, cluster_id, self._on_storage_failed, self._applied
        )
        # The node may have adopted another node's cluster id while the log opened.
        if is_bootstrapper := is_bootstrapper and self._identity.cluster_id == cluster_id:
            self._consensus.first_voters = tuple(voters)
        self._thread, self._loss = thread, opened.loss
        self.group = group = RaftDriver(
            self._me,
            opened,
            thread,
            lambda peer, body: self._send_from_replica(peer, RAFT, body),
            self._loop,
            self._rng,
            settings=RaftSettings(
                heartbeat_interval_s=self._settings.consensus.heartbeat_interval_s,
                election_timeout_s=self._settings.consensus.election_timeout_s,
                quiescent_round_s=_QUIESCENT_ROUND_TIMEOUTS * self._settings.consensus.election_timeout_s,
                lease_s=_LEASE_HEARTBEATS * self._settings.consensus.heartbeat_interval_s,
                defer_s=self._settings.consensus.defer_s,
                snapshot_after_entries=self._settings.consensus.log_entries,
                trailing_entries=self._settings.consensus.log_entries // 10,
                logs_first_voters=True,
            ),
            # Only the control plane's own loop may block for the disk.
            disk_wait_s=self._settings.consensus.disk_wait_s if isinstance(self._loop, PlaneLoop) else 0.0,
            changes_max=self._settings.consensus.log_entries // 10,
            boottime=self._boottime,
            grace_s=lambda: self._consensus.starved_grace_s if self._control.saves_work() else 0.0,
            round_trip_s=lambda: self._control.round_trip_s(self._known_voters()),
            on_changed=self._on_changed,
            on_applied=self._on_applied,
            on_members=self._update_status_soon,
            # A nonce of 0 would mean that the leader has none.
            new_stamp=lambda: make_stamp(random_bits(NONCE_BITS) or 1, int(self._wall() * 1000)),
        )
        self._responder = Responder(self._me, group, self._loop, self._send_replies)
        self._broadcaster = ChangeBroadcaster(group.machine, self._loop, self._broadcast_changes)
        self._autopilot = AutopilotDriver(
            self._consensus, group, self._loop, self._before_autopilot, self._update_status
        )
        self._rollback = RollbackGuard(
            self._consensus,
            group,
            self._loop,
            self._detours.send,
            self._is_witness,
            self._update_status_soon,
            self._discard_forked_log,
            self.incidents,
        )
        self._rollback.start(is_new=opened.is_new, facts=facts)
        self.sweeper = ExpirySweeper(
            group,
            self.requester,
            self._loop,
            self._wall,
            lambda: group.known_leader == self._me,
            self._is_time_confirmed,
        )
        group.start(state, is_bootstrapper=is_bootstrapper)
        self._update_status()

    def _applied(self) -> tuple[int, int]:
        """Return the term and index of the last applied entry, or (0, 0) without a log."""
        return (0, 0) if (group := self.group) is None else group.applied

    def _discard_forked_log(self, first: int, winner: "LogSummary", facts: "LogReplicaFacts") -> None:
        """Stop using a forked log at once, and replace it. Requests go to other replicas until an empty log is open."""
        if self._closed or self.group is None or self._opening is not None:
            return
        _log.warning("consensus: this node sets its log aside: %s has another history", self.name_of(winner.node))
        group, self.group = self.group, None
        self._opening = start_task(self._replace_log(first, winner, facts), self._loop)
        self._opening.add_done_callback(self._on_opened)
        group.close()
        # `first` is the index of the fork, so watches may have seen discarded revisions. "" ends all watches, and `_me`
        # only those served here.
        if group.status().applied_index >= first:
            self.requester.end_watches("" if group.has_followed else self._me)
        self.requester.on_lost(self._me)
        self._update_status()

    async def _replace_log(self, first: int, winner: "LogSummary", facts: "LogReplicaFacts") -> None:
        from fdn.coordination.raft_group.stored_log import set_aside

        await self._close_log()
        await self._read_replica.close()
        folder = self._identity.folder
        try:
            if folder is None:
                write_incident(None, "", LogIncident("diverged", f"the entries from {first} on had another history"))
            else:
                await offload(set_aside, folder, self._me, first, winner, facts)
        except (OSError, StorageError) as error:
            self._consensus.report(STORAGE, storage_failed(error))
            await asyncio.sleep(_AFTER_FAILURE_S)
        self.incidents.load()
        await self._open((), self._identity.cluster_id, facts if folder is None else None)

    async def _compare_former_log(self, recovered: "LogSummary") -> None:
        from fdn.coordination.raft_group.stored_log import compare_former_log

        assert self._identity.folder is not None
        try:
            await offload(compare_former_log, self._identity.folder, recovered)
        except (OSError, StorageError) as error:
            _log.warning("the log from before the recovery cannot be searched for lost writes: %s", error)
        self.incidents.load()

    def _on_storage_failed(self, error: StorageError) -> None:
        from fdn.coordination.raft_group.log_opening import is_full_disk

        if self.group is None:
            return
        self.group.storage_failed(error)
        if is_full_disk(error) and self._identity.folder is not None and not (self._closed or self._is_leaving):
            self._free_space_task = start_task(self._rejoin_with_free_space(self._identity.folder), self._loop)

    async def _rejoin_with_free_space(self, folder: Path) -> None:
        """Restart from the stored log once the disk has free space, as a new process would.

        Until then, the group has one working voter less.
        """
        from fdn.coordination.raft_group.log_opening import wait_for_free_space

        with contextlib.suppress(OSError):  # the disk has failed in another way, and the problem stays
            await wait_for_free_space(folder)
            if self.group is not None and self._opening is None:
                group, self.group = self.group, None
                self._opening = start_task(self._reopen_log(), self._loop)
                self._opening.add_done_callback(self._on_opened)
                group.close()

    async def _reopen_log(self) -> None:
        await self._close_log()
        await self._open((), self._identity.cluster_id)

    def _on_applied(self) -> None:
        if self._responder is not None:
            self._responder.on_applied()
        if self.sweeper is not None:
            self.sweeper.on_applied()
        if self._broadcaster is not None and self.group is not None:
            # The argument says whether to broadcast: only the leader does, and only if a node keeps a read replica.
            self._broadcaster.on_applied(bool(self._read_replica_nodes) and self.group.known_leader == self._me)

    def _broadcast_changes(self, batch: KeyChangeBatch) -> None:
        from fdn.keys.rules import prefix_pattern

        restrict, body = self._consensus.restrict, encode(batch)
        if restrict is None:
            self._control.broadcast(PROTOCOL, body, self._read_replica_nodes)
            return
        # not along the broadcast trees: a forwarding node may lack permission to read the keys
        for node in self._read_replica_nodes:
            check_permission = restrict(node)
            # A check returns an error, or None if the action is allowed. The empty prefix covers all keys.
            if check_permission is None or check_permission("read", prefix_pattern("")) is None:
                self._control.send(node, PROTOCOL, body)

    def _on_changed(self, changed: "RoleChanged") -> None:
        _log.info(
            "consensus: %s in term %d, led by %s: %s",
            changed.role.value,
            changed.term,
            self.name_of(changed.leader or "") or "nobody",
            changed.cause.value,
            extra={"role": changed.role.value, "term": changed.term, "leader": changed.leader},
        )
        if changed.leader != self._reported_leader:
            self._reported_leader = changed.leader
            leader = changed.leader or ""
            self._control.publish_fact(
                LeaderChanged(changed.at, leader, self.name_of(leader), changed.term, changed.cause.value)
            )
        # The core is in the middle of a step, and the reactions to this change may call it again.
        self._loop.call_soon(self._after_change)

    def _after_change(self) -> None:
        if self._closed or self.group is None:
            return
        self._update_status()
        self._review_waiters()
        self.requester.on_leader()

    def _update_status_soon(self) -> None:
        if not self._closed:
            self._loop.call_soon(self._update_status)

    def _update_status(self) -> None:
        """Gossip this node's Raft status if it has changed, and pin the links to the other log replicas."""
        role, term, voters = "", 0, tuple[str, ...]()
        self._report_problems()
        if self.group is not None and not self._holds_data():  # its disk has failed, or the leader has removed it
            self.requester.on_lost(self._me)  # watches that wait here move to another replica
        if self._is_stopped():
            self._control.pin(())
        elif self._is_witness():
            votes = self._me in self._voters
            role = "witness" if votes else ""
            self._control.pin(self._voters if votes else ())
        elif self.group is not None:
            status = self.group.status()
            replicas = (*status.configuration.voters, *status.configuration.learners)
            self._control.pin(replicas if self._me in replicas else ())
            if self.group.is_leader:
                role, term, voters = "leader", status.term, status.configuration.voters
            elif status.configuration.is_voter(self._me):
                role = "voter"
            elif self._me in status.configuration.learners:
                role = "learner"
        current = (self._identity.cluster_id, role, term, voters, self._read_replica.is_active)
        if current != self._gossiped_status:
            self._gossiped_status = current
            self._consensus.set_raft_status(role, term, voters, self._read_replica.is_active)

    def _report_problems(self) -> None:
        if self.group is None or self._rollback is None:
            return
        self._consensus.report(STORAGE, storage_problem(self.group))
        evidence = (self._loss or "its end is missing") if self.group.is_impaired else self._rollback.evidence
        # The group has a leader and no longer counts this node as a voter, so its old log is no problem.
        is_replaced = self._leader and self.group.known_leader is None and self._me not in self._voters
        problem = old_log_problem(evidence) if evidence and not is_replaced else ""
        if self._rollback.rivals and not self.leader():
            problem = forked_log_problem(", ".join(sorted(map(self.name_of, self._rollback.rivals))))
        self._consensus.report(OLD_LOG, problem)
        if self._has_former_log and self.group.working_leader:
            self._has_former_log = False
            self._consensus.keep(start_task(self._compare_former_log(self._rollback.summary()), self._loop))

    def _is_stopped(self) -> bool:
        return self.group is not None and self.group.is_stopped

    def _before_autopilot(self) -> None:
        self._report_problems()  # a hanging disk causes no event, so it is checked at each decision
        if self.group is not None and self.group.is_leader:
            self._update_status()

    def _is_witness(self) -> bool:
        """Return whether this node is a witness. A witness's log is empty until its vote is first needed."""
        if self.group is None:
            return False
        known = self.group.configuration
        return self._me in known.witnesses if known.members else self._settings.consensus.witness

    def _holds_data(self) -> bool:
        if self.group is None or self.group.is_stopped:
            return False
        known = self.group.configuration
        # `may_lead` is true for a voter that is no witness.
        return known.may_lead(self._me) or self._me in known.learners

    def _serves_reads(self) -> bool:
        """Return whether this log may serve requests.

        Until this member has known a leader, it may not if a peer has another history. Nor may it if a leader is
        running and the check for a rollback is unfinished.
        """
        if self.group is None or self._rollback is None or not self._holds_data():
            return False
        if self.group.has_followed:
            return True
        return not self._rollback.rivals and not (self._leader and self.group.electable is not None)

    # -- serving requests

    def _on_requests(self, sender: str, requests: Sequence[ConsensusRequest], reply_to: str = "") -> None:
        """Serve a batch of requests from the log or the read replica, or refuse it.

        An empty batch requests a bootstrap.
        """
        if not requests:
            self.bootstrap()
            return
        member = self._consensus.members.get(sender)
        if member is not None and member.status == "dead":
            return  # no reply would reach it, so it must not keep its sessions and locks alive
        if self._consensus.restrict is not None:
            requests = self._allowed(sender, requests, self._consensus.restrict(sender))
        if self._responder is not None and self._serves_reads():
            self._responder.serve(reply_to or sender, requests)
        # `replica_for` has routed these reads to this node's read replica.
        elif sender == self._me and all(it.about is ConsensusRequestKind.LOCAL_READ for it in requests):
            self._loop.call_soon(self._send_replies, sender, list(map(self._read_replica.serve, requests)))
        else:
            leader = self.leader()
            self._refuse(sender, requests, NotLeader("this node holds no log", leader=leader))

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

    def _refuse(self, sender: str, requests: Sequence[ConsensusRequest], why: Error) -> None:
        error = to_wire(why, node=self._me)
        self._loop.call_soon(
            self._send_replies, sender, [ConsensusReply(request.id, error=error) for request in requests]
        )

    def _send_replies(self, requester: str, replies: list[ConsensusReply]) -> None:
        if requester == self._me:
            self.requester.on_replies(replies)
        elif requester.startswith(_DIRECT):
            node = requester.removeprefix(_DIRECT)
            if not self._control.links.send_direct(node, PROTOCOL, encode(ConsensusReplyBatch(tuple(replies)))):
                self._send_replies(node, replies)
        else:
            send_fitting(
                replies,
                lambda batch: self._send_from_replica(requester, PROTOCOL, encode(ConsensusReplyBatch(tuple(batch)))),
                lambda reply, oversized: self._refuse_oversized_reply(requester, reply, oversized),
            )

    def _send_from_replica(self, peer: str, protocol: str, body: bytes) -> bool:
        """Send a Raft message or replies. While the group is quiescent, the peer's silence causes no probe."""
        expects_reply = self.group is None or not self.group.is_quiescent
        return self._detours.send(peer, protocol, body, expects_reply)

    def _refuse_oversized_reply(self, requester: str, reply: ConsensusReply, oversized: OversizedEnvelope) -> None:
        error = BadRequest(
            f"too much for one answer: {oversized.size} bytes of {oversized.limit}",
            hint="read less at once, as with `limit`; any requested change was applied",
            reason="too_large",
        )
        if isinstance(reply.result, TxnResult):
            error.facts |= {"revision": reply.result.revision, "count": sum(reply.result.totals)}
        self._send_replies(requester, [ConsensusReply(reply.id, error=to_wire(error, node=self._me))])

    def _has_data(self, node: str) -> bool:
        return self._is_up(node) and not (
            self.reports_witness(node) or problem_of(self._consensus.members[node], STORAGE)
        )

    def _is_up(self, node: str) -> bool:
        member = self._consensus.members.get(node)
        return member is not None and member.status in ("alive", "suspect")
