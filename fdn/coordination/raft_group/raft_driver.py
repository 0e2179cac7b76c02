"""The driver of this node's Raft member: the core, its storage thread, its state machine, and the waiting requests.

The pure core `Raft` turns inputs into effects, and this module executes the effects. `Persist` goes to the storage
thread, and the core gets `Persisted` when the write is durable. The proposals of one pass of the loop go to the core
together, and so share a write and a message. The leader also expires the sessions that were not renewed.

Each request has a number, and a callback in `_waiting`. A committed proposal completes in `_apply`, with the state
machine's result. The core's other outcomes arrive in `_on_result`.

One timer serves the core and the sessions. `_rearm` only moves it earlier, so `_on_time` may find nothing due.

`fdn.coordination.raft_group.rollback_guard` sets `electable`, `may_lead_alone`, `accepts` and `before_send`. They
protect the group from a log that was restored from a backup, by filtering messages outside the core.
"""

import asyncio
import logging
import math
import random
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Final

import msgspec

from fdn.consensus.claims.table import OnQueueChanged
from fdn.consensus.claims.wait_queue import ClaimQueue
from fdn.consensus.errors import RemoteProtocolError
from fdn.consensus.identity import LogIndex, NodeId
from fdn.consensus.machine import ExpireSessions, Get, KeyValue, MachineLimits, Result, encode_command
from fdn.consensus.machine.leases import Leases
from fdn.consensus.machine.machine import Machine, MachineState
from fdn.consensus.raft.configuration import Configuration
from fdn.consensus.raft.interface import (
    Apply,
    Cause,
    ChangeMembers,
    ClockJumped,
    ConnectionLost,
    Effect,
    Input,
    Persist,
    Persisted,
    PersistFailed,
    Proposal,
    Propose,
    RaftRole,
    RaftStatus,
    Read,
    Received,
    RequestOutcome,
    RequestResult,
    RoleChanged,
    Send,
    SnapshotWanted,
    Tick,
    TransferLeadership,
)
from fdn.consensus.raft.log import Log
from fdn.consensus.raft.messages import (
    EntryKind,
    Heartbeat,
    Message,
    PreVote,
    PreVoteReply,
    RequestVote,
    TimeoutNow,
    decode,
    encode,
)
from fdn.consensus.raft.raft import Raft
from fdn.consensus.raft.settings import RaftSettings
from fdn.consensus.storage.errors import StorageError
from fdn.consensus.storage.interface import OpenedStorage, Write
from fdn.coordination.locks.claim_ages import ClaimAges
from fdn.coordination.raft_group.storage_driver import StorageDriver
from fdn.coordination.requests.errors import error_of, stopping_error, unknown_outcome_error
from fdn.errors import DeadlineExceeded, Error, NoQuorum, NotLeader
from fdn.runtime.loops.storage_thread import StorageThread
from fdn.scopes.background import cancel, settle

__all__ = ("RaftDriver",)

_log = logging.getLogger(__name__)
_LATE_S: Final = 0.02  # a timer that fires this much too late means that the loop was blocked
# A larger jump between the clocks means that the machine slept or was paused. A lease allows for more drift than this.
_JUMP_S: Final = 0.005
_MEASURE_EVERY_S: Final = 0.25  # the shortest time between two readings of the round trip
_CLOCK_READS: Final = 3  # this thread may be preempted between reading the two clocks


