"""One replica of one log: replication, sealing and repair, without sockets, files or clocks.

Consensus orders the versions of the log's metadata record, so the log itself needs no election (virtual consensus, as
in Delos). A node and the simulator run this same code through `LogReplicaEffects`.

- Replication: the leader sends batches to its followers, and commits what a majority has on disk. As in Raft, batches
  of earlier epochs commit only together with a batch of the current epoch.
- Failover: a replica raises the epoch in consensus, and *seals* a majority. A sealed replica refuses earlier epochs, so
  the former leader cannot commit again. The longest sealed log of the newest epoch then leads.
- Repair: the leader lists the wanted replicas in `moving_to`, fills them, and then switches to them.

The metadata record alone gives a replica its role. Without a `leader`, the log is being sealed. A replica leads if the
record names it with its present `boot`, and otherwise follows. `copies` lists the replicas that vote, and `sealed` is
the index at which the previous epoch ended. A *base* stands for the batches that retention has removed, and carries the
log's key-value state.

A disk may be rolled back. A replica that knows this counts for no seal until it has caught up. For a replica that
cannot know, the leader records in the metadata (`committed`) how far a bare majority has committed, and no shorter log
may lead. If most disks are rolled back, the log forks. `fdn.services.log.forks` decides which history wins, and the
other is discarded.

`trust` is `COPIED` if the store's files are copies, and `ROLLED_BACK` after lost writes or a discard. It returns to
`CURRENT` when the replica has caught up or becomes the leader. The driver also resets `COPIED` after a grace period.

`health` comes from gossip, and only progress depends on it. A replica is `up` if its member lives, and `fit` if it can
also take work.
"""

import itertools
from dataclasses import dataclass
from typing import Final, Protocol

import msgspec

from fdn.consensus.storage.rollback_mark import Trust
from fdn.services.log.forks import is_fork, last_leadership, new_leaderships, shared_index
from fdn.services.log.messages import ReplicaMessage, Replicate, Replicated, SealedLog, SealLog
from fdn.services.log.placement import (
    REPLICAS_DEFAULT,
    ReplicaHealth,
    is_majority,
    wanted_replicas,
    with_move_finished,
    without_lost_peer,
)
from fdn.services.log.records import FOLDED, Incident, LogBase, LogBatch, LogMetadata
from fdn.values.backoff import Backoff

__all__ = ("LogReplica", "LogReplicaEffects", "LogWrite")

_RESEND_S: Final = 0.3
_RESEND_S_MAX: Final = 2.0
_SLOW_BYTES_PER_S: Final = 1024 * 1024  # a large message gets this much more time before a probe
_SEAL_STAGGER_S: Final = 1.0  # between the attempts of one replica and the next to seal a log
_UNCHECKED_WAIT_S: Final = 6.0  # how long a seal that depends on a restarted replica waits for the other fit replicas
# the longest pause of appends while a log gains the replicas that let it survive a failure
_GROWTH_PAUSE_S: Final = 1.5
_TAIL_MAX: Final = 8  # batches that a leader holds in memory
_SMALL_TAIL_MAX: Final = 64  # replaces `_TAIL_MAX` while the batches are small
_SMALL_BYTES: Final = 4096


class LogWrite(msgspec.Struct, frozen=True):
    """An atomic change of a log.

    Attributes:
        truncates: Whether the stored batches are removed from the first of `batches` on.
        base: Replaces the whole log.
        state: Replaces only the state.
        incident: Is recorded first. With `base`, the record holds the events that the log loses.
    """

    uid: str
    batches: list[LogBatch]
    truncates: bool = False
    base: LogBase | None = None
    state: LogBase | None = None
    incident: Incident | None = None


class LogReplicaEffects(Protocol):
    """The effects of a replica, which its driver implements. Each method returns at once."""

    def send(self, to: str, message: ReplicaMessage) -> None:
        """Send a message, which may be lost, duplicated or reordered."""

    def write(self, replica: "LogReplica", write: LogWrite | LogMetadata) -> None:
        """Write in order, and call `on_synced` later, once for each write."""

    def fetch(self, replica: "LogReplica", to: str, round: int, after: int, applied: int) -> None:
        """Read the batches that follow the index `after`, and call `on_fetched` later."""

    def audit(self, replica: "LogReplica", index: int) -> None:
        """Compare a batch with the leader's, and call `on_contradiction` later if they differ."""

    def on_trust(self, replica: "LogReplica") -> None:
        """React to a change of `trust`. Store a lower trust before the replica's next write."""

    def on_lagging(self, replica: "LogReplica", follower: str, has_lost: bool) -> None:
        """Report a follower that does not reply, or that has lost batches that it had acknowledged."""

    def propose(self, metadata: LogMetadata) -> None:
        """Store a metadata record in consensus, if its previous version is still the current one."""

    def on_role(self, replica: "LogReplica") -> None:
        """React to a change of `is_leader`. A new leader must `append` a batch before anything commits."""

    def on_commit(self, replica: "LogReplica") -> None:
        """React to a change of a leader's `commit` or `may_append`."""


