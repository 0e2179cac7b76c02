"""A Raft follower's handling of its leader's messages. Dissertation sections 3.5 and 5.3.

`Raft` has already checked that the sender is the leader of the current term. Replies that report the state of the disk
are sent with `log=True`, which holds them back until the writes finish. A witness is a voter that holds no data.
"""

from collections.abc import Sequence

from fdn.consensus.identity import LogIndex, NodeId, Term
from fdn.consensus.raft.messages import (
    KEEP_ALIVE,
    AppendEntries,
    AppendEntriesReply,
    Entry,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    InstallSnapshotReply,
    SnapshotState,
)
from fdn.consensus.raft.snapshots import SnapshotReceiver
from fdn.consensus.raft.state import RaftState

__all__ = ("Follower",)


class Follower:
    """A follower's side of replication."""

    def __init__(self, state: RaftState) -> None:
        self._state = state
        # outlives the leader, so that the next leader can resume the transfer
        self._receiver: SnapshotReceiver | None = None
        self._matched = (Term(0), LogIndex(0))  # a term, and the index up to which our log matches its leader's

    def on_heartbeat(self, sender: NodeId, message: Heartbeat) -> None:
        """Take the leader's commit index, and reply to the heartbeat unless it is a keep-alive."""
        state = self._state
        if not state.is_impaired:  # after a loss of entries, the leader may think that our log is longer than it is
            state.commit(min(message.commit_index, state.log.last_index))
        if message.round == KEEP_ALIVE and message.pause_s:
            return
        can_quiesce = state.settings.quiescent_round_s > 0 and not state.is_impaired
        state.send(sender, HeartbeatReply(state.term, message.round, state.settings.priority, can_quiesce=can_quiesce))

    def on_append(self, sender: NodeId, message: AppendEntries) -> bool:
        """Append entries from the leader of the current term, or reject them with a hint.

        Returns:
            False if the entries contradict a committed entry, which no legitimate leader can cause.
        """
        state, log = self._state, self._state.log
        prev_index, entries = message.prev_index, message.entries
        if state.is_witness:
            return True  # a former witness cannot start to hold data, so it never catches up
        if prev_index < log.base_index:
            # Compacted entries were committed, so the leader has the same ones. Check only the rest.
            entries = entries[log.base_index - prev_index :]
            prev_index = log.base_index
        elif log.term_at(prev_index) != message.prev_term:
            hint_index, hint_term = log.hint(prev_index, message.prev_term)
            state.send(
                sender,
                AppendEntriesReply(
                    state.term, LogIndex(0), True, prev_index, hint_index, hint_term, state.settings.priority
                ),
            )
            return True
        if not self._append_new(entries):
            return False
        last_index = LogIndex(prev_index + len(entries))
        self._matched = max(self._matched, (state.term, last_index))
        state.commit(min(message.commit_index, last_index))
        self._accept(sender, last_index)
        return True

    def on_committed(self, index: LogIndex) -> None:
        """Take the commit index from a `ReadIndexReply`, so that the read need not wait for a commit notice."""
        term, matched_index = self._matched
        if term == self._state.term:
            self._state.commit(min(index, matched_index))

    def _append_new(self, entries: Sequence[Entry]) -> bool:
        """Append the new entries. Return False if one conflicts with a committed entry.

        Only a conflict truncates the log, never a shorter append, because an old append may arrive late.
        """
        state = self._state
        for position, entry in enumerate(entries):
            term = state.log.term_at(entry.index)
            if term == entry.term:
                continue
            if term is not None:
                if entry.index <= state.commit_index:
                    return False
                state.truncate(entry.index)
            state.append(entries[position:])
            break
        return True

    def _accept(self, sender: NodeId, match_index: LogIndex) -> None:
        state = self._state
        priority = state.settings.priority
        state.send(sender, AppendEntriesReply(state.term, match_index, priority=priority), log=True)

    def on_install_snapshot(self, sender: NodeId, message: InstallSnapshot) -> None:
        """Store a chunk of a snapshot, and restore from the snapshot once it is complete."""
        state, snapshot = self._state, message.snapshot
        if state.is_witness and snapshot.size:
            self._reply_to_snapshot(sender, snapshot.index, 0, SnapshotState.REFUSED)
            return
        if snapshot.index <= state.commit_index or state.log.term_at(snapshot.index) == snapshot.term:
            self._receiver = None
            state.commit(snapshot.index)  # a snapshot covers only committed entries, and we hold them
            self._accept(sender, state.commit_index)
            return
        if state.me not in snapshot.configuration.members:
            self._reply_to_snapshot(sender, snapshot.index, 0, SnapshotState.REFUSED)
            return
        receiver = self._receiver
        if receiver is None or receiver.snapshot != snapshot:
            receiver = self._receiver = SnapshotReceiver(snapshot)
        if receiver.on_chunk(message.offset, message.data):
            state.store_chunk(snapshot, message.offset, message.data)
        if not receiver.is_complete:
            self._reply_to_snapshot(sender, snapshot.index, receiver.offset, SnapshotState.WANTED)
            return
        self._receiver = None
        if receiver.has_valid_digest:
            state.restore(snapshot)
            self._accept(sender, snapshot.index)
        else:
            self._reply_to_snapshot(sender, snapshot.index, 0, SnapshotState.REFUSED)

    def _reply_to_snapshot(self, sender: NodeId, index: LogIndex, offset: int, snapshot_state: SnapshotState) -> None:
        self._state.send(sender, InstallSnapshotReply(self._state.term, index, offset, snapshot_state), log=True)
