"""Peak EWMA: an estimate of an instance's latency that rises at once and falls slowly.

The weights of this moving average decay with time, not with the number of samples, so it means the same for a busy
instance and an idle one. A sample above the average replaces it at once (the peak). A lower sample is weighted by the
time since the previous one. Without samples the estimate decays towards zero, so a slow instance is eventually tried
again. It follows Finagle's `PeakEwma` (its `Metric`), whose time constant is 10 s as well.
"""

import math
from typing import Final

__all__ = ("DECAY_S", "PeakEwma")

DECAY_S: Final = 10.0


class PeakEwma:
    """The peak EWMA of one instance's latency.

    Args:
        decay_s: The time in which a value loses all but 1/e of its weight.
    """

    __slots__ = ("_decay_s", "_observed_at", "_value_s")

    def __init__(self, decay_s: float = DECAY_S) -> None:
        self._decay_s = decay_s
        self._value_s = 0.0
        self._observed_at = 0.0

    def observe(self, seconds: float, now: float) -> None:
        """Record the latency of one call."""
        if seconds >= self._value_s:
            self._value_s = seconds
        else:
            kept = math.exp((self._observed_at - now) / self._decay_s)
            self._value_s = self._value_s * kept + seconds * (1.0 - kept)
        self._observed_at = now

    def at(self, now: float) -> float:
        """Return the expected latency in seconds; 0 if there is no sample."""
        return self._value_s and self._value_s * math.exp((self._observed_at - now) / self._decay_s)
