"""Log replication at the leader: what each follower is sent, and how its answers are handled.

Nothing here decides what is committed. See `progress` for the three ways of sending, dissertation sections 3.5, 5.3 and
10.2 for why.

A commit needs only a majority. During a streak of quick commits, a follower that the latest one did not need gets one
append every `defer_s`, with all entries since. Each such append is a race that the follower can win, so the fastest
followers stay the needed ones. To the protocol a deferred append is a slow network.

A witness gets no entries. While enough voters with data answer, nothing is sent to it but heartbeats, so what is
committed is on a majority's worth of disks that hold data, and survives half of them. When they are too few, it is
asked to attest to what needs no more than its acknowledgement to be committed: to install a snapshot without data at
that index. From then on it refuses its vote to a candidate that holds less, as any voter does. To the rest of the
protocol it is a voter like others that is very slow most of the time, so nothing else needs a proof.
"""

import math
from collections.abc import Callable, Collection, Iterable
from typing import Final

import blake3

from fdn.consensus.identity import LogIndex, NodeId
from fdn.consensus.raft.interface import ChunkRead, ProgressState, ReadChunk
from fdn.consensus.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    InstallSnapshot,
    InstallSnapshotReply,
    SnapshotState,
)
from fdn.consensus.raft.progress import Progress
from fdn.consensus.raft.quorum import agreed
from fdn.consensus.raft.snapshots import SnapshotTransfer
from fdn.consensus.raft.state import State

__all__ = ("Replication",)

_NO_DATA: Final = blake3.blake3().digest()
_REPLICATE: Final = ProgressState.REPLICATE
_DEFERRED_ENTRIES_MAX: Final = 32  # a batch of this size is worth a message
_PAUSE_DEFERS: Final = 10  # times `defer_s` without a commit, which ends a streak


