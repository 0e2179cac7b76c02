"""Log replication at the leader: what each follower is sent, and how its replies are handled.

Nothing here decides what is committed. `fdn.consensus.raft.progress` describes a follower's three states; see also
dissertation sections 3.5, 5.3 and 10.2.

A commit needs only a majority. During a streak of quick commits, appends to a follower outside the latest majority are
*deferred*: it gets one append every `defer_s`, with all new entries. With each such append the follower can still be
among the first to reply, so the fastest followers stay in the majority. To the protocol, a deferred append looks like a
slow network.

A witness gets no entries. While the responsive voters with data are a majority, it gets only heartbeats. Every
committed entry is then on a majority of disks with data, and survives the loss of half of those voters. When too few
respond, the leader asks the witness to *attest* the index that lacks only its acknowledgement: the witness installs an
empty snapshot at that index. From then on it refuses its vote to a candidate with a shorter log, as any voter does. To
the rest of the protocol it is an ordinary voter that is usually very slow, so Raft's proof still applies.
"""

import math
from collections.abc import Callable, Collection, Iterable
from typing import Final

import blake3

from fdn.consensus.identity import LogIndex, NodeId
from fdn.consensus.raft.interface import ChunkRead, ProgressState, ReadChunk
from fdn.consensus.raft.messages import (
    KEEP_ALIVE,
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    InstallSnapshot,
    InstallSnapshotReply,
    SnapshotState,
)
from fdn.consensus.raft.progress import Progress
from fdn.consensus.raft.quorum import quorum_value
from fdn.consensus.raft.snapshots import SnapshotTransfer
from fdn.consensus.raft.state import RaftState

__all__ = ("Replication",)

# The digest of the empty snapshot that a witness installs.
_NO_DATA: Final = blake3.blake3().digest()
_REPLICATE: Final = ProgressState.REPLICATE
_DEFERRED_ENTRIES_MAX: Final = 32  # a batch of this size is worth a message
_STREAK_GAP_FACTOR: Final = 10  # a gap of this many times `defer_s` between commits ends a streak