class RaftDriver:
    """One running member of a Raft group. All of it belongs to one loop.

    Args:
        opened: The durable state that the storage has loaded.
        storage: Writes the log and the snapshots.
        send: Sends an encoded message to a peer, if there is a route to it. It never waits.
        changes_max: The number of recent changes that are kept for watches.
        boottime: Returns seconds of a clock that advances while the machine sleeps. Leases do not survive a jump
            between that clock and the loop's.
        disk_wait_s: Real seconds for which the loop may block for the write of a lone entry.
        on_changed: Called with each change of role, term or leader.
        on_applied: Called when the state machine has changed.
        on_members: Called when a change of members was committed.
        grace_s: Returns the extra time on Raft's timeouts, for a machine that is short of CPU.
        round_trip_s: Returns the longest round trip to a voter.
        new_stamp: Returns the data that identifies a new leadership.

    Attributes:
        machine: The state machine. Callers must not modify it.
        electable: While this log may be rolled back: the only candidates that this member helps to elect. Otherwise
            None.
        may_lead_alone: Consulted before the only voter elects itself or replicates, while `electable` is set.
        accepts: Decides on each message whose sender's log ends in another leadership than this log.
        before_send: Called with the receiver of each message.
        applied: The term and index of the last entry that this member is known to have applied, in any process.
        has_followed: Whether this member has known a leader since its start.
        malformed: The number of malformed messages.
        ages: How long locks have been held, and items have waited.
        on_queue_changed: Called with each wait queue that has changed; see `ClaimTable`.
    """

    def __init__(
        self,
        me: NodeId,
        opened: OpenedStorage,
        storage: StorageThread[Write, OpenedStorage],
        send: Callable[[NodeId, bytes], object],
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        *,
        settings: RaftSettings | None = None,
        changes_max: int = 10_000,
        boottime: Callable[[], float],
        disk_wait_s: float = 0.0,
        on_changed: Callable[[RoleChanged], None] = lambda changed: None,
        on_applied: Callable[[], None] = lambda: None,
        on_members: Callable[[], None] = lambda: None,
        grace_s: Callable[[], float] = float,
        round_trip_s: Callable[[], float] = float,
        new_stamp: Callable[[], bytes] = bytes,
    ) -> None:
        self._grace_s = grace_s
        self._round_trip_s = round_trip_s
        self._measured_at = -math.inf
        self._loop = loop
        self._on_changed = on_changed
        self._on_applied = on_applied
        self._on_members = on_members
        self._boottime = boottime
        # The offset between the two clocks. It changes when the machine sleeps.
        self._jump = boottime() - loop.time()
        self._settings = settings or RaftSettings()
        self._raft = Raft(me, opened.durable, self._settings, rng, loop.time())
        self._raft.new_stamp = new_stamp
        self.on_queue_changed: OnQueueChanged = lambda queue, settled: None
        self.ages = ClaimAges(loop.time())
        self.machine = Machine(
            MachineLimits(),
            changes_max=changes_max,
            on_session=self._on_session,
            on_wait_queue=self._on_queue_changed,
        )
        self._disk = StorageDriver(storage, self.machine, self._feed)
        self._disk_wait_s = disk_wait_s
        self._send = send
        # The expiry times of the sessions, kept only while this member leads. They are unrelated to the leader's lease
        # for reads.
        self._leases = Leases()
        self._is_leader = False
        # The number of the latest request.
        self._requests = 0
        # The commands that `submit` has queued for the next `flush`.
        self._proposed: list[Proposal] = []
        self._waiting: dict[int, Callable[[Any], None]] = {}  # by request: the callback for its result or `Error`
        self._elections: set[asyncio.Future[NodeId]] = set()  # the callers that wait for a leader
        # By request: the sessions whose expiry this leader has proposed.
        self._expiring: dict[int, tuple[LogIndex, ...]] = {}
        self._timer: asyncio.TimerHandle | None = None
        # The time at which `_timer` fires. `_is_late` is set while an election is delayed after a stall.
        self._timer_at = math.inf
        self._is_late = False
        self._closed = False
        # The start of the latest successful read barrier. The state has every write acknowledged before then.
        self._confirmed_at = -math.inf
        self._me = me
        self.electable: Collection[str] | None = None
        self.may_lead_alone: Callable[[], bool] = lambda: True
        self.accepts: Callable[[str, Message], bool] = lambda sender, message: True
        self.before_send: Callable[[str], None] = lambda peer: None
        self.log: Log = self._raft.log  # for reading only
        # (0, 0) means that no entry is known to be applied.
        self.applied = opened.applied if self.log.holds(*opened.applied) else (0, 0)
        self.has_followed = False
        self.malformed = 0

    def start(self, state: MachineState | None = None, *, is_bootstrapper: bool = False) -> None:
        """Start the member.

        `state` is the content of the stored snapshot, if there is one; see `log_opening.open_log`.
        """
        if is_bootstrapper:
            self._raft.campaign_at(self._loop.time())
        if state is not None:
            self.machine.install(state)
        self._rearm(self._loop.time())

    def close(self) -> None:
        """Stop this member. Waiting requests fail with an unknown outcome. Idempotent."""
        self._closed = True
        cancel(self._timer)
        for request in list(self._waiting):
            self._complete(request, unknown_outcome_error("this node stopped"))
        for known in self._elections:
            settle(known, stopping_error())

    # -- inputs from peers and the storage

    def receive(self, sender: NodeId, body: bytes | bytearray | msgspec.Raw) -> None:
        """Handle a Raft message from a peer. A malformed message is counted and dropped."""
        try:
            message = decode(body)
        except RemoteProtocolError:
            self.malformed += 1
            return
        # Both values identify the last leadership in a log. If they differ, the logs may have forked.
        if message.history != self.log.identity and not self.accepts(sender, message):
            return
        if self.electable is not None:
            match message:
                case PreVote() | RequestVote() if sender not in self.electable:
                    return
                case PreVoteReply() | TimeoutNow() if self._me not in self.electable:
                    return
                case Heartbeat():  # its commit index is valid only for the log that the leader remembers
                    message = msgspec.structs.replace(message, commit_index=0)
        self._feed(Received(sender, message))
        if type(message) is Heartbeat and not self._closed:
            self._run_timer_early()

    def stop_as_forked(self) -> None:
        """Stop for good, because this log has forked from the group's."""
        # The core stops as after a failed write, but reports this cause.
        self._feed(PersistFailed("", Cause.LOG_FORKED))

    def on_peer_lost(self, peer: NodeId, detail: str = "") -> None:
        """Report to the core that the connection to a peer has ended, or that the peer is considered dead."""
        self._feed(ConnectionLost(peer, detail))

    def storage_failed(self, error: StorageError) -> None:
        """Stop this member after a failed write, which leaves the disk's state unknown. Only a reopened log resumes."""
        self._feed(PersistFailed(str(error)))

    # -- requests

    def submit(self, command: bytes, done: Callable[[Result | Error], None]) -> None:
        """Queue a command for the next `flush`. `done` is called once, with the result or the error.

        After `NotLeader` or `Overloaded`, nothing was done.

        Raises:
            Error: This node's part in consensus has ended.
        """
        self._proposed.append(Proposal(self._register(done), command))

    def flush(self) -> None:
        """Propose the submitted commands to the core, as one batch."""
        if self._proposed:
            proposed, self._proposed = self._proposed, []
            self._feed(Propose(tuple(proposed)))

    async def get(self, wanted: Get, timeout_s: float, *, lease: bool = False) -> tuple[KeyValue, ...]:
        """Read linearizably: the result reflects every write that was acknowledged before this call.

        Args:
            wanted: The key or prefix to read.
            timeout_s: Seconds to wait for the leader and a majority.
            lease: Rely on the leader's lease, if it has one. This saves a round trip, and is correct while clocks drift
                no more than `RaftSettings.clock_drift_max`.

        Raises:
            NoQuorum: No majority confirmed in time that this node's state is current.
            Error: This node's part in consensus has ended.
        """
        await self.confirm(timeout_s, lease=lease)
        return self.machine.get(wanted)

    async def confirm(self, timeout_s: float, *, lease: bool = False) -> None:
        """Wait until this node has applied every write that was acknowledged before this call: a read barrier.

        Raises:
            Error: As for `get`.
        """
        began_at = self._loop.time()
        gives_up_at = began_at + timeout_s
        while True:
            await self.leader(gives_up_at - self._loop.time())
            request, future = self._register_future()
            self._feed(Read(request, lease))
            try:
                await self._wait(request, future, gives_up_at - self._loop.time())
            except NotLeader:
                continue  # the leader has just changed; a read is safe to retry
            self._confirmed_at = max(self._confirmed_at, began_at)
            return

    async def refresh(self, max_age_s: float, timeout_s: float) -> float:
        """Return the maximum staleness of this node's state, in seconds; infinity if it was never confirmed.

        Args:
            max_age_s: If the state may be older than this, `confirm` runs first. 0 accepts any age.
            timeout_s: The time limit for `confirm`.

        Raises:
            Error: As for `get`, if the state has to be confirmed.
        """
        if max_age_s > 0 and self._loop.time() - self._confirmed_at > max_age_s:
            await self.confirm(timeout_s)
        return self._loop.time() - self._confirmed_at

    async def leader(self, timeout_s: float) -> NodeId:
        """Return the leader that this node knows. Without one, wait for an election.

        Raises:
            NoQuorum: No leader was elected in time.
        """
        if self._closed:
            raise stopping_error()
        if self._raft.leader is not None:
            return self._raft.leader
        known = self._loop.create_future()
        self._elections.add(known)
        try:
            async with asyncio.timeout(timeout_s):
                found: NodeId = await known
                return found
        except TimeoutError:
            raise self._timeout_error(timeout_s) from None
        finally:
            self._elections.discard(known)

    async def change_members(
        self,
        voters: Iterable[NodeId],
        learners: Iterable[NodeId],
        timeout_s: float,
        witnesses: Iterable[NodeId] = (),
    ) -> None:
        """Set the voters and the learners, and return when the change is complete.

        `witnesses` names the new voters that shall hold no data.

        Raises:
            Conflict: Another change is in progress.
            BadRequest: The new configuration is invalid.
            NotLeader: This node is not the leader; nothing was done. The error names the leader, if one is known.
            NoQuorum: The change was not committed in time, but may still be. The error names the silent voters.
        """
        request, future = self._register_future()
        self._feed(ChangeMembers(request, frozenset(voters), frozenset(learners), frozenset(witnesses)))
        await self._wait(request, future, timeout_s)

    async def transfer(self, target: NodeId | None, timeout_s: float) -> None:
        """Hand leadership over to the named voter or, without a name, to the most up-to-date one.

        Raises:
            Error: As for `change_members`.
        """
        request, future = self._register_future()
        self._feed(TransferLeadership(request, target))
        await self._wait(request, future, timeout_s)

    def take_snapshot(self) -> None:
        """Take a snapshot now and compact the log, unless a snapshot is in progress or nothing has changed."""
        self._feed(SnapshotWanted())

    def renew(self, handle: int) -> bool:
        """Renew a session. Return False if it has ended or is expiring, or if this node is not the leader."""
        session = self.machine.sessions.by_handle(handle)
        return session is not None and self._leases.renew(session.number, self._loop.time())

    def status(self) -> RaftStatus:
        """Return the status of the Raft core."""
        return self._raft.status()

    @property
    def known_leader(self) -> NodeId | None:
        """Return the leader, if this node knows one."""
        return self._raft.leader

    @property
    def configuration(self) -> Configuration:
        """Return the newest configuration in this node's log."""
        return self._raft.configuration

    @property
    def is_only_voter(self) -> bool:
        """Whether this member's log names no other voter."""
        # `halves` holds one list of voters, or two during a membership change.
        return self.configuration.halves == ((self._me,),)

    @property
    def is_leader(self) -> bool:
        """Whether this member is the leader."""
        return self._raft.role is RaftRole.LEADER

    @property
    def is_stopped(self) -> bool:
        """Whether this member has stopped for good, as after a failed write."""
        return self._raft.role is RaftRole.STOPPED

    @property
    def is_quiescent(self) -> bool:
        """Whether the group is idle, so that a message to a member may stay without a reply for long."""
        return self._raft.is_quiescent

    @property
    def is_impaired(self) -> bool:
        """Whether the disk lost entries that have not been fetched again."""
        return self._raft.is_impaired

    @property
    def disk_silent_s(self) -> float:
        """Seconds for which the disk has finished none of its pending writes."""
        return max(0.0, self._loop.time() - self._raft.disk_silent_since)

    @property
    def election_timeout_s(self) -> float:
        """The election timeout in force, which follows the round trip."""
        return self._settings.election_timeout_s

    @property
    def term(self) -> int:
        """The current term."""
        return self._raft.term

    @property
    def working_leader(self) -> str:
        """The leader, once an entry of its term is committed; otherwise empty."""
        return (self._raft.leader or "") if self.applied[0] == self._raft.term else ""

    def acknowledged(self) -> Mapping[NodeId, tuple[int, int]]:
        """Return, for each member, the term and index that it acknowledged while this node was the leader."""
        return self._raft.acknowledged()

    def silent_voters(self) -> list[NodeId]:
        """Return the voters that have been silent for an election timeout. Only a leader knows any."""
        status = self._raft.status()
        limit = self._settings.election_timeout_s
        return sorted(
            node
            for node in (*status.configuration.voters, *status.configuration.outgoing)
            if node in status.peers and status.peers[node].contact_age_s > limit
        )

    # -- pending requests

    def _register(self, done: Callable[[Any], None]) -> int:
        """Register the callback of a new request, and return the request's number."""
        if self._closed:
            raise stopping_error()
        self._requests += 1
        self._waiting[self._requests] = done
        return self._requests

    def _register_future(self) -> tuple[int, "asyncio.Future[Any]"]:
        """Register a new request, and return its number and the future of its outcome."""
        future = self._loop.create_future()
        return self._register(lambda outcome: settle(future, outcome)), future

    async def _wait(self, request: int, future: "asyncio.Future[Any]", timeout_s: float) -> Any:
        if future.done():  # as for a read under a lease, or of the only voter
            return future.result()
        try:
            async with asyncio.timeout(timeout_s):
                return await future
        except TimeoutError:
            raise self._timeout_error(timeout_s) from None
        finally:
            self._waiting.pop(request, None)

    def _timeout_error(self, timeout_s: float) -> Error:
        """Return the error for a request that has timed out: `NoQuorum` if voters or a leader are missing."""
        status = self._raft.status()
        voters = ", ".join(status.configuration.voters) or "nobody"
        silent = self.silent_voters()
        if silent:
            who = f"{', '.join(silent)} of {voters} do not answer"
        elif status.leader is None:
            who = f"none of {voters} leads"
        else:
            return DeadlineExceeded(
                f"consensus did not answer within {timeout_s:g} s", hint="it may yet be carried out; ask again"
            )
        return NoQuorum(
            f"no majority answered within {timeout_s:g} s: {who}",
            hint="it may yet be carried out, once the voters are back",
            maybe_carried_out=True,
        )

    def _on_result(self, result: RequestResult) -> None:
        expired = self._expiring.pop(result.request, None)
        if expired is not None:
            if result.outcome is RequestOutcome.REFUSED:
                # Retry after a delay: the cause of the refusal, such as a change of leader, lasts a while.
                self._leases.retry_expiry(expired, self._loop.time() + self._settings.heartbeat_interval_s)
        else:
            self._complete(result.request, result.index if result.outcome is RequestOutcome.DONE else error_of(result))

    def _complete(self, request: int, outcome: Any) -> None:
        done = self._waiting.pop(request, None)
        if done is not None:
            done(outcome)

    # -- the core

    def _is_held_back(self) -> bool:
        """Return whether this only voter must not lead yet, because its log may be rolled back."""
        return self.electable is not None and self.is_only_voter and not self.may_lead_alone()

    def _transmit(self, send: Send) -> None:
        """Send a message with this log's identity, unless this member is an only voter that must not lead yet."""
        if self.electable is None or self._raft.role is not RaftRole.LEADER or not self._is_held_back():
            self.before_send(send.peer)
            self._send(send.peer, encode(msgspec.structs.replace(send.message, history=self.log.identity)))

    def _feed(self, item: Input) -> None:
        """Feed one input to the core, execute its effects in order, and set the timer."""
        if self._closed:
            return
        now = self._loop.time()
        # Detect a clock jump first, so that no read is served under a lease that has ended meanwhile.
        if abs(self._boottime() - now - self._jump) > _JUMP_S:
            if self._has_jumped():
                self._feed(ClockJumped())
            now = self._loop.time()
        effects = self._raft.handle(item, now)
        if effects and type(first := effects[0]) is Persist:
            effects = self._persist(first, effects[1:])
        for effect in effects:
            if isinstance(effect, Send):
                self._transmit(effect)
            elif isinstance(effect, Apply):
                self._apply(effect)
            elif isinstance(effect, RequestResult):
                self._on_result(effect)
            elif isinstance(effect, RoleChanged):
                self._on_role(effect)
            else:
                self._disk.execute(effect)
        self._rearm(now)

    def _persist(self, write: Persist, later: list[Effect]) -> list[Effect]:
        """Start a write after the messages that follow it, and return the effects that remain.

        Those messages do not depend on the write: a message that needs one comes after `Persisted`.
        """
        self._send_leading(later)
        if not self._disk_wait_s or self._raft.uncommitted != 1:  # concurrent writes gain more from sharing a sync
            self._disk.execute(write)
        # True if the write is durable already. Otherwise it goes on, and `Persisted` arrives later.
        elif self._disk.persist_within(self._disk_wait_s, write):
            released = self._raft.handle(Persisted(write.token), self._loop.time())
            self._send_leading(released)  # a follower acknowledges before it applies earlier entries
            later += released
        return later

    def _send_leading(self, effects: list[Effect]) -> None:
        """Send the messages at the head of `effects`, and remove them from the list."""
        while effects and type(send := effects[0]) is Send:
            del effects[0]
            self._transmit(send)

    def _apply(self, effect: Apply) -> None:
        last = effect.entries[-1]
        self.applied = max(self.applied, (last.term, last.index))
        for entry in effect.entries:
            result = self.machine.apply(entry)
            if entry.kind is EntryKind.CONFIGURATION:
                self._on_members()
            request = effect.requests.get(entry.index)
            if request is None:
                continue
            self._expiring.pop(request, None)
            self._complete(request, result)
        self._on_applied()

    def _on_role(self, changed: RoleChanged) -> None:
        if changed.role is RaftRole.LEADER and not self._is_leader:
            self._is_leader = True
            self._leases.become_leader(self.machine.sessions, self._loop.time())
        elif changed.role is not RaftRole.LEADER and self._is_leader:
            self._is_leader = False
            self._leases.become_follower()
        if changed.leader is not None:
            self.has_followed = True
            for known in self._elections:
                settle(known, changed.leader)
        self._on_changed(changed)

    def _on_queue_changed(self, queue: ClaimQueue, settled: Collection[int]) -> None:
        self.ages.on_queue_changed(queue, self._loop.time())
        self.on_queue_changed(queue, settled)

    def _on_session(self, session: LogIndex, ttl_s: float | None) -> None:
        # The state machine reports a session's end without a TTL.
        if ttl_s is None:
            self._leases.close(session)
        elif self._is_leader:
            self._leases.open(session, ttl_s, self._loop.time())

    # -- time

    def _has_jumped(self) -> bool:
        """Return whether the offset between the two clocks has changed, and if so store the new offset."""
        for _ in range(_CLOCK_READS):
            jump = self._boottime() - self._loop.time()
            if abs(jump - self._jump) <= _JUMP_S:
                return False
        _log.warning("the clock jumped by %.3f s: leases that were counted with it do not hold", jump - self._jump)
        self._jump = jump
        return True

    def _rearm(self, now: float) -> None:
        if self._is_leader and self._timer_at <= now + self._settings.heartbeat_interval_s:
            at = self._raft.urgent_deadline  # a leader's other deadlines are later, and take longer to find
        else:
            at = due if (due := self._raft.next_deadline()) is not None else math.inf
            if self._is_leader and (due := self._leases.next_deadline()) is not None:
                at = min(at, due)
        if at < self._timer_at and not self._closed:  # an earlier timer stays, and sets the next one when it fires
            self._arm(at)

    def _arm(self, at: float) -> None:
        cancel(self._timer)
        self._timer, self._timer_at = self._loop.call_at(at, self._on_time), at

    def _run_timer_early(self) -> None:
        """Run a timer that is due soon right now, which saves a follower one wake-up."""
        if self._timer is not None and self._timer_at < self._loop.time() + self._settings.election_timeout_s / 2:
            self._timer.cancel()
            self._on_time()

    def _on_time(self) -> None:
        """Expire the overdue sessions, and tick the core if its deadline has come."""
        self._timer, self._timer_at = None, math.inf
        now = self._loop.time()
        expired = self._leases.expired(now)
        if expired:
            self._requests += 1
            self._expiring[self._requests] = expired
            self._feed(Propose((Proposal(self._requests, encode_command(ExpireSessions(expired))),)))
        if now >= self._measured_at + _MEASURE_EVERY_S:
            self._measured_at = now
            self._settings = self._raft.follow_round_trip(self._round_trip_s())
        self._raft.extend_timeouts(self._grace_s())
        due = self._raft.next_deadline()
        if due is not None and due <= now:
            late_s = now - due
            may_wait = self._raft.role is RaftRole.FOLLOWER and not self._raft.is_behind
            if late_s > _LATE_S and not self._is_late and may_wait:
                # This process was stalled, so the leader's heartbeats may be unread in its sockets. Delay the election.
                self._is_late = True
                grace_s = min(late_s, self._settings.election_timeout_s / 2)
                self._arm(now + grace_s)
                return
            self._is_late = False
            if self._raft.role is RaftRole.FOLLOWER and self._is_held_back():
                self._raft.campaign_at(now + self._settings.heartbeat_interval_s)
            self._feed(Tick())
        self._rearm(now)