@dataclass(slots=True)
class _Follower:
    """The leader's record of one follower. One exchange, called a *round*, is in flight at a time."""

    goal: int  # the index at which a new replica has caught up
    match: int = -1  # the index up to which its disk equals the leader's log
    last_match: int = -1  # `match` as of its last reply to a round
    applied: int = 0  # the index of the state that it has taken
    version: int = 0  # of its metadata; 0 until its first reply
    commit_sent: int = -1  # the commit index that it was last sent
    round: int = 0  # of the unanswered message, or 0
    due_at: float = 0.0
    backoff_s: float = _RESEND_S


class LogReplica:
    """The protocol state of one replica.

    Call `on_metadata` with each newer metadata record, and `tick` until it is idle.

    Args:
        me: This replica's name.
        boot: A number that no earlier incarnation of this replica had.
        metadata: The metadata record on this disk.
        ends: The index of each epoch's last batch on this disk, in rising order; `{0: 0}` for an empty log.
        commit: An index that is known to be committed.

    Attributes:
        last: The index of the last batch.
        synced: The index up to which the log is on this disk.
        trust: Whether this replica holds every batch that it has ever acknowledged.
        has_current_metadata: Whether `metadata` is at least as new as every record that this replica has ever stored.
        is_seal_blocked: Whether a majority is sealed, and yet may lack a committed batch.
        is_held: Whether a backup keeps the leader from appending.
        reply_s: The time that the network needs for a reply of another replica. No message is sent again sooner.
    """

    def __init__(
        self, host: LogReplicaEffects, me: str, boot: int, metadata: LogMetadata, ends: dict[int, int], commit: int
    ) -> None:
        self._host = host
        self.me = me
        self._boot = boot
        self.metadata = metadata
        self._ends = ends
        self.last = self.synced = max(ends.values())
        self.commit = min(commit, self.last)
        self.is_leader = self.is_held = False
        self.reply_s = 0.0
        # `Trust.CURRENT` is 0, so throughout this class a true `trust` means "not trusted".
        self.trust = Trust.CURRENT
        self.has_current_metadata = True
        self.is_seal_blocked = False
        # when to tell the leader again of a restart or a discard; None once that is not needed
        self._announce_at: float | None = None
        # The epoch and the leader whose log was last compared with this one. `_applied` is the index of the newest
        # state that a leader has sent.
        self._audited = (0, "")
        self._applied = 0
        self._forked_epoch = 0  # as in `SealedLog`
        # the last epoch for which this replica has recorded the incident `rolled_back`
        self._reported_epoch = 0
        self._lagged = 0  # the commit index at the previous check for lagging followers
        self._record_commit_at = 0.0
        self._leader_epoch = 0
        self._trimmed_to = 0  # by retention, during the present leadership
        self._health = ReplicaHealth()
        self._unsynced: list[int] = []  # for each write in flight, the index that it makes durable
        self._writes_done = 0
        self._replies: dict[str, tuple[int, ReplicaMessage]] = {}  # each waits for a number of writes
        self._seals: dict[str, SealedLog] = {}
        self._first_seal_at = 0.0
        # When this replica next acts in a failover, or as the leader in a repair; None if nothing is scheduled.
        self._propose_at: float | None = None
        self._followers: dict[str, _Follower] = {}
        # the leader's newest batches, kept in memory for the followers
        self._tail: list[LogBatch] = []
        self._eager: list[str] | None = None  # the followers that get the last batch at once; None means all
        self._rounds = 0
        self._growth_began_at: float | None = None
        self._awaits_replicas = False
        self._is_joint = False  # whether a commit also needs a majority of `moving_to`

    @property
    def may_append(self) -> bool:
        """Whether the leader's previous batch is committed, and its own disk keeps up."""
        # a pause for growth begins only after the epoch's first batch
        is_paused = self.is_held or (self._awaits_replicas and self.commit > self.metadata.sealed)
        return self.commit == self.last and self.last - self.synced < _TAIL_MAX and not is_paused

    @property
    def durable_commit(self) -> int:
        """The index up to which this disk holds committed batches. Retention must not pass it."""
        return min(self.commit, self.synced)

    def behind(self) -> dict[str, int]:
        """Return the number of committed batches that each follower has not acknowledged."""
        return {replica: max(0, self.commit - max(0, each.match)) for replica, each in self._followers.items()}

    def on_restart(self, trust: Trust) -> None:
        """Record that this replica has restarted, so the leader may overestimate its log."""
        self._announce_at, self.has_current_metadata = 0.0, not trust
        self.set_trust(trust)

    def set_trust(self, trust: Trust) -> None:
        """Change `trust`. A trusted replica needs no proof that its metadata is current."""
        self.has_current_metadata |= not trust
        self._forked_epoch = 0
        if trust != self.trust:
            self.trust = trust
            self._host.on_trust(self)

    def on_contradiction(self, index: int) -> None:
        """Discard this log, because the leader has another committed batch at `index`."""
        epoch = self._position(index)[0]
        self._discard(max((end for each, end in self._ends.items() if each < epoch), default=0))

    def check_history(self, metadata: LogMetadata) -> None:
        """Discard this log if the next metadata is of another history, or seals before a committed batch."""
        later = new_leaderships(self.metadata, metadata) if metadata.uid == self.metadata.uid else []
        if is_fork(self.metadata, metadata):
            shared, held = shared_index(self.metadata, metadata), self.last
        else:
            shared, held = min((it.sealed for it in later), default=self.last), self._proven_commit()
        if shared < held:
            self._discard(
                shared, later[0].epoch if later else 0, is_exact=shared > 0 or metadata.uid != self.metadata.uid
            )

    def on_emptied(self, forked_epoch: int) -> None:
        """Record that this replica has lost its batches to another history. It is untrusted until it has caught up.

        It had acknowledged nothing from `forked_epoch` on, so it still counts for a seal whose longest log reaches that
        epoch.
        """
        has_lost_more = self.trust is Trust.ROLLED_BACK
        self.set_trust(Trust.ROLLED_BACK)
        self._forked_epoch = 0 if has_lost_more else forked_epoch
        self._announce_at = 0.0

    def on_metadata(self, metadata: LogMetadata) -> None:
        """Adopt a newer metadata record that lists this replica. Storing it is the promise to refuse earlier epochs."""
        if metadata != msgspec.structs.replace(
            self.metadata, version=metadata.version, committed=metadata.committed, history=metadata.history
        ):
            self._propose_at = None  # a leader's updates of `committed` must not delay its replacement
        self.metadata, self._seals, self._is_joint, self.is_seal_blocked = metadata, {}, False, False
        self._write(metadata)
        if self.is_leader and (not self._is_named_leader(metadata) or metadata.epoch != self._leader_epoch):
            self.is_leader, self._followers, self._tail = False, {}, []
            self._awaits_replicas = False
            self.on_trimmed(self._trimmed_to)
            self._trimmed_to = 0
            self._host.on_role(self)
        if self._is_named_leader(metadata):
            known = self._followers
            self._followers = {
                it: known.get(it) or _Follower(self.last) for it in metadata.all_replicas if it != self.me
            }
            if self.is_leader:
                self._advance_commit()
            else:
                self.is_leader, self._leader_epoch = True, metadata.epoch
                self._announce_at = None
                self.set_trust(Trust.CURRENT)
                self._host.on_role(self)

    def append(self, batch: LogBatch, now: float) -> None:
        """Add the leader's next batch. The followers write it while the leader does."""
        self.last = self._ends[batch.epoch] = batch.index
        is_small = len(batch.events) + len(batch.changes) < _SMALL_BYTES
        # Keep the newest batches: with this one, at most `_SMALL_TAIL_MAX` or `_TAIL_MAX`.
        self._tail = [*self._tail[1 - (_SMALL_TAIL_MAX if is_small else _TAIL_MAX) :], batch]
        if not is_small:  # a batch that every follower has would only take memory
            del self._tail[: -max([2, *(self.last - it.match for it in self._followers.values())])]
        self._eager = self._fastest() if is_small else None
        for replica, follower in self._followers.items():
            if self._is_due(replica, follower):
                self._replicate_to(replica, follower, now)
        self._write(LogWrite(self.metadata.uid, [batch]))

    def on_message(self, message: ReplicaMessage, now: float) -> None:
        """Handle another replica's message. Pass a newer metadata record in the message to `on_metadata` first."""
        if not self._is_current(message):
            if isinstance(message, Replicate) and self.metadata.leader and message.epoch < self.metadata.epoch:
                # notify a deposed leader
                self._host.send(message.sender, SealLog(*self._header(), self.metadata))
            return
        if isinstance(message, Replicate):
            self._on_replicate(message, now)
        elif isinstance(message, Replicated):
            self._on_replicated(message, now)
        elif isinstance(message, SealLog):
            self._reply(message.sender, self._sealed_log())
        elif not self.metadata.leader and message.sender in self.metadata.copies:
            self._on_sealed(message, now)

    def on_synced(self) -> None:
        """Record that the oldest write in flight is on disk, and send the replies that waited for it."""
        self.synced = self._unsynced.pop(0)
        self._writes_done += 1
        for to, (writes, message) in list(self._replies.items()):
            if writes <= self._writes_done:
                del self._replies[to]
                self._host.send(to, message)
        if self.is_leader:
            self._advance_commit()

    def on_trimmed(self, base_index: int) -> None:
        """Forget the epochs that retention has removed. A leader keeps them until its epoch ends, for its fetches."""
        if self.is_leader:
            self._trimmed_to = base_index
        elif base_index <= self.durable_commit:
            self._ends = {epoch: end for epoch, end in self._ends.items() if end >= base_index}

    def on_fetched(self, to: str, round: int, base: LogBase | None, batches: list[LogBatch], now: float) -> None:
        """Send a follower the batches that `LogReplicaEffects.fetch` has read."""
        if self.is_round_open(to, round) and (base or batches):
            self._send(to, self._followers[to], batches, now, base)

    def is_round_open(self, follower: str, round: int) -> bool:
        """Return whether a round with a follower is still open."""
        return follower in self._followers and self._followers[follower].round == round

    def tick(self, health: ReplicaHealth, now: float, record_every_s: float = 1.0) -> bool:
        """Resend, seal and repair as needed. Return False if there is nothing to do until the next input."""
        self._health = health
        if not self.trust and (alone := without_lost_peer(self.metadata, self.me, health)) is not None:
            self._host.propose(alone)
            return True
        if not self.is_leader:
            # `|` instead of `or`, here and below, because both calls must run.
            return self._announce_restart(now) | self._tick_failover(now)
        is_busy = self._record_commit(now, record_every_s) | self._tick_repair(now)
        for replica, follower in self._followers.items():
            if not self._should_replicate_to(replica):
                follower.commit_sent, follower.backoff_s, follower.due_at = -1, _RESEND_S, 0.0
                continue
            self._replicate_to(replica, follower, now)
            if follower.round and now >= follower.due_at:
                if follower.backoff_s > _RESEND_S:
                    # False: the follower does not reply, but has lost nothing.
                    self._host.on_lagging(self, replica, False)
                follower.backoff_s = Backoff(_RESEND_S, _RESEND_S_MAX).after(follower.backoff_s)
                self._send(replica, follower, [], now)
            elif not follower.round and follower.commit_sent < self.commit:
                self._begin_round(follower, now)
                self._send(replica, follower, [], now)
            is_busy = is_busy or bool(follower.round)
        if not is_busy and not self._unsynced:
            self._tail = []
        return is_busy or bool(self._unsynced)

    # -- every replica

    def _header(self) -> tuple[str, str, int, str]:
        """Return the fields that begin every `ReplicaMessage`: `stream`, `uid`, `epoch` and `sender`."""
        return self.metadata.name, self.metadata.uid, self.metadata.epoch, self.me

    def _is_current(self, message: ReplicaMessage) -> bool:
        return message.epoch == self.metadata.epoch and message.uid == self.metadata.uid

    def _is_named_leader(self, metadata: LogMetadata) -> bool:
        """Return whether the metadata names this incarnation of this replica as the leader."""
        return metadata.leader == self.me and metadata.boot == self._boot

    def _position(self, index: int) -> tuple[int, int]:
        """Return the epoch and the index of a batch in this log. The epoch is -1 for an index beyond the log's end."""
        found = -1
        for epoch, end in reversed(self._ends.items()):
            if end < index:
                break
            found = epoch
        return found, index

    def _has(self, epoch: int, index: int) -> bool:
        """Return whether this log holds the batch of `epoch` at `index`. A committed index counts with any epoch."""
        return index <= self.commit or index <= self._ends.get(epoch, -1)

    def _contradicts(self, epoch: int, index: int) -> bool:
        """Return whether this log has committed a batch of another epoch at `index`."""
        if index > self.commit or epoch == (mine := self._position(index)[0]):
            return False
        oldest, end = next(iter(self._ends.items()))  # retention may have removed earlier epochs
        # Then `mine` is only an upper bound, except at that epoch's last index.
        return mine != oldest or epoch > mine or index == end

    def _proven_commit(self) -> int:
        """Return the highest index that is surely committed.

        Except in a restore, a leader appends only after its previous batch is committed. So a batch that another of its
        epoch follows was committed.
        """
        spans = () if self.metadata.restoring else itertools.pairwise([0, *self._ends.values()])
        return max([self.commit, *(end - 1 for before, end in spans if end - 1 > before)])

    def _discard(self, after: int, forked_epoch: int = 0, *, is_exact: bool = False) -> None:
        """Write the batches after an index to an incident file, and empty the log: its state may have folded them."""
        self._truncate(0)
        self._ends = {0: 0}
        self.last = self.commit = self._applied = 0
        self._boot += 1  # no reply about the former log may make this replica the leader
        self._replies.clear()
        self.on_emptied(forked_epoch)
        incident = Incident(self.metadata.name, "diverged", self.metadata.epoch, after, is_exact=is_exact)
        self._write(LogWrite(self.metadata.uid, [], base=LogBase(LogBatch(), 0, {}), incident=incident))

    def _write(self, write: LogWrite | LogMetadata) -> None:
        self._unsynced.append(self.last)
        self._host.write(self, write)

    def _reply(self, to: str, message: ReplicaMessage) -> None:
        """Send `message` once everything that it reports is on the disk."""
        if self._unsynced:
            self._replies[to] = (self._writes_done + len(self._unsynced), message)
        else:
            self._host.send(to, message)

    # -- a follower

    def _announce_restart(self, now: float) -> bool:
        """After a restart or a discard, make the leader forget its view of this log. Return whether to tick again.

        The unsolicited `Replicated` is repeated until the leader has sent a `Replicate` and this replica is trusted.
        """
        if self._announce_at is None or self.metadata.leader not in self._health.up or self.metadata.leader == self.me:
            return False
        if now >= self._announce_at and self.has_current_metadata:
            self._announce_at = now + _RESEND_S_MAX
            # Round 0, metadata version 0 and no epochs. The leader accepts it only while no round is open.
            self._host.send(self.metadata.leader, Replicated(*self._header(), 0, 0, {}))
        return True

    def _on_replicate(self, message: Replicate, now: float) -> None:
        """Check the leader's batches against this log, store the new ones, and reply once they are on disk."""
        metadata = self.metadata
        if not self.has_current_metadata:  # this replica may have promised to refuse this leader
            return
        if message.sender != metadata.leader or message.boot != metadata.boot:
            return  # another history has an epoch with the same number
        # A position, such as `after`, is an epoch and an index.
        positions = [message.after, *((batch.epoch, batch.index) for batch in message.batches)]
        if message.after[1] <= self.commit and (
            found := next((it for it in positions if self._contradicts(*it)), None)
        ):
            self.on_contradiction(found[1])
        base = message.base
        if base is not None and message.after[1] == base.header.index and not self._has(*message.after):
            self._truncate(0)
            self._ends, self._applied = {base.header.epoch: base.header.index}, base.applied
            self.last = self.commit = base.header.index
            self._audited = (metadata.epoch, message.sender)
        else:
            base = None
        if self._has(*message.after):
            if self._audited != (metadata.epoch, message.sender):
                self._audited = (metadata.epoch, message.sender)
                if shared := max(index for epoch, index in positions if self._has(epoch, index)):
                    self._host.audit(self, shared)
            reached = self._store_batches(message, base)
            self.commit = max(self.commit, min(message.commit, reached))
            # An untrusted replica has caught up once it holds all that the leader has committed in this epoch.
            if self.trust and metadata.leader and reached >= message.commit > metadata.sealed:
                self.set_trust(Trust.CURRENT)
        self._announce_at = now + _RESEND_S if self.trust else None
        epoch = message.epoch
        ends = {epoch: self._ends[epoch]} if epoch in self._ends else dict(self._ends)
        self._reply(message.sender, Replicated(*self._header(), message.round, metadata.version, ends, self._applied))

    def _store_batches(self, message: Replicate, base: LogBase | None) -> int:
        """Store the new batches of a message that continues this log. Returns up to where the logs are equal."""
        new = [batch for batch in message.batches if not self._has(batch.epoch, batch.index)]
        state = None
        # Compaction has removed the changes of a `FOLDED` batch, so it is taken only with or after a state that covers
        # it.
        if new and new[0].changes == FOLDED and max(it.index for it in new if it.changes == FOLDED) > self._applied:
            if (state := message.base) is None:
                return message.after[1]
            self._applied = state.applied
        truncates = bool(new) and new[0].index <= self.last
        if truncates:
            self._truncate(new[0].index - 1)
        for batch in new:
            self.last = self._ends[batch.epoch] = batch.index
        if new or base is not None:
            self._write(LogWrite(self.metadata.uid, new, truncates, base, state))
        return message.after[1] + len(message.batches)

    def _truncate(self, last: int) -> None:
        newest, _ = self._position(last)
        self._ends = {epoch: min(end, last) for epoch, end in self._ends.items() if epoch <= newest}
        self.synced = min(self.synced, last)
        self._unsynced = [min(index, last) for index in self._unsynced]

    # -- sealing

    def _tick_failover(self, now: float) -> bool:
        """Start or continue a failover if the log needs a new leader. Return whether it does.

        - The log has no leader, the leader is down, or it was an earlier incarnation of this replica: fail over if a
          majority is up.
        - The leader is up but unfit, as during a drain: fail over if a majority is fit.
        - The leader's store is damaged: a fit replica also fails over if a majority is merely up.

        The replicas act one after another, `_SEAL_STAGGER_S` apart. A replica first raises the epoch, and then requests
        the seals.
        """
        metadata, health = self.metadata, self._health
        if metadata.leader in health.up and metadata.leader != self.me:
            can_take_over = (
                metadata.leader in health.damaged and self.me in health.fit and is_majority(health.up, metadata.copies)
            )
            is_needed = metadata.leader not in health.fit and (
                can_take_over or is_majority(health.fit, metadata.copies)
            )
        else:
            is_needed = is_majority(health.up, metadata.copies)
        if not is_needed or self.me not in metadata.copies:
            self._propose_at = None
            return False
        if self._propose_at is None:
            order = sorted(
                metadata.copies, key=lambda it: (it not in health.up, it not in health.fit, it != metadata.heir)
            )
            turn = order.index(self.me)
            resend_s = max(_RESEND_S, self.reply_s)
            # An unfit leader that had the longest log needs a moment to pass its batches on.
            self._propose_at = now + (
                0.0
                if metadata.leader == self.me
                else turn * max(_SEAL_STAGGER_S, 2 * self.reply_s) + resend_s * bool(metadata.leader)
            )
        if now >= self._propose_at:
            self._propose_at = now + max(_RESEND_S, self.reply_s)
            if metadata.leader:
                self._host.propose(metadata.next_version(epoch=metadata.epoch + 1, leader="", boot=0))
            else:
                for replica in metadata.copies:
                    self._host.send(replica, SealLog(*self._header(), metadata))
        return True

    def _sealed_log(self) -> SealedLog:
        return SealedLog(
            *self._header(),
            end=self._position(self.last),
            boot=self._boot,
            trust=self.trust,
            is_unchecked=self._announce_at is not None,
            follows=last_leadership(self.metadata),
            forked_epoch=self._forked_epoch,
        )

    def _on_sealed(self, message: SealedLog, now: float) -> None:
        """Collect a seal, and name the next leader when enough have arrived.

        Each fit replica gets time to reply, because a sealed one may have been rolled back without knowing.
        """
        if message.follows is not None and last_leadership(self.metadata) not in (message.follows, None):
            return  # the sender's log belongs to another history
        if not self._seals:
            self._first_seal_at = now
        # A second seal from one sender means that a resend interval has passed.
        has_waited, self._seals[message.sender] = message.sender in self._seals, message
        if not is_majority([it.sender for it in self._seals.values() if not it.is_unchecked], self.metadata.copies):
            has_waited &= now >= self._first_seal_at + _UNCHECKED_WAIT_S
        have_all_replied = all(it in self._seals for it in self.metadata.copies if it in self._health.fit)
        if (have_all_replied or has_waited) and (best := self._longest_sealed()):
            self._name_leader(best)

    def _longest_sealed(self) -> SealedLog | None:
        """Return the next leader, or None while the seals do not suffice.

        The longest log holds every committed batch if a majority is sealed and intact, and if it reaches `committed`.
        Once all replicas are sealed, the longest log leads even without that proof.

        For example, A and B commit batch 9 while C is down. A dies, and B is rolled back to batch 7. B and C are a
        majority, but the seal waits for A, because B is untrusted or `committed` names batch 9.
        """
        if not is_majority(self._seals, self.metadata.copies):
            return None
        best = max(self._seals.values(), key=lambda it: (it.end, it.sender in self._health.fit, it.sender == self.me))
        intact = [it.sender for it in self._seals.values() if not it.trust or 0 < it.forked_epoch <= best.end[0]]
        is_safe = is_majority(intact, self.metadata.copies)
        is_last_resort = len(self._seals) == len(self.metadata.copies)  # waiting cannot bring a longer log
        self.is_seal_blocked = not (is_last_resort or (is_safe and best.end >= self.metadata.committed))
        return None if self.is_seal_blocked else best

    def _name_leader(self, best: SealedLog) -> None:
        """Propose `best` as the leader. Record an incident if its log may lack acknowledged writes."""
        metadata = self.metadata
        lost = sum(it.trust == Trust.ROLLED_BACK for it in self._seals.values())
        if (
            best.end < metadata.committed or 2 * lost > len(metadata.copies)
        ) and self._reported_epoch != metadata.epoch:
            self._reported_epoch = metadata.epoch
            self._write(
                LogWrite(metadata.uid, [], incident=Incident(metadata.name, "rolled_back", metadata.epoch, best.end[1]))
            )
        committed = min(metadata.committed, best.end)
        named = metadata.next_version(
            leader=best.sender, boot=best.boot, sealed=best.end[1], committed=committed, heir=""
        )
        self._host.propose(named)

    # -- the leader

    def _should_replicate_to(self, replica: str) -> bool:
        """Return whether to replicate to a follower. A full disk is skipped while the fit replicas are a majority."""
        health = self._health
        return replica in health.up and not (replica in health.full and is_majority(health.fit, self.metadata.copies))

    def _fastest(self) -> list[str] | None:
        """Return just enough followers for a majority with the leader, or None if that majority is in doubt."""
        previous, needed = self.last - 1, len(self.metadata.copies) // 2
        if self.metadata.moving_to or self.synced < previous:
            return None
        fit = self._health.fit
        ready = [
            replica
            for replica, it in self._followers.items()
            if it.match == previous and not it.round and replica in fit
        ]
        return ready[:needed] if len(ready) >= needed else None

    def _is_due(self, replica: str, follower: _Follower) -> bool:
        """Return whether to send to a follower now. Outside the fastest majority, small batches wait for `tick`."""
        return self._eager is None or replica in self._eager or self.last - follower.match >= _SMALL_TAIL_MAX // 2

    def _begin_round(self, follower: _Follower, now: float) -> None:
        follower.round = self._rounds = self._rounds + 1
        follower.due_at = now + _RESEND_S_MAX

    def _replicate_to(self, replica: str, follower: _Follower, now: float) -> None:
        """Begin a round that sends a follower its missing batches, from memory or from the disk."""
        if follower.round or follower.match >= self.last or not self._should_replicate_to(replica):
            return
        self._begin_round(follower, now)
        missing = self.last - follower.match
        # A follower that has not replied yet gets the tail. Its reply then shows where its log ends.
        if not follower.version or missing <= len(self._tail):
            self._send(replica, follower, self._tail[-missing:], now)
        else:
            self._host.fetch(self, replica, follower.round, follower.match, follower.applied)

    def _send(
        self, replica: str, follower: _Follower, batches: list[LogBatch], now: float, base: LogBase | None = None
    ) -> None:
        after = self._position(batches[0].index - 1 if batches else base.header.index if base else self.last)
        size = sum(len(it.events) + len(it.changes) for it in batches)
        size += sum(map(len, base.state.values())) if base else 0
        follower.due_at = now + max(follower.backoff_s, self.reply_s) + size / _SLOW_BYTES_PER_S
        follower.commit_sent = self.commit
        metadata = self.metadata if follower.version < self.metadata.version else None
        message = Replicate(*self._header(), follower.round, after, self.commit, batches, base, metadata, self._boot)
        self._host.send(replica, message)

    def _on_replicated(self, message: Replicated, now: float) -> None:
        if not self.is_round_open(message.sender, message.round):
            return
        follower = self._followers[message.sender]
        # One leader wrote each epoch, so two logs are equal up to the shorter end of an epoch that both have.
        shared = (min(end, self._ends.get(epoch, -1)) for epoch, end in message.ends.items())
        follower.match = max(shared, default=-1)
        follower.round, follower.version, follower.backoff_s = 0, message.version, _RESEND_S
        follower.applied = message.applied
        if message.round:
            if follower.match < follower.last_match:
                # True: the follower has lost batches that it had acknowledged.
                self._host.on_lagging(self, message.sender, True)
            follower.last_match = follower.match
        self._advance_commit()
        if self._is_due(message.sender, follower):
            self._replicate_to(message.sender, follower, now)

    def _majority_index(self, replicas: tuple[str, ...]) -> int:
        """Return the highest index that a majority of `replicas` has on disk."""
        indexes = sorted(
            [self.synced if replica == self.me else self._followers[replica].match for replica in replicas]
        )
        return indexes[(len(replicas) - 1) // 2]

    def _advance_commit(self) -> None:
        index = self._majority_index(self.metadata.copies)
        if self._is_joint:
            index = min(index, self._majority_index(self.metadata.moving_to))
        if index > self.metadata.sealed:  # an earlier epoch's batch is safe only below a committed batch of this epoch
            self.commit = max(self.commit, index)
        self._host.on_commit(self)

    def _record_commit(self, now: float, every_s: float) -> bool:
        """Write the commit index to the metadata while a replica lags.

        Returns:
            Whether a replica lacks a committed batch that the metadata does not cover yet.
        """
        metadata = self.metadata
        held = min(
            (it.last_match for replica, it in self._followers.items() if replica in metadata.copies),
            default=self.commit,
        )
        # `held` is the index that all voting followers have. Batch `sealed + 1` only opens the epoch.
        if self.commit <= max(held, metadata.sealed + 1, metadata.committed[1]):
            self._lagged = 0
            return False
        if now >= self._record_commit_at:
            # A replica lags if it is down, or still lacks a batch that was committed at the previous check.
            is_lagging = (self._lagged and held < self._lagged) or not self._health.up.issuperset(metadata.copies)
            self._lagged, self._record_commit_at = self.commit, now + (every_s if is_lagging else _RESEND_S_MAX / 4)
            if is_lagging:
                self._host.propose(metadata.next_version(committed=self._position(self.commit)))
        return True

    def _tick_repair(self, now: float) -> bool:
        """Move the log to the wanted replicas: list them, fill them, then switch to them.

        Return whether a move is due.
        """
        metadata = self.metadata
        wanted = wanted_replicas(metadata, self._health)
        self._pause_for_growth(len(metadata.copies) < REPLICAS_DEFAULT <= len(wanted), now)
        target = () if set(wanted) == set(metadata.copies) else wanted
        if not target and not metadata.moving_to:
            return False
        if self.commit > metadata.sealed and now >= (self._propose_at or 0.0):
            self._propose_at = now + _RESEND_S
            if target != metadata.moving_to:
                self._host.propose(metadata.next_version(moving_to=target))
            elif self._may_switch():
                # Record the commit index, because a new replica may be rolled back to before it was filled.
                self._host.propose(
                    msgspec.structs.replace(with_move_finished(metadata), committed=self._position(self.commit))
                )
        return True

    def _pause_for_growth(self, is_growing: bool, now: float) -> None:
        """Pause appends briefly while the log grows to three replicas, because its users rely on all three nodes."""
        if not is_growing:
            self._growth_began_at = None
        elif self._growth_began_at is None:
            self._growth_began_at = now
        was_waiting = self._awaits_replicas
        self._awaits_replicas = self._growth_began_at is not None and now < self._growth_began_at + _GROWTH_PAUSE_S
        if was_waiting and not self._awaits_replicas:
            self._host.on_commit(self)

    def _may_switch(self) -> bool:
        """Return whether `moving_to` may replace the replicas.

        Once the new replicas have caught up, each commit needs a majority of both sets, because the proposal may
        succeed without this leader's knowledge.
        """
        metadata = self.metadata
        if all(each.match >= each.goal for replica, each in self._followers.items() if replica not in metadata.copies):
            self._is_joint = True
        return self._is_joint and self._majority_index(metadata.moving_to) >= self.commit