class Replication:
    """The replication progress of all other members.

    Attributes:
        followers: By node; in the order of their names, so that a run can be replayed.
        due_at: When `send_appends` has deferred messages to send; infinity if it has none.
    """

    def __init__(self, state: RaftState, unreachable: Collection[NodeId] = ()) -> None:
        self._state = state
        self.followers: dict[NodeId, Progress] = {}
        self.due_at = math.inf
        self._committed_at = -math.inf
        self._streak = 0  # recent commits within `defer_s` of the previous one, less the slower ones
        self._round = 0  # the latest heartbeat round
        self.configure()
        for node in unreachable & self.followers.keys():
            self.followers[node].is_lost = True

    def configure(self) -> None:
        """Follow a new configuration.

        A removed member is sent that configuration before it is dropped (`drop_removed`).
        """
        members = self._state.configuration.members - {self._state.me}
        for node, progress in self.followers.items():
            progress.is_leaving = node not in members
        for node in sorted(members - self.followers.keys()):
            self.followers[node] = Progress(LogIndex(self._state.log.last_index + 1), self._state.now)
        for node in self._state.configuration.witnesses:
            if node in members:
                self.followers[node].is_witness = True
        self.followers = dict(sorted(self.followers.items()))

    def drop_removed(self) -> None:
        """Drop the removed members after a last append, because the configuration without them is committed."""
        for node in [node for node, progress in self.followers.items() if progress.is_leaving]:
            progress = self.followers.pop(node)
            if not progress.is_witness:
                self._append(node, progress)

    def match_index(self, node: NodeId) -> LogIndex:
        """Return the index up to which a voter has the log on disk. For the leader, that is its own stable index."""
        if node == self._state.me:
            return self._state.durability.stable_index
        return self.followers[node].match_index

    # -- appends

    def send_appends(self) -> None:
        """Send each follower the entries that it lacks and that fit its window, unless they are deferred."""
        self.due_at = math.inf
        for node, progress in self.followers.items():
            if progress.is_witness:
                self._attest(node, progress)
            elif progress.state is _REPLICATE:
                self._replicate(node, progress)
            elif progress.state is ProgressState.PROBE and not progress.is_paused:
                self._append(node, progress)

    def on_committed(self, index: LogIndex) -> None:
        """Update the streak of commits, and note which followers made the majority."""
        now, settings = self._state.now, self._state.settings
        gap_s = now - self._committed_at
        if gap_s < settings.defer_s:
            # The cap bounds how many slow commits it takes to stop deferring.
            self._streak = min(self._streak + 1, 2 * settings.defer_after_commits)
        else:  # one slow commit does not end the streak: a busy machine delays some, and needs the saving most
            self._streak = max(0, self._streak - 1) if gap_s < _STREAK_GAP_FACTOR * settings.defer_s else 0
        self._committed_at = now
        for progress in self.followers.values():
            progress.is_needed = progress.match_index >= index or self._streak < settings.defer_after_commits

    def cancel_deferral(self, node: NodeId) -> None:
        """Let the next `send_appends` send this follower's deferred entries."""
        if node in self.followers:
            self.followers[node].sent_at = -math.inf

    def _replicate(self, node: NodeId, progress: Progress) -> None:
        """Fill a follower's window with appends, or defer them. A new commit index alone also causes an append."""
        state = self._state
        last_index, settings, now = state.log.last_index, state.settings, state.now
        if progress.next_index <= last_index:
            is_urgent = progress.is_needed or last_index - progress.next_index >= _DEFERRED_ENTRIES_MAX
            due_at = now if is_urgent else progress.sent_at + settings.defer_s
        elif progress.commit_sent < state.commit_index:
            # Only the commit index is new. During a streak it waits up to `defer_s` for an append to carry it.
            is_lone = self._streak < settings.defer_after_commits
            due_at = now if is_lone else min(progress.due_at, now + settings.defer_s)
        else:
            return
        if due_at > now:
            progress.due_at = due_at
            if due_at < self.due_at:
                self.due_at = due_at
            return
        # `_append` does the work: it sends one batch, and advances `next_index`.
        while not progress.is_full(settings) and self._append(node, progress) and progress.next_index <= last_index:
            pass

    def _append(self, node: NodeId, progress: Progress) -> bool:
        """Send one append, which may be empty. If the entries are compacted, start a snapshot and return False."""
        log, settings = self._state.log, self._state.settings
        prev_index = LogIndex(progress.next_index - 1)
        prev_term = log.term_at(prev_index)
        if prev_term is None:
            self._begin_snapshot(node, progress)
            return False
        entries = log.batch(progress.next_index, log.last_index, settings.append_bytes_max, settings.append_entries_max)
        commit_index = self._state.commit_index
        self._state.send(node, AppendEntries(self._state.term, prev_index, prev_term, commit_index, entries))
        progress.commit_sent = commit_index
        # If a later heartbeat round is answered before a probe, the probe counts as lost.
        progress.paused_in = self._round
        progress.due_at = math.inf
        if entries:
            progress.sent_at = self._state.now
            size = log.bytes_between(entries[0].index, entries[-1].index)
            progress.on_sent(entries[-1].index, size)
        elif progress.state is ProgressState.PROBE:
            progress.is_paused = True
        return True

    def _append_without_entries(self, node: NodeId, progress: Progress) -> None:
        """Send an empty append, which checks the follower's position and takes no space in its window."""
        prev_index = LogIndex(progress.next_index - 1)
        prev_term = self._state.log.term_at(prev_index)
        if prev_term is None:
            # the log was compacted while replies were lost; `send_appends` decides what to send
            progress.become_probe()
        else:
            self._state.send(node, AppendEntries(self._state.term, prev_index, prev_term, self._state.commit_index))

    def _attest(self, node: NodeId, progress: Progress) -> None:
        """Ask a witness to attest an index, if nothing can be committed without it.

        One request is in flight at a time.
        """
        state = self._state
        if progress.is_paused or progress.is_leaving or self._has_data_majority():
            return
        configuration, last_index = state.configuration, state.log.last_index
        # The index that a majority would hold if the witness acknowledged the whole log.
        index = quorum_value(
            configuration, lambda it: last_index if it in configuration.witnesses else self.match_index(it)
        )
        if index <= state.commit_index or state.log.term_at(index) != state.term:
            return
        if node in state.log.configuration_at(index).members:
            state.send(node, InstallSnapshot(state.term, state.log.snapshot_at(index, 0, _NO_DATA)))
            progress.is_paused, progress.paused_in = True, self._round

    def _has_data_majority(self) -> bool:
        """Return whether the responsive voters are a majority without the witness."""
        configuration = self._state.configuration
        return all(
            2 * sum(node not in configuration.witnesses and self._is_responsive(node) for node in half) > len(half)
            for half in configuration.halves
        )

    def _is_responsive(self, node: NodeId) -> bool:
        if node == self._state.me:
            return True
        progress = self.followers[node]
        return not progress.is_lost and self._state.now - progress.heard_at < self._state.settings.election_timeout_s

    def on_reply(self, node: NodeId, reply: AppendEntriesReply) -> bool:
        """Handle the reply to an append. Return whether the follower's match index has advanced."""
        progress = self.followers[node]
        progress.priority = reply.priority
        if reply.rejected:
            if progress.state is not ProgressState.SNAPSHOT and not progress.is_stale_rejection(reply.prev_index):
                hinted_index, _ = self._state.log.hint(reply.hint_index, reply.hint_term)
                # Only a forged or confused reply has a hint above the rejected index. Never move forward.
                progress.on_rejected(LogIndex(min(hinted_index + 1, max(reply.prev_index, 1))))
            return False
        if reply.match_index > self._state.log.last_index:
            return False  # from before our restart; no correct follower holds more than we sent
        has_advanced = progress.on_accepted(reply.match_index)
        if progress.is_witness:
            progress.become_probe()  # its position is known, and it never gets entries
        transfer = progress.transfer
        if transfer is not None and reply.match_index >= min(transfer.snapshot.index, self._state.log.base_index):
            progress.become_replicate()  # if we compacted further meanwhile, the next snapshot follows
        return has_advanced

    # -- heartbeats

    def broadcast_heartbeat(
        self, round_: int, rank: Callable[[NodeId], int], lease_s: float, pause_s: Callable[[NodeId], float]
    ) -> None:
        self._round = round_
        for node, progress in self.followers.items():
            # A follower does not verify this commit index, so it must not exceed the follower's match index.
            commit_index = min(self._state.commit_index, progress.match_index)
            heartbeat = Heartbeat(self._state.term, commit_index, round_, rank(node), lease_s, pause_s=pause_s(node))
            self._state.send(node, heartbeat)

    def send_keep_alive(self, node: NodeId, rank: int, pause_s: float) -> None:
        """Send a heartbeat that carries no commit index, and gets no reply."""
        self._state.send(node, Heartbeat(self._state.term, LogIndex(0), KEEP_ALIVE, rank, pause_s=pause_s))

    def on_heartbeat_reply(self, node: NodeId, round_: int, priority: int) -> None:
        """Record a heartbeat reply. If the follower is behind, an append or its reply may be lost, so send another."""
        progress = self.followers[node]
        progress.round = max(progress.round, round_)
        progress.priority = priority
        match progress.state:
            case ProgressState.PROBE:
                # A reply to a heartbeat that is later than the probe shows that the probe, or its reply, is lost.
                progress.is_paused = progress.is_paused and round_ <= progress.paused_in
            case ProgressState.REPLICATE if progress.match_index < progress.next_index - 1:
                self._append_without_entries(node, progress)
            case _:
                pass

    def ranks(self) -> dict[NodeId, int]:
        """Return the order in which voters should campaign if this leader falls silent. See `ElectionTimer`."""
        commit_index = self._state.commit_index
        voters = [(node, it) for node, it in self.followers.items() if self._state.configuration.may_lead(node)]
        # Voters with all committed entries come first; then higher priority, longer log, and node id decide.
        voters.sort(key=lambda it: (it[1].match_index < commit_index, -it[1].priority, -it[1].match_index, it[0]))
        return {node: rank for rank, (node, _) in enumerate(voters)}

    def on_connection_lost(self, node: NodeId) -> None:
        """Treat the appends in flight to a follower as lost."""
        progress = self.followers[node]
        progress.is_lost = True
        match progress.state:
            case ProgressState.PROBE:
                progress.is_paused = False  # probe again at the same index
            case ProgressState.REPLICATE:
                progress.become_probe()
            case _:
                pass

    # -- snapshots

    def _begin_snapshot(self, node: NodeId, progress: Progress) -> None:
        snapshot = self._state.log.snapshot
        if self._state.now < progress.retry_at:
            return
        if node not in snapshot.configuration.members:
            # The follower would refuse a snapshot that does not list it as a member. Take a newer one.
            if node in self._state.log.configuration_at(self._state.applied_index).members:
                self._state.take_snapshot()
            return
        progress.become_snapshot(SnapshotTransfer(snapshot, self._state.now))
        self._offer(node, progress)

    def _offer(self, node: NodeId, progress: Progress) -> None:
        """Send an `InstallSnapshot` without data, to which the follower replies with the offset that it needs."""
        transfer = progress.transfer
        assert transfer is not None
        transfer.deadline = self._state.now + self._state.settings.snapshot_chunk_timeout_s
        # `reading` is the offset of the chunk last requested from the driver. Clearing it lets that offset be requested
        # again.
        transfer.reading = None
        self._state.send(node, InstallSnapshot(self._state.term, transfer.snapshot))

    def on_snapshot_reply(self, node: NodeId, reply: InstallSnapshotReply) -> None:
        """Request the chunk that the follower wants from the driver, or back off if the follower has refused."""
        progress = self.followers[node]
        transfer = progress.transfer
        if transfer is None or reply.index != transfer.snapshot.index or reply.offset >= transfer.snapshot.size:
            return
        if reply.state is SnapshotState.REFUSED:
            self._abort_snapshot(progress)
            return
        if reply.offset == transfer.reading:
            return  # a duplicate reply
        settings = self._state.settings
        transfer.deadline = self._state.now + settings.snapshot_chunk_timeout_s
        transfer.reading = reply.offset
        length = min(settings.snapshot_chunk_bytes, transfer.snapshot.size - reply.offset)
        self._state.emit(ReadChunk(node, transfer.snapshot, reply.offset, length))

    def on_chunk_read(self, chunk: ChunkRead) -> None:
        progress = self.followers.get(chunk.peer)
        transfer = progress.transfer if progress is not None else None
        if (
            progress is None
            or transfer is None
            or (transfer.snapshot.index, transfer.reading)
            != (
                chunk.index,
                chunk.offset,
            )
        ):
            return
        # The snapshot no longer exists on our disk.
        if not chunk.data:
            self._abort_snapshot(progress)
            return
        transfer.deadline = self._state.now + self._state.settings.snapshot_chunk_timeout_s
        message = InstallSnapshot(self._state.term, transfer.snapshot, chunk.offset, chunk.data)
        self._state.send(chunk.peer, message)

    def _abort_snapshot(self, progress: Progress) -> None:
        progress.retry_at = self._state.now + self._state.settings.snapshot_chunk_timeout_s
        progress.become_probe()
        progress.is_paused = True  # until the next heartbeat reply, which paces the retries

    # -- time

    def on_tick(self) -> None:
        for node, progress in self.followers.items():
            if progress.transfer is not None and self._state.now >= progress.transfer.deadline:
                self._offer(node, progress)

    def deadlines(self) -> Iterable[float]:
        return (it.transfer.deadline for it in self.followers.values() if it.transfer is not None)
