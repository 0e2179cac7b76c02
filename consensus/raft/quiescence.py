"""Quiescence: an idle leader sends as few messages as its timely replacement allows. T is `election_timeout_s`.

The idea is that of CockroachDB's quiescent ranges and TiKV's hibernating regions. Those leave a silent leader to a
failure detector, which takes seconds. Here the followers must notice one within T, so a few of them keep listening.

A quiescent leader begins a heartbeat round only every `quiescent_round_s`, and for a read. Between rounds, it sends a
*keep-alive* every T/2: a heartbeat of round 0, which gets no reply. Only the *sentinels* get it. They are the
first-ranked voters, and with the leader they are a majority. So each majority that could elect a successor has one.

Each heartbeat announces when the next is due. A follower whose heartbeat is overdue sends `Unquiesce` to all members.
A running leader then resumes its heartbeats, and keeps its followers. Otherwise the election begins as early as in a
busy group; see `fdn.consensus.raft.election_timer`.

Quiescence changes only timers, so safety does not depend on it. A read needs a round as ever, and a leader that wants a
lease is not idle. The group quiesces only while every member has agreed, holds the whole log, and replies. A lagging,
restarted or lost member therefore gets the usual heartbeats, whose replies drive its repair.

A follower that has replied to the latest round owes nothing, so its silence does not count against it. A leader that
hears nobody notices that at its next round or request, and steps down T later.
"""

from collections.abc import Mapping

from fdn.consensus.identity import NodeId
from fdn.consensus.raft.interface import ProgressState
from fdn.consensus.raft.progress import Progress
from fdn.consensus.raft.replication import Replication
from fdn.consensus.raft.state import RaftState

__all__ = ("Quiescence",)


class Quiescence:
    """Decides whether a leader is quiescent, and when each follower gets its next heartbeat.

    Attributes:
        is_active: Whether the latest round has told the followers to quiesce.
    """

    def __init__(self, state: RaftState, replication: Replication) -> None:
        self._state = state
        self._replication = replication
        self.is_active = False
        self._busy_at = state.now
        # The number and start of the latest round, and the end of the log at that time.
        self._round = 0
        self._round_at = state.now
        self._last_index = state.log.last_index
        self._sentinels: dict[NodeId, int] = {}  # with their ranks

    def on_round(self, number: int, ranks: Mapping[NodeId, int], *, is_idle: bool) -> None:
        """Decide whether the round that begins now is a quiescent one. `ranks` is in ascending order."""
        state = self._state
        self.excuse_silence()
        is_unchanged = is_idle and self._last_index == state.log.last_index
        if not is_unchanged or not all(map(self._is_ready, self._replication.followers.values())):
            self.on_activity()
        self._round = number
        self._round_at = state.now
        self._last_index = state.log.last_index
        self.is_active = 0 < state.settings.quiescent_round_s <= state.now - self._busy_at
        if self.is_active:
            self._sentinels = dict(list(ranks.items())[: len(state.configuration.voters) // 2])

    def on_activity(self) -> None:
        """Keep the rounds of the next `quiescent_round_s` from being quiescent."""
        self._busy_at = self._state.now

    def _is_ready(self, progress: Progress) -> bool:
        """Return whether a follower has agreed to quiesce, lacks no entry, and is not late with a reply."""
        state = self._state
        has_log = progress.state is ProgressState.REPLICATE and progress.match_index == state.log.last_index
        is_prompt = progress.round == self._round or state.now - progress.heard_at < state.settings.heartbeat_interval_s
        return progress.can_quiesce and not progress.is_lost and (has_log or progress.is_witness) and is_prompt

    def excuse_silence(self) -> None:
        """While quiescent, count each follower that has replied to the latest round as just heard."""
        if self.is_active:
            for progress in self._replication.followers.values():
                if progress.round == self._round:
                    progress.heard_at = self._state.now

    def pause_s(self, node: NodeId) -> float:
        """Return the longest time until a follower's next heartbeat; 0 unless the leader is quiescent."""
        if not self.is_active:
            return 0.0
        return self._keep_alive_s if node in self._sentinels else self._state.settings.quiescent_round_s

    def next_heartbeat_at(self) -> float:
        """Return when the next round or keep-alive is due, after one was sent now."""
        if not self.is_active:
            return self._state.now + self._state.settings.heartbeat_interval_s
        return min(self._state.now + self._keep_alive_s, self._next_round_at)

    def needs_round(self) -> bool:
        """Return whether the heartbeat that is due must be a round, and not a keep-alive."""
        if not self.is_active or self._state.now >= self._next_round_at:
            return True
        return any(it.round != self._round or not it.can_quiesce for it in self._replication.followers.values())

    def send_keep_alives(self) -> None:
        for node, rank in self._sentinels.items():
            self._replication.send_keep_alive(node, rank, self._keep_alive_s)

    @property
    def _keep_alive_s(self) -> float:
        return self._state.settings.election_timeout_s / 2

    @property
    def _next_round_at(self) -> float:
        return self._round_at + self._state.settings.quiescent_round_s