class Replication:
    """The replication progress of all other members.

    Attributes:
        followers: By node; in the order of their names, so that a run can be replayed.
        due_at: When `pump` has deferred messages to send; infinity if it has none.
    """

    def __init__(self, state: State, unreachable: Collection[NodeId] = ()) -> None:
        self._state = state
        self.followers: dict[NodeId, Progress] = {}
        self.due_at = math.inf
        self._committed_at = -math.inf
        self._streak = 0  # recent commits within `defer_s` of the previous one, less the slower ones
        self._round = 0  # the last that was broadcast
        self.configure()
        for node in unreachable & self.followers.keys():
            self.followers[node].is_lost = True

    def configure(self) -> None:
        """Follow a new configuration. A removed member is sent that configuration before it is dropped (`let_go`)."""
        members = self._state.configuration.members - {self._state.me}
        for node, progress in self.followers.items():
            progress.is_leaving = node not in members
        for node in sorted(members - self.followers.keys()):
            self.followers[node] = Progress(LogIndex(self._state.log.last_index + 1), self._state.now)
        for node in self._state.configuration.witnesses:
            if node in members:
                self.followers[node].is_witness = True
        self.followers = dict(sorted(self.followers.items()))

    def let_go(self) -> None:
        """Those that are no members: the configuration that says so is committed."""
        for node in [node for node, progress in self.followers.items() if progress.is_leaving]:
            progress = self.followers.pop(node)
            if not progress.is_witness:
                self._append(node, progress)

    def match_index(self, node: NodeId) -> LogIndex:
        """What a voter holds on its disk: of ourselves, too, and then without waiting to be asked."""
        if node == self._state.me:
            return self._state.durability.stable_index
        return self.followers[node].match_index

    # -- appends

    def pump(self) -> None:
        """Send each follower what it lacks and has room for, unless that is deferred."""
        self.due_at = math.inf
        for node, progress in self.followers.items():
            if progress.is_witness:
                self._attest(node, progress)
            elif progress.state is _REPLICATE:
                self._replicate(node, progress)
            elif progress.state is ProgressState.PROBE and not progress.is_paused:
                self._append(node, progress)

    def on_committed(self, index: LogIndex) -> None:
        """Note which followers made the majority."""
        now, settings = self._state.now, self._state.settings
        gap_s = now - self._committed_at
        if gap_s < settings.defer_s:
            self._streak = min(self._streak + 1, 2 * settings.defer_after_commits)
        else:  # a busy machine delays some commits, and needs the saving most
            self._streak = max(0, self._streak - 1) if gap_s < _PAUSE_DEFERS * settings.defer_s else 0
        self._committed_at = now
        for progress in self.followers.values():
            progress.is_needed = progress.match_index >= index or self._streak < settings.defer_after_commits

    def hurry(self, node: NodeId) -> None:
        """Let the next `pump` send this follower's deferred entries."""
        if node in self.followers:
            self.followers[node].sent_at = -math.inf

    def _replicate(self, node: NodeId, progress: Progress) -> None:
        state = self._state
        last_index, settings, now = state.log.last_index, state.settings, state.now
        if progress.next_index <= last_index:
            is_urgent = progress.is_needed or last_index - progress.next_index >= _DEFERRED_ENTRIES_MAX
            due_at = now if is_urgent else progress.sent_at + settings.defer_s
        elif progress.commit_sent < state.commit_index:
            is_lone = self._streak < settings.defer_after_commits
            due_at = now if is_lone else min(progress.due_at, now + settings.defer_s)
        else:
            return
        if due_at > now:
            progress.due_at = due_at
            if due_at < self.due_at:
                self.due_at = due_at
            return
        while not progress.is_full(settings) and self._append(node, progress) and progress.next_index <= last_index:
            pass

    def _append(self, node: NodeId, progress: Progress) -> bool:
        """Send one append, with entries if there are any to send; a snapshot's offer if they are gone."""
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
        """Ask how far the follower is, with nothing that takes room in its window."""
        prev_index = LogIndex(progress.next_index - 1)
        prev_term = self._state.log.term_at(prev_index)
        if prev_term is None:
            progress.become_probe()  # compacted while its answers were lost: `pump` sees what it needs now
        else:
            self._state.send(node, AppendEntries(self._state.term, prev_index, prev_term, self._state.commit_index))

    def _attest(self, node: NodeId, progress: Progress) -> None:
        """Ask a witness to attest, if nothing can be committed without it. One question at a time."""
        state = self._state
        if progress.is_paused or progress.is_leaving or self._has_enough_data():
            return
        configuration, last_index = state.configuration, state.log.last_index
        index = agreed(configuration, lambda it: last_index if it in configuration.witnesses else self.match_index(it))
        if index <= state.commit_index or state.log.term_at(index) != state.term:
            return
        if node in state.log.configuration_at(index).members:
            state.send(node, InstallSnapshot(state.term, state.log.snapshot_at(index, 0, _NO_DATA)))
            progress.is_paused, progress.paused_in = True, self._round

    def _has_enough_data(self) -> bool:
        """Whether a majority can be had without the witness."""
        configuration = self._state.configuration
        return all(
            2 * sum(node not in configuration.witnesses and self._answers(node) for node in half) > len(half)
            for half in configuration.halves
        )

    def _answers(self, node: NodeId) -> bool:
        if node == self._state.me:
            return True
        progress = self.followers[node]
        return not progress.is_lost and self._state.now - progress.heard_at < self._state.settings.election_timeout_s

    def on_reply(self, node: NodeId, reply: AppendEntriesReply) -> bool:
        """An answer to an append. Returns whether the follower holds more than was known."""
        progress = self.followers[node]
        progress.priority = reply.priority
        if reply.rejected:
            if progress.state is not ProgressState.SNAPSHOT and not progress.is_stale_rejection(reply.prev_index):
                agreed_at, _ = self._state.log.hint(reply.hint_index, reply.hint_term)
                # The hint may lie above what was rejected only in a forged or confused answer: never go forward.
                progress.on_rejected(LogIndex(min(agreed_at + 1, max(reply.prev_index, 1))))
            return False
        if reply.match_index > self._state.log.last_index:
            return False  # from before our restart; no correct follower holds more than we sent
        is_news = progress.on_accepted(reply.match_index)
        if progress.is_witness:
            progress.become_probe()  # where it stands is known, and entries never follow
        transfer = progress.transfer
        if transfer is not None and reply.match_index >= min(transfer.snapshot.index, self._state.log.base_index):
            progress.become_replicate()  # if we compacted further meanwhile, the next snapshot follows
        return is_news

    # -- heartbeats

    def broadcast_heartbeat(self, round_: int, rank: Callable[[NodeId], int], lease_s: float) -> None:
        self._round = round_
        for node, progress in self.followers.items():
            # A follower takes the commit index on trust, so it must not reach past what we know it to hold.
            commit_index = min(self._state.commit_index, progress.match_index)
            self._state.send(node, Heartbeat(self._state.term, commit_index, round_, rank(node), lease_s))

    def on_heartbeat_reply(self, node: NodeId, round_: int, priority: int) -> None:
        """The follower is there. If it is behind, an append or its answer may be lost: one is sent again."""
        progress = self.followers[node]
        progress.round = max(progress.round, round_)
        progress.priority = priority
        match progress.state:
            case ProgressState.PROBE:
                progress.is_paused = progress.is_paused and round_ <= progress.paused_in
            case ProgressState.REPLICATE if progress.match_index < progress.next_index - 1:
                self._append_without_entries(node, progress)
            case _:
                pass

    def ranks(self) -> dict[NodeId, int]:
        """Return the order in which voters should campaign if this leader falls silent. `election` explains why."""
        commit_index = self._state.commit_index
        voters = [(node, it) for node, it in self.followers.items() if self._state.configuration.may_lead(node)]
        voters.sort(key=lambda it: (it[1].match_index < commit_index, -it[1].priority, -it[1].match_index, it[0]))
        return {node: rank for rank, (node, _) in enumerate(voters)}

    def on_connection_lost(self, node: NodeId) -> None:
        """What was on the way is lost."""
        progress = self.followers[node]
        progress.is_lost = True
        match progress.state:
            case ProgressState.PROBE:
                progress.is_paused = False  # and where to look is as good a guess as before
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
            # It would refuse: as far as that snapshot tells, it is a stranger. A newer one knows it.
            if node in self._state.log.configuration_at(self._state.applied_index).members:
                self._state.take_snapshot()
            return
        progress.become_snapshot(SnapshotTransfer(snapshot, self._state.now))
        self._offer(node, progress)

    def _offer(self, node: NodeId, progress: Progress) -> None:
        transfer = progress.transfer
        assert transfer is not None
        transfer.deadline = self._state.now + self._state.settings.snapshot_chunk_timeout_s
        transfer.reading = None
        self._state.send(node, InstallSnapshot(self._state.term, transfer.snapshot))

    def on_snapshot_reply(self, node: NodeId, reply: InstallSnapshotReply) -> None:
        """Send the piece that the follower wants, or give up for a while."""
        progress = self.followers[node]
        transfer = progress.transfer
        if transfer is None or reply.index != transfer.snapshot.index or reply.offset >= transfer.snapshot.size:
            return
        if reply.state is SnapshotState.REFUSED:
            self._give_up(progress)
            return
        if reply.offset == transfer.reading:
            return  # a repeated answer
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
        if not chunk.data:
            self._give_up(progress)
            return
        transfer.deadline = self._state.now + self._state.settings.snapshot_chunk_timeout_s
        piece = InstallSnapshot(self._state.term, transfer.snapshot, chunk.offset, chunk.data)
        self._state.send(chunk.peer, piece)

    def _give_up(self, progress: Progress) -> None:
        progress.retry_at = self._state.now + self._state.settings.snapshot_chunk_timeout_s
        progress.become_probe()
        progress.is_paused = True  # until a heartbeat's answer: no faster than those, whatever is wrong

    # -- time

    def on_tick(self) -> None:
        for node, progress in self.followers.items():
            if progress.transfer is not None and self._state.now >= progress.transfer.deadline:
                self._offer(node, progress)

    def deadlines(self) -> Iterable[float]:
        return (it.transfer.deadline for it in self.followers.values() if it.transfer is not None)
