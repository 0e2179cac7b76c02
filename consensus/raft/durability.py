"""Tracks Raft's pending disk writes, and holds back the messages that depend on them.

The driver writes while the core goes on, so several writes may be in flight. Each has a token, and they finish in the
order of their tokens. Three things depend on them:

- No message of a term is sent before that term and its vote are on disk (dissertation section 3.8). A node that forgot
  them could vote twice.
- No message that acknowledges entries, or requests a vote for this log, is sent before the log is on disk.
- A leader counts itself towards an entry's majority only once the entry is on its disk (section 10.2.1). An entry that
  a majority of other voters holds is committed and applied, even while the leader's own write is pending.

A pending write may be overwritten. Suppose that entries 5 and 6 of term 2 are being written when a leader of term 3
replaces them. The end of the first write then proves nothing about index 5. This holds even if a later leader has
restored the same entries, because the write in between may still destroy them. So truncation lowers the index that each
pending write makes stable. Replies wait for the newest write, not for an earlier one with the same entries.
"""

import collections

import msgspec

from fdn.consensus.identity import LogIndex
from fdn.consensus.raft.interface import Send
from fdn.consensus.raft.messages import AppendEntriesReply, HeartbeatReply, RequestVote

__all__ = ("Durability",)


class _Write(msgspec.Struct):
    token: int
    upto: LogIndex  # the log is on disk up to this index once the write is done


class Durability:
    """The pending writes, the stable end of the log, and the messages that wait for a write.

    Attributes:
        stable_index: The log is on disk up to this index.
        written_index: Writes have been issued up to this index.
    """

    def __init__(self, last_index: LogIndex) -> None:
        self.stable_index = last_index
        self.written_index = last_index
        self._issued = 0
        self._done = 0
        self._vote_token = 0  # the token of the newest write with a new term or vote
        self._pending: collections.deque[_Write] = collections.deque()
        self._held: dict[int, list[Send]] = {}

    @property
    def is_writing(self) -> bool:
        """Whether a write is in flight."""
        return self._done < self._issued

    @property
    def is_vote_stable(self) -> bool:
        """Whether the newest term and vote that were written are on the disk."""
        return self._vote_token <= self._done

    def on_truncate(self, first: LogIndex) -> None:
        """Record that all entries from `first` on were replaced."""
        last = LogIndex(first - 1)
        self.stable_index = min(self.stable_index, last)
        self.written_index = min(self.written_index, last)
        for write in self._pending:
            write.upto = min(write.upto, last)

    def issue(self, upto: LogIndex, *, vote: bool) -> int:
        """Return the token of a new write that makes the log stable up to `upto`, and with `vote` also the vote."""
        self._issued += 1
        self._pending.append(_Write(self._issued, upto))
        self.written_index = upto
        if vote:
            self._vote_token = self._issued
        return self._issued

    def on_persisted(self, token: int) -> list[Send]:
        """Record that this write and all earlier ones are done. Return the messages that waited for them, in order."""
        token = min(token, self._issued)
        while self._pending and self._pending[0].token <= token:
            self.stable_index = max(self.stable_index, self._pending.popleft().upto)
        self._done = max(self._done, token)
        ready: list[Send] = []
        for held in sorted(self._held):
            if held <= self._done:
                ready += self._held.pop(held)
        return ready

    def hold(self, send: Send, *, log: bool) -> bool:
        """Hold a message back until the state that it reports is on disk. Return False if it may be sent now.

        Args:
            send: The message.
            log: Whether the message depends on the log, and not only on term and vote.
        """
        token = self._issued if log else self._vote_token
        if token <= self._done:
            return False
        waiting = self._held.setdefault(token, [])
        # A newer reply supersedes earlier ones. Without this, they would pile up while the disk hangs.
        if waiting:
            waiting[:] = [it for it in waiting if not _is_superseded(it, send)]
        waiting.append(send)
        return True

    def drop_candidacy(self) -> None:
        """Drop held `RequestVote` messages: they are obsolete, and may name entries that are truncated next."""
        for token, waiting in self._held.items():
            self._held[token] = [it for it in waiting if not isinstance(it.message, RequestVote)]


def _is_superseded(held: Send, by: Send) -> bool:
    """Return whether the reply `by` makes the reply `held` redundant."""
    match held.message, by.message:
        case HeartbeatReply() as old, HeartbeatReply() as new:
            return held.peer == by.peer and old.term == new.term and old.round <= new.round
        case AppendEntriesReply(rejected=False) as old, AppendEntriesReply(rejected=False) as new:
            return held.peer == by.peer and old.term == new.term and old.match_index <= new.match_index
        case _:
            return False
