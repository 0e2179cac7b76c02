"""Raft's election timer: when a follower asks for votes.

A follower that has heard no leader for T up to 2T asks (dissertation section 3.4). Chance alone spreads the followers
thin: two that ask within a round trip split the vote. The leader knows better. It tells each voter its rank, those that
hold everything committed first, by priority and then by how far along they are; T to 2T is divided into as many slots
as there are voters, and chance picks a place within the slot of the rank. A voter without a rank, and every later
round, draws from all of T to 2T.

A lost connection is news that a silent leader is not: the follower forgets the leader and asks after its rank's turn of
`stagger_s`. False alarms are free, for the others refuse their PreVote while they hear the leader. So a PreVote without
a majority is asked again soon, and ever later up to T: the others may simply not have noticed yet.

What a leader had sent before it died may still come in, on a connection of its own. For one heartbeat interval that is
no sign of life: else the follower would believe in a dead leader once more, and refuse every candidate until it is held
dead.

Two that ask at the same time would both be told yes, campaign in one term and split it. So a voter that says yes to
another waits a moment with a campaign of its own; of two that have both asked already, the one whose log ends earlier,
or whose id comes first.

A vote that was split will be split again if two ask within the time that an election takes. How long that is on this
network, with these disks and under this load, the election that was lost has just shown.
"""

import math
import random

from fdn.consensus.raft.settings import RaftSettings

__all__ = ("ElectionTimer",)

_SPREAD = 8  # two nodes that ask at random within this many election times collide in one case of four
_RETRY_DOUBLINGS_MAX = 16  # far past T for any settings; keeps the power small


class ElectionTimer:
    """The election deadline of a follower or candidate.

    Attributes:
        deadline: When to ask for votes, or to ask again.
        heard_at: When a leader was heard last; minus infinity once it is forgotten.
        rank: Our place in line, as the leader said; -1 if it did not.
        gives_way_until: We do not campaign before.
        leftovers_until: What comes before from the leader that was lost may be older than the loss.
    """

    def __init__(self, settings: RaftSettings, chance: random.Random, now: float) -> None:
        self._settings = settings
        self._chance = chance
        self._retries = 0
        self.heard_at = -math.inf
        self.rank = -1
        self.gives_way_until = -math.inf
        self.leftovers_until = -math.inf
        self.deadline = 0.0
        self.restart(now)

    def is_fresh(self, now: float) -> bool:
        """Return whether a leader was heard within the election timeout. If so, this node grants no vote."""
        return now - self.heard_at < self._settings.election_timeout_s

    def on_leader(self, now: float, voters_count: int) -> None:
        """A leader was heard."""
        self.heard_at = now
        self._retries = 0
        timeout = self._settings.election_timeout_s
        if self.rank < 0 or voters_count <= 1:
            self.restart(now)
        else:
            slot = timeout / voters_count
            self.deadline = now + timeout + (min(self.rank, voters_count - 1) + self._chance.random()) * slot

    def on_connection_lost(self, now: float) -> None:
        """The leader is forgotten. Never later than the deadline that stood."""
        self.heard_at = -math.inf
        self.leftovers_until = now + self._settings.heartbeat_interval_s
        turn = (max(self.rank, 0) + self._chance.random()) * self._settings.stagger_s
        self.deadline = min(self.deadline, now + turn)

    def give_way(self, now: float, *, has_asked: bool) -> None:
        """Let another node campaign first. If this node has already sent its PreVote, even a unanimous yes waits until
        then.
        """
        turn = now + self._settings.stagger_s * (1 + self._chance.random())
        if has_asked:
            self.gives_way_until = self.deadline = turn
        else:
            self.deadline = max(self.deadline, turn)

    def restart(self, now: float) -> None:
        """Wait for T up to 2T."""
        self.deadline = now + self._settings.election_timeout_s * (1 + self._chance.random())

    def on_split(self, now: float, took_s: float) -> None:
        """An election was lost after so long: try again, spread over several times that."""
        spread = max(self._settings.stagger_s * 2.0**self._retries, _SPREAD * took_s)
        self._retries = min(self._retries + 1, _RETRY_DOUBLINGS_MAX)
        self.deadline = now + min(spread, 2 * self._settings.election_timeout_s) * self._chance.random()

    def retry(self, now: float) -> None:
        """Ask again soon; each time in a row twice as late."""
        wait = self._settings.stagger_s * 2.0**self._retries
        self._retries = min(self._retries + 1, _RETRY_DOUBLINGS_MAX)
        self.deadline = now + min(wait, self._settings.election_timeout_s) * (1 + self._chance.random())
