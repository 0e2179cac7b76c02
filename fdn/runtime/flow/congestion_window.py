"""The congestion window of one link: additive increase and multiplicative decrease (AIMD). Pure.

The window is a share of the peer's credit. Credit says how much the receiver could buffer, not how much is useful to
send. A message in flight cannot be overtaken by an urgent one, may expire in a queue, and could have gone to another
node. So the share shrinks on any of three signals:

- Messages were retransmitted.
- The round trip is far above its minimum.
- The messages in flight would take the receiver longer than `backlog_s` to process.

Without a signal, the share grows step by step. An idle link has all of its credit.

The round trip is that of a probe, which overtakes our send queue but nothing that has left it (docs/spec, section 6.1).
Its minimum covers only the last five minutes, so that a path that has become longer is detected.

After Jacobson, "Congestion avoidance and control" (1988), and BBR's `min_rtt` filter (Cardwell and others, 2016). The
driver only supplies samples and applies `share`.
"""

from typing import Final

import msgspec

__all__ = ("SHARE_MIN", "CongestionSample", "CongestionWindow")

SHARE_MIN: Final = 1 / 32
_STEP: Final = 1 / 16  # the largest increase for a sample without congestion
# the increase is also capped at this fraction of the share, or a small share would double
_STEP_OF_SHARE: Final = 1 / 8
# The factors by which each of the three signals multiplies the share.
_CUT_RETRANSMIT: Final = 0.5
_CUT_INFLATED: Final = 0.7
_CUT_BACKLOG: Final = 0.8
_HOLD_S: Final = 0.1  # two cuts are this long and one round trip apart, because the first has no effect earlier
# A round trip is inflated if it exceeds both this multiple of the minimum, and the minimum plus `_INFLATED_S`.
_INFLATED_TIMES: Final = 4.0
_INFLATED_S: Final = 0.025  # Python's loops can delay a probe this long without any congestion
_FLOOR_AGE_S: Final = 30.0  # the length of each span for which the minimum round trip is kept
_FLOOR_SPANS: Final = 10
# The weight of the newest sample in the moving average `rate`.
_RATE_WEIGHT: Final = 0.3


class CongestionSample(msgspec.Struct, frozen=True):
    """The measurements of one link since the last sample.

    Attributes:
        idle: Whether nothing has been sent for a while, and nothing is queued.
        consumed: The messages that the receiver's handlers have consumed since the last sample, as far as is known.
        starved: Whether the link ran out of credit, or of its share of the credit.
        retransmitted: The messages that were sent again.
        rtt_s: The round trip of the newest probe, or None if no reply has arrived since the last sample.
        window: The unconsumed messages in flight that the peer's credit allows; 0 means no limit.
    """

    now: float
    idle: bool
    consumed: int
    starved: bool
    retransmitted: int
    rtt_s: float | None
    window: int


class CongestionWindow:
    """The congestion state of one link.

    Args:
        backlog_s: The seconds of the receiver's work that may be in flight.

    Attributes:
        share: The usable share of the credit, from `SHARE_MIN` to 1.
        why: The reason for the last decision, for operators.
        rtt_s: The smoothed round trip; 0 before the first measurement.
        min_rtt_s: The minimum round trip of the last five minutes; 0 before the first measurement.
        rate: The smoothed number of messages that the receiver consumes per second.
        congested: Whether the share has not yet recovered from its last cut.
    """

    def __init__(self, backlog_s: float) -> None:
        self._backlog_s = backlog_s
        self.share = 1.0
        self.why = "idle: all of the credit"
        self.rtt_s = 0.0
        self.rate = 0.0
        self.congested = False
        self._floors: list[tuple[float, float]] = []  # (start time, minimum round trip) of each span, oldest first
        self._last_at: float | None = None
        self._cut_at = float("-inf")

    @property
    def min_rtt_s(self) -> float:
        return min((least for _, least in self._floors), default=0.0)

    def on_sample(self, sample: CongestionSample) -> bool:
        """Process one sample. Return whether `share` has changed."""
        before = self.share
        if sample.rtt_s is not None:
            self._measure(sample.rtt_s, sample.now)
        if sample.idle:
            self.share, self.why, self.congested = 1.0, "idle: all of the credit", False
            self.rate, self._last_at = 0.0, sample.now
            return self.share != before
        if self._last_at is not None and sample.now > self._last_at:
            rate = sample.consumed / (sample.now - self._last_at)
            self.rate = rate if not self.rate else self.rate + _RATE_WEIGHT * (rate - self.rate)
        self._last_at = sample.now
        cut, why = self._detect_congestion(sample)
        if not cut:
            if self.share < 1.0:
                self.share = min(1.0, self.share + min(_STEP, _STEP_OF_SHARE * self.share))
                self.why = "no congestion: growing" if self.share < 1.0 else "no congestion: all of the credit"
            else:
                self.why = "no congestion: all of the credit"
            self.congested = self.congested and self.share < 1.0
        elif sample.now - self._cut_at >= max(_HOLD_S, self.rtt_s):
            self.share = max(SHARE_MIN, self.share * cut)
            self.why, self._cut_at, self.congested = why, sample.now, True
        return self.share != before

    def _detect_congestion(self, sample: CongestionSample) -> tuple[float, str]:
        """Return the factor by which to cut the share, and the reason. The factor 0.0 means no congestion."""
        if sample.retransmitted:
            return _CUT_RETRANSMIT, f"{sample.retransmitted} messages had to be sent again"
        bound = max(_INFLATED_TIMES * self.min_rtt_s, self.min_rtt_s + _INFLATED_S)
        if sample.rtt_s is not None and sample.rtt_s > bound:
            took, least = 1000 * sample.rtt_s, 1000 * self.min_rtt_s
            return _CUT_INFLATED, f"a round trip took {took:.1f} ms, where {least:.1f} ms is possible"
        if sample.starved and sample.window and self.rate:
            work_s = self.share * sample.window / self.rate
            if work_s > self._backlog_s + self.min_rtt_s:
                return _CUT_BACKLOG, f"the messages in flight are {work_s:.2f} s of the receiver's work"
        return 0.0, ""

    def _measure(self, rtt_s: float, now: float) -> None:
        """Add a round trip to the moving average `rtt_s`, with a weight of 0.25, and to the current span's minimum."""
        self.rtt_s = rtt_s if not self.rtt_s else self.rtt_s + 0.25 * (rtt_s - self.rtt_s)
        if not self._floors or now - self._floors[-1][0] >= _FLOOR_AGE_S:
            self._floors.append((now, rtt_s))
            del self._floors[:-_FLOOR_SPANS]
        else:
            begin, least = self._floors[-1]
            self._floors[-1] = begin, min(least, rtt_s)
