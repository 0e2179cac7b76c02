"""This node's member of consensus: it wires up the requester and the Raft log, and routes messages.

Every node that uses consensus has a `ConsensusMember`, and can send requests. Only a log replica, which is a voter or a
learner, also has a `RaftDriver` and serves requests. The leader's autopilot chooses the replicas.

`LocalLog` opens and closes the log, `GroupBootstrap` starts a new group, and `RequestServer` serves the requests.
"""

import asyncio
import contextlib
import functools
import logging
import random
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.consensus.identity import NodeId
from fdn.consensus.raft.configuration import Configuration
from fdn.coordination.job_queue.item_retries import ItemRetries
from fdn.coordination.key_value.expiry import ExpirySweeper
from fdn.coordination.key_value.kv_requests import KvRequests
from fdn.coordination.key_value.read_replica import KvReadReplica
from fdn.coordination.locks.claim_requests import ClaimRequests
from fdn.coordination.locks.lease_keeper import LeaseKeeper
from fdn.coordination.raft_group.departure import change_before_stop, give_up_vote
from fdn.coordination.raft_group.detours import DETOUR, Detours
from fdn.coordination.raft_group.group_bootstrap import GroupBootstrap
from fdn.coordination.raft_group.lazy_consensus import ACKNOWLEDGED, RAFT, LazyConsensus
from fdn.coordination.raft_group.local_log import LocalLog
from fdn.coordination.raft_group.log_problems import (
    OLD_LOG,
    STORAGE,
    forked_log_problem,
    old_log_problem,
    problem_of,
    storage_problem,
)
from fdn.coordination.raft_group.raft_requests import RaftRequests
from fdn.coordination.raft_group.request_server import RequestServer
from fdn.coordination.requests.batch_splitting import send_fitting
from fdn.coordination.requests.messages import (
    PROTOCOL,
    ConsensusReplyBatch,
    ConsensusRequest,
    ConsensusRequestBatch,
    ConsensusRequestKind,
    KeyChangeBatch,
    decode,
    encode,
)
from fdn.coordination.requests.requester import Requester
from fdn.coordination.requests.stored_writes import holds_stored_data
from fdn.coordination.requests.voter_probes import VoterProbes
from fdn.errors import BadRequest, Error
from fdn.messages.failure_log import FailureLog
from fdn.runtime.control.control_links import UNDELIVERED
from fdn.runtime.diagnostics.facts import LeaderChanged
from fdn.runtime.membership.disks import is_volatile
from fdn.transports.channel import Channel

if TYPE_CHECKING:
    from fdn.consensus.raft.interface import RoleChanged
    from fdn.coordination.raft_group.raft_driver import RaftDriver

__all__ = ("ConsensusMember",)

_log = logging.getLogger(__name__)
_TRANSFER_TIMEOUT_S: Final = 0.5
_NOTIFY_LOSS_S: Final = 0.5  # the delay before a peer is notified of a lost link; it prevents a busy loop
# Two texts of `no_quorum_reason`: for a group that no request has needed yet, and the advice for a node without a data
# directory.
_UNUSED: Final = "it has not begun: consensus starts at its first use, such as `fdn kv put KEY VALUE`"
_VOLATILE: Final = "; start them again, or stop and start all nodes if they had no data_dir"


