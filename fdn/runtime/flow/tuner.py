"""Tunes a link's batch size and number of lanes, slowly, with bounds and hysteresis. Pure.

Batch size: nothing can overtake a batch that is being sent, so a batch should take about `BATCH_S` at the link's rate.
64 KiB take 0.1 ms on a fast link, and 60 ms at 1 MB/s. The size is a power of two. It changes only after it was off by
a factor of two or more for `HYSTERESIS_SAMPLES` consecutive samples, and four times as many to grow.

Lanes: if the network, and not the receiver, has limited the link for `HYSTERESIS_SAMPLES` samples, one connection may
be the bottleneck. The tuner then tries one more lane. It keeps the lane if the rate rises by the factor `GAIN` over the
next `TRIAL` samples. Otherwise it removes the lane, and backs off exponentially, so that the count does not oscillate.
A lane is also removed after `QUIET` samples without a network limit, at less than half the best rate seen.
"""

import math
from typing import Final

import msgspec

__all__ = (
    "BATCH_BYTES_MAX",
    "BATCH_BYTES_MIN",
    "BATCH_S",
    "GAIN",
    "HYSTERESIS_SAMPLES",
    "QUIET",
    "TRIAL",
    "LinkTuner",
    "TunerSample",
)

BATCH_S: Final = 0.002
BATCH_BYTES_MIN: Final = 4 * 1024
BATCH_BYTES_MAX: Final = 64 * 1024
HYSTERESIS_SAMPLES: Final = 3
GAIN: Final = 1.1
TRIAL: Final = 5
QUIET: Final = 40
_BACKOFF_MIN: Final = 20  # samples between a failed trial and the next; doubles with each failure
_BACKOFF_MAX: Final = 1280


class TunerSample(msgspec.Struct, frozen=True):
    """The measurements of all lanes to one peer since the last sample.

    Attributes:
        seconds: The time since the last sample.
        bytes: The bytes sent.
        held_up: Whether the socket reached its high-water mark while there was credit.
        busy: Whether messages are queued.
    """

    seconds: float
    bytes: int
    held_up: bool
    busy: bool


class LinkTuner:
    """Chooses the batch size and the number of lanes for one peer.

    Args:
        lanes: The initial number of lanes.

    Attributes:
        batch_bytes: The size at which a batch is closed, from `BATCH_BYTES_MIN` to `BATCH_BYTES_MAX`.
        lanes: The number of lanes to use, from 1 to `lanes_max`.
        why_batch: The reason for `batch_bytes`.
        why_lanes: The reason for `lanes`.
    """

    def __init__(self, lanes_max: int, lanes: int = 1) -> None:
        self._lanes_max = lanes_max
        self.lanes = lanes
        self.batch_bytes = BATCH_BYTES_MAX
        self.why_batch = "no traffic that would call for smaller ones"
        self.why_lanes = "one connection has been enough" if lanes == 1 else "the configured number"
        self._off = 0  # consecutive samples that called for another batch size
        # consecutive samples in which the network was the limit; `_quiet` counts those with little traffic
        self._held_up = 0
        self._quiet = 0
        self._rate = 0.0  # bytes a second, smoothed
        # the highest smoothed rate, which decays slowly
        self._best = 0.0
        self._trial = 0  # the remaining samples of the current trial of a lane
        # the rate before the current trial; `_trial_sum` sums the rates during the trial
        self._rate_before = 0.0
        self._trial_sum = 0.0
        self._backoff = _BACKOFF_MIN
        self._backoff_left = 0  # the remaining samples of backoff before the next trial

    def on_sample(self, sample: TunerSample) -> bool:
        """Process one sample. Return whether the batch size or the number of lanes has changed."""
        if not sample.bytes and not sample.busy:
            self._off = self._held_up = 0
            self._quiet += 1
            return self._drop_idle_lane()
        rate = sample.bytes / sample.seconds
        # An exponential moving average, in which the newest sample has a weight of 0.3.
        self._rate = rate if not self._rate else self._rate + 0.3 * (rate - self._rate)
        batch, lanes = self.batch_bytes, self.lanes
        self._tune_batch(sample.held_up)
        self._tune_lanes(rate, sample.held_up)
        return (batch, lanes) != (self.batch_bytes, self.lanes)

    def _tune_batch(self, held_up: bool) -> None:
        # The link's capacity is known only while the network is the limit. Otherwise large batches do no harm.
        wanted = BATCH_BYTES_MAX
        if held_up:
            wanted = min(BATCH_BYTES_MAX, max(BATCH_BYTES_MIN, int(self._rate / self.lanes * BATCH_S)))
        # The current size is within a factor of two of the wanted size.
        if max(wanted, self.batch_bytes) < 2 * min(wanted, self.batch_bytes):
            self._off = 0
            return
        self._off += 1
        # grow more slowly than shrink
        if self._off < (HYSTERESIS_SAMPLES if wanted < self.batch_bytes else 4 * HYSTERESIS_SAMPLES):
            return
        self._off = 0
        self.batch_bytes = 1 << round(math.log2(wanted))
        took = f"{self._rate / self.lanes / 1e6:.2f} MB/s a lane"
        self.why_batch = f"{took}: a batch takes about {BATCH_S * 1000:g} ms" if held_up else "the network keeps up"

    def _tune_lanes(self, rate: float, held_up: bool) -> None:
        self._best = max(self._best * 0.999, self._rate)
        if self._backoff_left:
            self._backoff_left -= 1
        if self._trial:
            self._continue_trial(rate)
            return
        self._held_up = self._held_up + 1 if held_up else 0
        self._quiet = 0 if held_up or 2 * self._rate >= self._best else self._quiet + 1
        if self._held_up >= HYSTERESIS_SAMPLES and not self._backoff_left and self.lanes < self._lanes_max:
            self._held_up, self._trial, self._trial_sum, self._rate_before = 0, TRIAL, 0.0, self._rate
            self.lanes += 1
            self.why_lanes = "the network is the bottleneck: trying one more lane"
        else:
            self._drop_idle_lane()

    def _continue_trial(self, rate: float) -> None:
        """Add a sample to the trial of a new lane. At the end of the trial, keep or remove the lane."""
        self._trial -= 1
        self._trial_sum += rate
        if self._trial:
            return
        # The mean rate of the trial, relative to the rate before it. Without an earlier rate, the lane is kept.
        gained = self._trial_sum / TRIAL / self._rate_before if self._rate_before else GAIN
        if gained >= GAIN:
            self._backoff = _BACKOFF_MIN
            self.why_lanes = f"the last lane gained {100 * (gained - 1):.0f} %"
        else:
            self.lanes -= 1
            self._backoff_left, self._backoff = self._backoff, min(_BACKOFF_MAX, 2 * self._backoff)
            self.why_lanes = f"one more lane gained {100 * (gained - 1):.0f} %, which is too little"

    def _drop_idle_lane(self) -> bool:
        """Remove one lane after `QUIET` quiet samples. Return whether a lane was removed."""
        if self._quiet < QUIET or self.lanes == 1:
            return False
        self._quiet = self._trial = 0  # a lane on trial is the one that goes
        self.lanes -= 1
        self._best = self._rate
        self.why_lanes = "too little traffic for another lane"
        return True
