"""This node's replica of the Raft log: its opening, its closing, and its recovery from a fork or a full disk.

Raft, its storage and the state machine are imported when the log opens, because most members of a large cluster never
hold it. A node that has a stored log resumes with it. Any other node opens a log when it bootstraps the group, or when
the leader first writes to it.

The log is in one of four states:

- Absent: `group` and `_opening` are None. Requests go to other nodes.
- Opening: `_opening` is the one task that opens or replaces the log. No second one may start.
- Open: `group` runs. That does not imply data: the node may be a witness, which only votes, or the leader may have
  removed it. See `holds_data`.
- Stopped: `group.is_stopped`, as after a failed write. A full disk leads back to opening once it has space; other
  causes need the operator.

A forked log also goes from open back to opening (`_discard_forked_log`). `group` becomes None at once, while
`responder`, `rollback` and the other components stay set until `open` replaces them.
"""

import asyncio
import contextlib
import logging
import random
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from fdn.consensus.identity import NodeId
from fdn.consensus.raft.configuration import Configuration
from fdn.consensus.raft.lineage import NONCE_BITS, make_stamp
from fdn.consensus.storage.errors import StorageError
from fdn.coordination.key_value.expiry import ExpirySweeper
from fdn.coordination.key_value.read_replica import KvReadReplica
from fdn.coordination.raft_group.detours import Detours
from fdn.coordination.raft_group.incidents import LogIncident, LogIncidents, write_incident
from fdn.coordination.raft_group.lazy_consensus import RAFT, LazyConsensus
from fdn.coordination.raft_group.log_problems import (
    STORAGE,
    storage_failed,
)
from fdn.coordination.requests.messages import (
    PROTOCOL,
    ConsensusReply,
    KeyChangeBatch,
    encode,
)
from fdn.runtime.loops.plane_thread import PlaneLoop
from fdn.runtime.membership.identity import FORMER_LOG, LOG_FOLDER, UNCOMPARED
from fdn.scopes.background import cancel, cancel_all, start_task
from fdn.transports.offload import offload
from fdn.values.entropy import random_bits

if TYPE_CHECKING:
    from fdn.consensus.forks import LogSummary
    from fdn.consensus.storage.interface import OpenedStorage, Write
    from fdn.coordination.key_value.change_feed import ChangeBroadcaster
    from fdn.coordination.raft_group.autopilot_driver import AutopilotDriver
    from fdn.coordination.raft_group.member import ConsensusMember
    from fdn.coordination.raft_group.raft_driver import RaftDriver
    from fdn.coordination.raft_group.rollback_evidence import LogReplicaFacts
    from fdn.coordination.raft_group.rollback_guard import RollbackGuard
    from fdn.coordination.requests.responder import Responder
    from fdn.runtime.loops.storage_thread import StorageThread
from collections.abc import Coroutine

__all__ = ("REPLICA_CODE", "LocalLog")

_log = logging.getLogger(__name__)
_LEASE_HEARTBEATS: Final = 2  # the leader's lease in heartbeat intervals; it must last until the next heartbeat's reply
_QUIESCENT_ROUND_TIMEOUTS: Final = 4  # election timeouts between the heartbeat rounds of an idle group
_AFTER_FAILURE_S: Final = 5.0  # before a log that could not be set aside is opened and checked again
# With its imports, this is the code that only a log replica runs.
REPLICA_CODE: Final = (
    "fdn.coordination.raft_group.autopilot_driver:AutopilotDriver",
    "fdn.coordination.raft_group.log_opening:open_log",
    "fdn.coordination.raft_group.rollback_guard:RollbackGuard",
    "fdn.coordination.raft_group.stored_log:set_aside",
    "fdn.coordination.requests.permissions:denial_of",
    "fdn.coordination.requests.responder:Responder",
)


