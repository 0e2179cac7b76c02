"""Local health awareness: a node that is itself slow waits longer before it suspects others. Lifeguard section IV-A.

A node that gets no replies may itself be at fault: it runs late, or its own network is bad. A health score counts the
signs of that, and multiplies the probe timers, so that the node accuses later and less often.

- A successful probe subtracts one.
- A failed probe adds one for each helper that sent no `Nack`, because that silence suggests a local fault. Without
  helpers it adds one.
- A refutation adds one, because another member could not reach this node.

Beyond the paper: a node that sees on its own clock that it runs late needs no failed probe. It raises the score at
once, so that its timeouts grow by about that lag. A network cut explains the failed probes, so it resets the score.
"""

import math
from typing import Final

__all__ = ("LocalHealth",)

# cap for a lag: a long stall is over once it is noticed, and must not slow detection for long
_SCORE_LATE_MAX: Final = 3
_LAG_TOLERANCE: Final = 0.25  # tolerated lag, as a fraction of the acknowledgement timeout


class LocalHealth:
    """The local health score, from 0 (healthy) to `score_max`.

    Args:
        score_max: The worst score. Timers are multiplied by at most this plus one.
    """

    __slots__ = ("_max", "score")

    def __init__(self, score_max: int) -> None:
        self._max = score_max
        self.score = 0

    @property
    def multiplier(self) -> int:
        """The multiplier of the probe interval and the acknowledgement timeout."""
        return self.score + 1

    def on_probe_succeeded(self) -> None:
        """Count a successful probe."""
        self.score = max(0, self.score - 1)

    def on_probe_failed(self, nacks_expected: int, nacks_received: int) -> None:
        """Count a failed probe, for which the given number of helpers should have sent a `Nack`."""
        self._worsen(nacks_expected - nacks_received if nacks_expected else 1)

    def on_accused(self) -> None:
        """Count an accusation that this node had to refute."""
        self._worsen(1)

    def on_cut(self) -> None:
        """Reset the score, because the members that have not replied are behind a network cut."""
        self.score = 0

    def on_lag(self, timeouts: float) -> None:
        """Count a delay of this node itself, measured in acknowledgement timeouts."""
        score = min(self._max, _SCORE_LATE_MAX, math.ceil(timeouts - _LAG_TOLERANCE))
        self.score = max(self.score, score)

    def _worsen(self, by: int) -> None:
        self.score = min(self._max, self.score + max(0, by))
