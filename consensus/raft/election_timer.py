"""Raft's election timer: when a follower starts an election. T is `election_timeout_s`.

A follower starts an election after a random time of T to 2T without contact from a leader (dissertation section 3.4).
Randomness alone separates followers poorly: two that start within a round trip split the vote. So the leader gives each
voter a rank. Voters that hold all committed entries come first, ordered by priority and then by log length. T to 2T is
divided into one slot per voter, and a voter picks a random time within the slot of its rank. A voter without a rank,
and every later round, picks from the whole range.

A lost connection is stronger evidence than silence. The follower forgets the leader, and sends its PreVote after one
`stagger_s` per rank. A false alarm is harmless, because the other voters refuse a PreVote while they hear the leader.
They may also not have noticed the loss yet, so a PreVote without a majority is retried with exponential backoff up to
T.

Messages that the leader sent before it died may still arrive on another connection. For one heartbeat interval they do
not count as contact. Otherwise the follower would accept the dead leader again, and refuse every candidate until it
gives that leader up.

Two nodes that send a PreVote at the same time would both succeed, campaign in one term, and split the vote. So a voter
that grants a PreVote delays its own campaign briefly. If both have sent a PreVote, the node whose log ends earlier
yields; with equal logs, the one with the lower id.

A split vote recurs if two nodes start within the duration of one election. The lost election has just measured that
duration for this network, these disks and this load, so the retry is spread over a multiple of it.

In a quiescent group (`fdn.consensus.raft.quiescence`), the deadline is T/4 after the next heartbeat is due. It starts
no election, but ends the quiescence. The follower then counts the leader as silent for 3T/4, which a sentinel has
observed. So for another T/4 it refuses its vote, and a running leader has that long to send a heartbeat.
"""

import math
import random

from fdn.consensus.raft.settings import RaftSettings

__all__ = ("ElectionTimer",)

_GRACE = 0.25  # of T: how late a quiescent leader's heartbeat may be, and then how long the leader has to react
_SPREAD = 8  # two nodes that start at random within this many election durations collide in one case of four
_RETRY_DOUBLINGS_MAX = 16  # far past T for any settings; keeps the power small


class ElectionTimer:
    """The election deadline of a follower or candidate.

    Attributes:
        deadline: When to start an election, or to retry it.
        heard_at: When a leader was last heard; minus infinity once the leader is forgotten.
        is_quiescent: Whether the deadline ends this follower's quiescence, instead of starting an election.
        has_voted: Whether the deadline gives up an election in which this node has voted, for itself or another.
        rank: This node's position in the campaign order, from the leader's heartbeats; -1 if it has none.
        yields_until: This node does not campaign before this time.
        stale_messages_until: Until this time, messages from the lost leader may predate the loss of its connection.
    """

    def __init__(self, settings: RaftSettings, rng: random.Random, now: float) -> None:
        self._settings = settings
        self._rng = rng
        self._retries = 0
        self.heard_at = -math.inf
        self.is_quiescent = False
        self.has_voted = False
        self.rank = -1
        self.yields_until = -math.inf
        self.stale_messages_until = -math.inf
        self.deadline = 0.0
        self.restart(now)

    def retime(self, settings: RaftSettings) -> None:
        """Use other timeouts for all later deadlines."""
        self._settings = settings

    def has_recent_leader(self, now: float) -> bool:
        """Return whether a leader was heard within the election timeout, or is quiescent. Then no vote is granted."""
        return self.is_quiescent or now - self.heard_at < self._settings.election_timeout_s

    def on_leader(self, now: float, voters_count: int) -> None:
        """Record contact from a leader, and set the deadline within the slot of this node's rank."""
        self.heard_at = now
        self.is_quiescent = False
        self.has_voted = False
        self._retries = 0
        timeout = self._settings.election_timeout_s
        if self.rank < 0 or voters_count <= 1:
            self.restart(now)
        else:
            slot = timeout / voters_count
            self.deadline = now + timeout + (min(self.rank, voters_count - 1) + self._rng.random()) * slot

    def quiesce(self, now: float, pause_s: float) -> None:
        """Expect the leader's next heartbeat within `pause_s`."""
        self.is_quiescent = True
        self.deadline = now + pause_s + _GRACE * self._settings.election_timeout_s

    def unquiesce(self, now: float, voters_count: int) -> None:
        """End the quiescence, and set the deadline as if the leader had been silent for at most 3T/4."""
        timeout = self._settings.election_timeout_s
        self.on_leader(max(self.heard_at, now - (1 - _GRACE) * timeout), voters_count)
        if self.rank == 0:
            # Keep-alives are rarer than heartbeats. The later half of the slot tolerates an equal pause of the leader.
            self.deadline = (self.deadline + self.heard_at + timeout + timeout / max(voters_count, 1)) / 2

    def on_connection_lost(self, now: float) -> None:
        """Forget the leader, and schedule an election at the turn of this node's rank.

        The deadline is never delayed.
        """
        self.heard_at = -math.inf
        self.is_quiescent = False
        self.stale_messages_until = now + self._settings.heartbeat_interval_s
        turn = (max(self.rank, 0) + self._rng.random()) * self._settings.stagger_s
        self.deadline = min(self.deadline, now + turn)

    def yield_to_other(self, now: float, *, has_sent_pre_vote: bool) -> None:
        """Delay this node's campaign, so that another node can campaign first.

        With `has_sent_pre_vote`, this node has already sent its PreVote. It then waits even if every voter grants it.
        """
        turn = now + self._settings.stagger_s * (1 + self._rng.random())
        if has_sent_pre_vote:
            self.yields_until = self.deadline = turn
        else:
            self.deadline = max(self.deadline, turn)

    def restart(self, now: float, *, has_voted: bool = False) -> None:
        """Set the deadline to a random time between T and 2T from now."""
        self.is_quiescent, self.has_voted = False, has_voted
        self.deadline = now + self._settings.election_timeout_s * (1 + self._rng.random())

    def on_split(self, now: float, took_s: float) -> None:
        """Schedule a retry after a lost election, at a random time within several times its duration `took_s`."""
        self.has_voted = False
        spread = max(self._settings.stagger_s * 2.0**self._retries, _SPREAD * took_s)
        self._retries = min(self._retries + 1, _RETRY_DOUBLINGS_MAX)
        self.deadline = now + min(spread, 2 * self._settings.election_timeout_s) * self._rng.random()

    def retry(self, now: float) -> None:
        """Schedule the next PreVote, with exponential backoff and jitter."""
        self.has_voted = False
        wait = self._settings.stagger_s * 2.0**self._retries
        self._retries = min(self._retries + 1, _RETRY_DOUBLINGS_MAX)
        self.deadline = now + min(wait, self._settings.election_timeout_s) * (1 + self._rng.random())