class ConsensusMember:
    """This node's side of the Raft group, with or without a log. It belongs to the control plane's loop.

    Args:
        consensus: Supplies the members, the settings and the data directory.
        boottime: Returns seconds of a clock that advances while the machine sleeps.
        preload: Imports the code that `module:name` references name, on another thread.
        is_time_confirmed: Returns whether `wall` is confirmed by more than this machine's clock.

    Attributes:
        requester: Sends this node's own requests.
        retries: Returns failed job queue items to their workers.
        leases: Keeps the sessions of this node's claims alive.
        read_replica_nodes: The nodes with a read replica, which want the change feed.
        incidents: The lost writes that this node knows of.
    """

    def __init__(
        self,
        consensus: LazyConsensus,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        boottime: Callable[[], float],
        preload: Callable[[Sequence[str]], Awaitable[None]],
        wall: Callable[[], float],
        is_time_confirmed: Callable[[], bool],
    ) -> None:
        self._consensus = consensus
        self._control = consensus.control
        self._settings = settings = consensus.settings
        self._identity = consensus.identity
        self._loop = loop
        self._unreadable = FailureLog(loop, "%d message(s) are not valid consensus messages, the last from %s: %s")
        self._rng = rng
        self.me = NodeId(consensus.identity.node)
        self._leader = ""  # according to gossip
        self._term = 0
        # The voters according to the leader's latest gossip. They are kept while no leader is known.
        self._voters: tuple[str, ...] = ()
        # The values that `update_status` has gossiped last.
        self._gossiped_status: tuple[Any, ...] = ()
        self._reported_leader: NodeId | None = None
        self._is_leaving = self._has_given_up_vote = self._discards_log = False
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
            lambda: 2 * self._control.stretched(own.election_timeout_s, self.known_voters()),
        )
        self.requester.on_overdue = lambda: self._probes.probe(self.known_voters())
        self._read_replica = KvReadReplica(
            self.requester.send_request, loop, rng, own.copy_bytes_max, self.update_status_soon
        )
        self.read_replica_nodes: tuple[str, ...] = ()
        self._local = LocalLog(
            self,
            consensus,
            loop,
            rng,
            detours=self._detours,
            read_replica=self._read_replica,
            send_replies=lambda requester, replies: self._server.send_replies(requester, replies),
            boottime=boottime,
            preload=preload,
            wall=wall,
            is_time_confirmed=is_time_confirmed,
        )
        self._server: RequestServer = RequestServer(self, consensus, loop, self._local, self._read_replica, wall)
        self._bootstrap = GroupBootstrap(consensus, loop, self._local)
        self.incidents = self._local.incidents
        self.leases = LeaseKeeper(consensus.identity.name, self.requester, loop, boottime, self._control.is_responsive)
        self._kv_requests = KvRequests(self.requester, loop, own.client_sessions_max, wall, self.may_keep)
        self.retries = ItemRetries(self.requester, loop, wall)
        self._claim_requests = ClaimRequests(self.requester, loop, self.retries)
        self._raft_requests = RaftRequests(self, loop)

    # -- life cycle

    async def start(self) -> None:
        """Resume with the stored log, if there is one.

        Raises:
            ConfigError: The log cannot be used.
        """
        await self._local.start()

    async def leave(self) -> None:
        """End the sessions, then give up vote and leadership, while the other members can still be reached."""
        self._is_leaving = True
        self._local.stop_rejoining()
        await self.leases.close()
        await self.requester.close()
        timeout_s = self._settings.stop_timeout_s / 2
        change = functools.partial(self.handle_request, "fdn.raft.change")
        if not self._is_lasting() and self._local.autopilot is not None:
            await self._local.autopilot.close()  # it would take the votes from memory again
        self._has_given_up_vote = await give_up_vote(self.me, self._change_before_stop, change, timeout_s)
        self._discards_log = self._has_given_up_vote and not self._is_lasting()
        group = self._local.group
        if group is not None and group.is_leader and len(group.status().configuration.voters) > 1:
            with contextlib.suppress(Error):  # without a transfer, the other voters hold an election
                await group.transfer(None, self._control.stretched(_TRANSFER_TIMEOUT_S, self.known_voters()))

    def give_up_voter(self, node: str) -> None:
        """End the wait of `consensus.dead_after_s` for a dead member."""
        if self._local.autopilot is not None:
            self._local.autopilot.give_up(node)

    def voters_after_stop(self) -> Sequence[str]:
        """Return the voters, or nothing if a graceful stop takes no vote away."""
        if self._has_given_up_vote or (not self._is_leaving and self._change_before_stop()):
            return ()
        # While another node leads, its gossip names the voters.
        return self.known_voters() if self.leader() in ("", self.me) else self._voters

    def _change_before_stop(self) -> dict[str, str]:
        """Return the payload of the `fdn.raft.change` that a graceful stop needs; empty if it needs none."""
        if self._local.group is None or (self._consensus.is_retiring and self.me not in self._voters):
            return {}
        known = (
            Configuration(tuple(map(NodeId, self._voters)))
            if self._local.is_witness()
            else self._local.group.configuration
        )
        return change_before_stop(self.me, known, self._consensus.members, is_lasting=self._is_lasting())

    def _is_lasting(self) -> bool:
        """Return whether the cluster needs this node's disk after its stop.

        A command that joins members without disks takes their votes. If nothing is stored, it gives them back.
        """
        if self._identity.folder is None or self._identity.is_temporary:
            return False
        consensus, group = self._consensus, self._local.group
        return (
            not consensus.has_default_folder
            or consensus.bootstrap.may_bootstrap
            or bool(self._settings.expect)
            or not any(is_volatile(it.raft_status) and not it.is_stateless for it in consensus.members.values())
            or group is None
            or holds_stored_data(group.machine)
        )

    async def close(self) -> None:
        """Close the log and all components. A cancelled close still frees the log for the next start. Idempotent."""
        try:
            await self._close()
        except asyncio.CancelledError:
            self._local.close_nowait()
            raise

    async def _close(self) -> None:
        self._bootstrap.close()
        self._local.begin_close()
        await self._read_replica.close()
        await self.retries.close()
        await self._claim_requests.close()
        await self.requester.close()
        await self._probes.close()
        self._detours.close()
        await self._local.close()
        if self._discards_log:
            self._local.discard()  # with it, the next start would wait for a group that may be gone

    # -- requests and properties

    def handle_request(self, name: str, payload: Any) -> Awaitable[Any]:
        """Serve a system request for Raft, a wait queue, a session or the key-value store.

        Raises:
            Error: The request has failed.
        """
        if name.startswith("fdn.raft."):
            return self._raft_requests.handle_request(name, payload)
        requests = self._claim_requests if name.startswith("fdn.line.") else self._kv_requests
        return requests.handle_request(name, payload)

    def may_keep(self) -> bool:
        """Return whether the log may hold operations that keep the lifetime of a key."""
        return self._identity.may_write("key_rules")

    async def forward_request(self, node: str, request: str, payload: Any, timeout_s: float) -> Any:
        """Forward a system request to the leader, or to the relay that reaches it. The leader's errors are raised."""
        return await self._control.send_request(self._detours.next_hop(node), request, payload, timeout_s)

    @property
    def group(self) -> "RaftDriver | None":
        """This node's replica of the log, if it holds one."""
        return self._local.group

    @property
    def sweeper(self) -> ExpirySweeper | None:
        """Deletes expired keys, if this node holds the log."""
        return self._local.sweeper

    @property
    def cluster_id(self) -> str:
        """The id of the Raft group; empty before the bootstrap."""
        return self._identity.cluster_id

    def name_of(self, node: str) -> str:
        """Return a node's display name, or its id if the node is unknown."""
        member = self._consensus.members.get(node)
        return node if member is None else member.name

    def reports_witness(self, node: str) -> bool:
        """Return whether a member reports that it is a witness, which would hold no data."""
        member = self._consensus.members.get(node)
        return member is not None and member.raft_status is not None and member.raft_status.witness

    # -- called by LazyConsensus

    def on_message(self, sender: str, protocol: str, body: msgspec.Raw | bytearray) -> None:
        """Dispatch a member's message by its protocol: Raft, detour, rollback evidence, or requests and replies."""
        if protocol == RAFT:
            self._detours.on_received(sender)
            if self._local.group is not None and self._local.rollback is not None:
                # `electable` is set while this log may be rolled back.
                if self._local.group.electable is not None:
                    self._local.rollback.request_facts(sender)
                self._local.group.receive(NodeId(sender), body)
            elif self._identity.cluster_id and not self._settings.stateless:
                self._local.open_soon()  # the leader wants this node to hold the log
            return
        try:
            if protocol == DETOUR:
                self._detours.on_message(sender, body)
                return
            if protocol == ACKNOWLEDGED:
                if self._local.group is not None and self._local.rollback is not None:
                    self._local.rollback.on_message(sender, body)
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
            self._server.serve(sender, message.questions, is_direct=message.is_direct)
        # An empty batch of replies means that replies may be lost; see `_notify_loss`.
        elif message.answers:
            self.requester.on_replies(message.answers)
        else:
            self.requester.retry_sent_to(sender)

    def on_lost(self, node: str, detail: str) -> None:
        """Handle the end of the connection to a member, or its being declared dead."""
        if self._local.group is not None:
            self._loop.call_later(_NOTIFY_LOSS_S, self._notify_loss, node)
        if detail == UNDELIVERED:  # Raft and the commands have timers of their own
            self.requester.retry_sent_to(node)
            return
        if self._local.group is not None and self._local.rollback is not None:
            if node in self._local.group.configuration.members:
                self._local.rollback.share()
            self._local.group.on_peer_lost(NodeId(node), detail)
        self.requester.on_lost(node)

    def _notify_loss(self, node: str) -> None:
        """Notify a member that replies may be lost. They travel on this node's link, so it has noticed nothing."""
        if not self._local.is_closed and self._is_up(node):
            self._detours.send(node, PROTOCOL, encode(ConsensusReplyBatch(())))

    def on_view(self) -> None:
        """Handle a new membership view: update the leader, voters and read replicas, and bootstrap if that is due."""
        leader, term = "", 0  # not the last known term: a restore lowers the terms
        read_replicas = []
        for member in self._consensus.members.values():
            raft_status = member.raft_status
            if raft_status is None or member.me or member.status not in ("alive", "suspect"):
                continue
            if raft_status.copies:  # it keeps a read replica
                read_replicas.append(member.node)
            if raft_status.role == "leader" and raft_status.term >= term and member.node not in self._consensus.foreign:
                leader, term, self._voters = member.node, raft_status.term, raft_status.voters
        self.read_replica_nodes = tuple(read_replicas)
        self._review_waiters()
        if (leader, term) != (self._leader, self._term):
            self._leader, self._term = leader, term
            self.requester.on_leader()
            self._leave_former_leaders()
        if self._local.group is not None and self._local.rollback is not None:
            self._local.rollback.request_facts()
        if self._local.autopilot is not None:
            self._local.autopilot.on_view()
        if self._local.group is None and (self._bootstrap.is_wanted or self._settings.expect):
            self._bootstrap.start_if_due()
        elif self._local.is_witness():
            self.update_status_soon()  # a witness's log does not name the voters; the leader's gossip does

    def _review_waiters(self) -> None:
        if self._local.responder is not None:
            self._local.responder.presence.on_cluster(self._consensus.members)

    def _leave_former_leaders(self) -> None:
        """Move this node's watches to the new leader, because the former one may be frozen or cut off.

        In a huge cluster, they wait for that member's death or their poll's end, which spares the new leader a burst.
        """
        if self._leader and not self._control.is_huge():
            for node in self._voters:
                if node not in (self._leader, self.me):
                    self.requester.retry_sent_to(node)

    # -- `LeaderRoutes`, for the requester

    def leader(self) -> str:
        """Return the leader that the local Raft core knows, or else the one from gossip; "" if there is none."""
        if self._local.group is not None and self._local.group.known_leader is not None:
            return self._local.group.known_leader
        return self._leader

    def replica_for(self, request: ConsensusRequest) -> str:
        """Return the node for a request that needs no leader: this node if it can serve it, or else a log replica."""
        # `about` is the kind of the request. `COPY` is a read replica's request to catch up.
        wants_read_replica = request.about is ConsensusRequestKind.LOCAL_READ and not self._local.holds_data()
        if self.serves_reads() or (wants_read_replica and self._read_replica.can_serve(request.max_age_s)):
            return self.me
        eligible = [node for node in self._voters if node != self.me and self._has_data(node)]
        if request.about is ConsensusRequestKind.COPY and eligible:
            return self._rng.choice(eligible)  # spread the load: there may be many read replicas
        return self.leader() or next(iter(eligible), "")

    def send_requests(self, node: str, requests: Sequence[ConsensusRequest]) -> bool:
        """Send requests to a node, which may be this node. Return False if there is no route to it now."""
        if node == self.me:
            self._server.serve(node, requests)
            return True
        return send_fitting(
            requests,
            lambda batch: self._detours.send(node, PROTOCOL, encode(ConsensusRequestBatch(tuple(batch)))),
            self._server.refuse_oversized_request,
        )

    def no_quorum_reason(self) -> str:
        """Describe why consensus is unavailable: missing voters, no leader, or no bootstrap yet; "" without a cause."""
        voters = self.known_voters()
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
        is_wanted = self._bootstrap.is_wanted or self._settings.expect or self._local.is_opening()
        reason = _UNUSED if (decision.voters or decision.bootstrapper) and not is_wanted else decision.reason
        return problem_of(self._consensus.members.get(self.me), STORAGE) or reason

    @property
    def is_wanted(self) -> bool:
        """Whether a request has found no leader, and so has asked for a bootstrap."""
        return self._bootstrap.is_wanted

    def known_voters(self) -> Sequence[str]:
        """Return the voters from this node's log, or from the leader's gossip if that log cannot name them."""
        if self._local.is_stopped() and self._voters:
            return self._voters
        if self._local.group is not None and self._local.group.configuration.voters and not self._local.is_witness():
            return sorted({*self._local.group.configuration.voters, *self._local.group.configuration.outgoing})
        return self._voters

    def bootstrap(self) -> None:
        """Record that consensus is wanted, and bootstrap the group if that is due."""
        self._bootstrap.is_wanted = True
        if self._local.group is None and not self._local.is_opening():
            self._bootstrap.start_if_due()

    # -- the state of the log, and its gossip

    def on_role_changed(self, changed: "RoleChanged") -> None:
        """Log a new role, term or leader of this node's Raft member, and react to it soon."""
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
        if self._local.is_closed or self._local.group is None:
            return
        self.update_status()
        self._review_waiters()
        self.requester.on_leader()

    def update_status_soon(self) -> None:
        """Call `update_status` in the next iteration of the loop."""
        if not self._local.is_closed:
            self._loop.call_soon(self.update_status)

    def update_status(self) -> None:
        """Gossip this node's Raft status if it has changed, and pin the links to the other log replicas."""
        role, term, voters = "", 0, tuple[str, ...]()
        self._report_problems()
        # Its disk has failed, or the leader has removed it.
        if self._local.group is not None and not self._local.holds_data():
            self.requester.on_lost(self.me)  # watches that wait here move to another replica
        if self._local.is_stopped():
            self._control.pin(())
        elif self._local.is_witness():
            votes = self.me in self._voters
            role = "witness" if votes else ""
            self._control.pin(self._voters if votes else ())
        elif self._local.group is not None:
            status = self._local.group.status()
            replicas = (*status.configuration.voters, *status.configuration.learners)
            self._control.pin(replicas if self.me in replicas else ())
            if self._local.group.is_leader:
                role, term, voters = "leader", status.term, status.configuration.voters
            elif status.configuration.is_voter(self.me):
                role = "voter"
            elif self.me in status.configuration.learners:
                role = "learner"
        current = (self._identity.cluster_id, role, term, voters, self._read_replica.is_active)
        if current != self._gossiped_status:
            self._gossiped_status = current
            self._consensus.set_raft_status(role, term, voters, self._read_replica.is_active)

    def _report_problems(self) -> None:
        if self._local.group is None or self._local.rollback is None:
            return
        self._consensus.report(STORAGE, storage_problem(self._local.group))
        evidence = (
            (self._local.loss or "its end is missing")
            if self._local.group.is_impaired
            else self._local.rollback.evidence
        )
        # The group has a leader and no longer counts this node as a voter, so its old log is no problem.
        is_replaced = self._leader and self._local.group.known_leader is None and self.me not in self._voters
        problem = old_log_problem(evidence) if evidence and not is_replaced else ""
        if self._local.rollback.rivals and not self.leader():
            problem = forked_log_problem(", ".join(sorted(map(self.name_of, self._local.rollback.rivals))))
        self._consensus.report(OLD_LOG, problem)
        self._local.compare_former_log_if_due()

    def before_autopilot(self) -> None:
        """Refresh this node's problems and status before each decision of the autopilot."""
        self._report_problems()  # a hanging disk causes no event, so it is checked at each decision
        if self._local.group is not None and self._local.group.is_leader:
            self.update_status()

    def serves_reads(self) -> bool:
        """Return whether this log may serve requests.

        Until this member has known a leader, it may not if a peer has another history. Nor may it if a leader is
        running and the check for a rollback is unfinished.
        """
        if self._local.group is None or self._local.rollback is None or not self._local.holds_data():
            return False
        if self._local.group.has_followed:
            return True
        return not self._local.rollback.rivals and not (self._leader and self._local.group.electable is not None)

    # -- other members

    def _has_data(self, node: str) -> bool:
        return self._is_up(node) and not (
            self.reports_witness(node) or problem_of(self._consensus.members[node], STORAGE)
        )

    def _is_up(self, node: str) -> bool:
        member = self._consensus.members.get(node)
        return member is not None and member.status in ("alive", "suspect")