class LocalLog:
    """The log, and the components that exist only beside a log. `ConsensusMember` describes the clocks and `preload`.

    Args:
        send_replies: Sends the responder's replies to a requester.

    Attributes:
        group: This node's Raft member, while the log is open or stopped.
        responder: Serves requests from the log. It and the next three are None until the log first opens.
        autopilot: Chooses the replicas, while this node leads.
        rollback: Checks whether this log is an older copy, or has forked.
        sweeper: Deletes expired keys.
        loss: What the storage found missing when it opened the log.
        incidents: The lost writes that this node knows of.
    """

    def __init__(
        self,
        member: "ConsensusMember",
        consensus: LazyConsensus,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        *,
        detours: Detours,
        read_replica: KvReadReplica,
        send_replies: Callable[[str, list[ConsensusReply]], None],
        boottime: Callable[[], float],
        preload: Callable[[Sequence[str]], Awaitable[None]],
        wall: Callable[[], float],
        is_time_confirmed: Callable[[], bool],
    ) -> None:
        self.group: RaftDriver | None = None
        self.responder: Responder | None = None
        self.autopilot: AutopilotDriver | None = None
        self.rollback: RollbackGuard | None = None
        self.sweeper: ExpirySweeper | None = None
        self.loss = ""
        self.incidents = LogIncidents(consensus.identity.folder)
        self.is_closed = False
        self._member = member
        self._consensus = consensus
        self._control = consensus.control
        self._settings = consensus.settings
        self._identity = consensus.identity
        self._me = NodeId(consensus.identity.node)
        self._loop = loop
        self._rng = rng
        self._detours = detours
        self._read_replica = read_replica
        self._send_replies = send_replies
        self._boottime = boottime
        self._preload = preload
        self._wall = wall
        self._is_time_confirmed = is_time_confirmed
        self._thread: StorageThread[Write, OpenedStorage] | None = None
        self._broadcaster: ChangeBroadcaster | None = None
        self._opening: asyncio.Task[None] | None = None
        self._free_space_task: asyncio.Task[None] | None = None
        self._may_rejoin = True  # whether the log reopens when a full disk has space again
        self._has_former_log = False  # whether `fdn raft recover` has left a log to compare

    def is_opening(self) -> bool:
        """Return whether the log is being opened or replaced."""
        return self._opening is not None

    def is_stopped(self) -> bool:
        """Return whether the log has stopped, as after a failed write."""
        return self.group is not None and self.group.is_stopped

    def is_witness(self) -> bool:
        """Return whether this node is a witness. A witness's log is empty until its vote is first needed."""
        if self.group is None:
            return False
        known = self.group.configuration
        return self._me in known.witnesses if known.members else self._settings.consensus.witness

    def holds_data(self) -> bool:
        """Return whether the log runs, and this node is a learner, or a voter that is no witness."""
        if self.group is None or self.group.is_stopped:
            return False
        known = self.group.configuration
        return known.may_lead(self._me) or self._me in known.learners

    def send(self, peer: str, protocol: str, body: bytes) -> bool:
        """Send a Raft message or replies. While the group is quiescent, the peer's silence causes no probe."""
        expects_reply = self.group is None or not self.group.is_quiescent
        return self._detours.send(peer, protocol, body, expects_reply)

    # -- life cycle

    async def start(self) -> None:
        """Resume with the stored log, if there is one."""
        self.incidents.load()
        folder = self._identity.folder
        self._has_former_log = folder is not None and (folder / FORMER_LOG / UNCOMPARED).exists()
        if not (self._identity.cluster_id or self._settings.stateless):
            # This node may bootstrap, and must not wait between that decision and the opening of the log.
            await self._preload(REPLICA_CODE)
        if self._identity.has_log:
            await self.open((), self._identity.cluster_id)

    def stop_rejoining(self) -> None:
        """Leave a log stopped that a full disk stops, because this node leaves."""
        self._may_rejoin = False
        cancel(self._free_space_task)

    def begin_close(self) -> None:
        """Start no further work. The log serves on until `close`."""
        self.is_closed = True
        self.stop_rejoining()
        if self.sweeper is not None:
            self.sweeper.close()

    async def close(self) -> None:
        """End an opening, and close the log. Call `begin_close` first."""
        await cancel_all(self._opening, self._free_space_task)
        await self._close_log()

    def discard(self) -> None:
        """Delete the closed log of a group that this node has left. The node then returns under a new id."""
        import shutil  # imported late: it would slow every start

        if self._identity.folder is not None:
            shutil.rmtree(self._identity.folder / LOG_FOLDER, ignore_errors=True)

    def close_nowait(self) -> None:
        """Free the log for the next start, without waiting for the storage."""
        if self.group is not None:
            self.group.close()
        if self._thread is not None:
            self._thread.close_nowait()

    def open_soon(self) -> None:
        """Begin to open the log, unless it is opening already."""
        if self._opening is None and not self.is_closed:
            voters = self._consensus.first_voters if self._me in self._consensus.first_voters else ()
            self.begin_opening(self.open(voters, self._identity.cluster_id))

    def begin_opening(self, work: Coroutine[Any, Any, None]) -> None:
        """Enter the state *opening*, until `work` has ended. It must call `open`."""
        self._opening = start_task(work, self._loop)
        self._opening.add_done_callback(self._on_opened)

    def _on_opened(self, opening: "asyncio.Task[None]") -> None:
        self._opening = None
        self._member.requester.on_leader()
        if not opening.cancelled() and (error := opening.exception()) is not None:
            self._consensus.report(STORAGE, storage_failed(error.__cause__ or error))

    async def open(self, voters: Sequence[str], cluster_id: str, facts: "LogReplicaFacts | None" = None) -> None:
        """Open the log, and start the Raft member and the components that need a log. `voters` configures a new log."""
        await self._preload(REPLICA_CODE)
        from fdn.consensus.raft.settings import RaftSettings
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
        self._thread, self.loss = thread, opened.loss
        self.group = group = RaftDriver(
            self._me,
            opened,
            thread,
            lambda peer, body: self.send(peer, RAFT, body),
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
            round_trip_s=lambda: self._control.round_trip_s(self._member.known_voters()),
            on_changed=self._member.on_role_changed,
            on_applied=self._on_applied,
            on_members=self._member.update_status_soon,
            # A nonce of 0 would mean that the leader has none.
            new_stamp=lambda: make_stamp(random_bits(NONCE_BITS) or 1, int(self._wall() * 1000)),
        )
        self.responder = Responder(self._me, group, self._loop, self._send_replies, self._identity.cluster_id)
        self._broadcaster = ChangeBroadcaster(group.machine, self._loop, self._broadcast_changes)
        self.autopilot = AutopilotDriver(
            self._consensus, group, self._loop, self._member.before_autopilot, self._member.update_status
        )
        self.rollback = RollbackGuard(
            self._consensus,
            group,
            self._loop,
            self._detours.send,
            self.is_witness,
            self._member.update_status_soon,
            self._discard_forked_log,
            self.incidents,
        )
        self.rollback.start(is_new=opened.is_new, facts=facts)
        self.sweeper = ExpirySweeper(
            group,
            self._member.requester,
            self._loop,
            self._wall,
            lambda: group.known_leader == self._me,
            self._is_time_confirmed,
            self._member.may_keep,
        )
        group.start(state, is_bootstrapper=is_bootstrapper)
        self._member.update_status()

    async def _close_log(self) -> None:
        if self.sweeper is not None:
            self.sweeper.close()
        if self._broadcaster is not None:
            self._broadcaster.close()
        if self.autopilot is not None:
            await self.autopilot.close()
        if self.responder is not None:
            await self.responder.close()
        if self.group is not None:
            self.group.close()
        if self.rollback is not None:
            await self.rollback.close()
        if self._thread is not None:
            await self._thread.close()

    def _applied(self) -> tuple[int, int]:
        """Return the term and index of the last applied entry, or (0, 0) without a log."""
        return (0, 0) if (group := self.group) is None else group.applied

    def _on_applied(self) -> None:
        if self.responder is not None:
            self.responder.on_applied()
        if self.sweeper is not None:
            self.sweeper.on_applied()
        if self._broadcaster is not None and self.group is not None:
            # The argument says whether to broadcast: only the leader does, and only if a node keeps a read replica.
            self._broadcaster.on_applied(bool(self._member.read_replica_nodes) and self.group.known_leader == self._me)

    def _broadcast_changes(self, batch: KeyChangeBatch) -> None:
        from fdn.keys.rules import prefix_pattern

        restrict, body = self._consensus.restrict, encode(batch)
        if restrict is None:
            self._control.broadcast(PROTOCOL, body, self._member.read_replica_nodes)
            return
        # not along the broadcast trees: a forwarding node may lack permission to read the keys
        for node in self._member.read_replica_nodes:
            check_permission = restrict(node)
            # A check returns an error, or None if the action is allowed. The empty prefix covers all keys.
            if check_permission is None or check_permission("read", prefix_pattern("")) is None:
                self._control.send(node, PROTOCOL, body)

    # -- recovery

    def _discard_forked_log(self, first: int, winner: "LogSummary", facts: "LogReplicaFacts") -> None:
        """Stop using a forked log at once, and replace it. Requests go to other replicas until an empty log is open."""
        if self.is_closed or self.group is None or self._opening is not None:
            return
        _log.warning(
            "consensus: this node sets its log aside: %s has another history", self._member.name_of(winner.node)
        )
        group, self.group = self.group, None
        self.begin_opening(self._replace_log(first, winner, facts))
        group.close()
        # `first` is the index of the fork, so watches may have seen discarded revisions. "" ends all watches, and `_me`
        # only those served here.
        if group.status().applied_index >= first:
            self._member.requester.end_watches("" if group.has_followed else self._me)
        self._member.requester.on_lost(self._me)
        self._member.update_status()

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
        await self.open((), self._identity.cluster_id, facts if folder is None else None)

    def compare_former_log_if_due(self) -> None:
        """Search the log from before `fdn raft recover` for lost writes, once the recovered group has a leader."""
        if self._has_former_log and self.group is not None and self.rollback is not None and self.group.working_leader:
            self._has_former_log = False
            self._consensus.keep(start_task(self._compare_former_log(self.rollback.summary()), self._loop))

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
        if is_full_disk(error) and self._identity.folder is not None and self._may_rejoin:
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
                self.begin_opening(self._reopen_log())
                group.close()

    async def _reopen_log(self) -> None:
        await self._close_log()
        await self.open((), self._identity.cluster_id)
