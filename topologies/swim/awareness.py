"""Local health awareness: a node that is itself slow waits longer before it suspects others. Lifeguard section IV-A.

A member that gets no answers may be the one at fault: it runs late, or its own network is bad. What it sees of that
moves a score, and the score stretches its probes, so that it accuses later, and less. A success takes one off. A failed
probe adds one for each helper that ought to have said "no answer from there either" (`Nack`) and did not, as such
silence is more likely ours; without helpers it adds one. Having to refute adds one: another member did not hear this
node.

Beyond the paper: a node that sees from its own clock that it runs late needs no failed probe to know that it is slow.
It takes at once the score with which its timeouts are longer by as much as it was late.
"""

import math
from typing import Final

__all__ = ("Awareness",)

_SCORE_LATE_MAX: Final = 3  # a long pause is over when it is noticed, and must not make us blind for long
_ON_TIME: Final = 0.25  # of an acknowledgement timeout


class Awareness:
    """The local health score, from 0 (well) to `score_max`.

    Args:
        score_max: The worst; timers are stretched by up to this plus one.
    """

    __slots__ = ("_max", "score")

    def __init__(self, score_max: int) -> None:
        self._max = score_max
        self.score = 0

    @property
    def stretch(self) -> int:
        """By how much the probe interval and the acknowledgement timeout are multiplied."""
        return self.score + 1

    def answered(self) -> None:
        """A probe of ours was answered."""
        self.score = max(0, self.score - 1)

    def unanswered(self, nacks_expected: int, nacks_heard: int) -> None:
        """Count a failed probe, for which the given number of helpers should have sent a `Nack`."""
        self._worsen(nacks_expected - nacks_heard if nacks_expected else 1)

    def accused(self) -> None:
        """We had to refute."""
        self._worsen(1)

    def late(self, timeouts: float) -> None:
        """Count a delay of this node itself, measured in acknowledgement timeouts."""
        score = min(self._max, _SCORE_LATE_MAX, math.ceil(timeouts - _ON_TIME))
        self.score = max(self.score, score)

    def _worsen(self, by: int) -> None:
        self.score = min(self._max, self.score + max(0, by))
