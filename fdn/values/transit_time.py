"""The time that a message has spent between a client and its node, without synchronised clocks. No I/O.

A deadline travels as the time that is left, which omits a cut link or a paused receiver. So the handshake, and each
cast or event with a deadline, carry the sender's clock. The smallest difference from the receiver's clock stands for no
delay, and any excess is the message's age. Wire format: spec 0001, section 4.

Members use `fdn.runtime.flow.queueing_delay`, which needs a steady supply of readings. A client may be idle for days,
and its host may sleep. So this estimate errs towards an age of 0:

- The smallest difference rises with time, faster than two clocks drift apart.
- An age that stays the same counts as a shift of the clocks.
- An age that grows slowly counts as a faulty clock, and the smallest difference then rises faster.
"""

import math
import time
from collections.abc import Mapping
from typing import Any, Final

__all__ = ("CLOCK", "TransitTime", "clock_ms")

CLOCK: Final = 33  # the meta key, as a plain number
_EXPIRES_MS: Final = 29
_DRIFT: Final = 500e-6  # seconds per second: the fastest correction by ntpd
_FAULTY_DRIFT: Final = 0.02  # seconds per second
_JITTER_S: Final = 0.1  # two ages within this distance count as the same
_SHIFT_S: Final = 2.0  # the time for which an age must stay the same

_slept_s = -math.inf  # the largest reading of the host's total sleep


def clock_ms(now: float) -> int:
    """Return the reading of this process's clock at the monotonic time `now`. It includes the host's sleep."""
    global _slept_s
    if not hasattr(time, "CLOCK_BOOTTIME"):
        return int(now * 1000)
    slept_s = time.clock_gettime(time.CLOCK_BOOTTIME) - time.clock_gettime(time.CLOCK_MONOTONIC)
    # A thread that is preempted between the two clocks reads too little.
    _slept_s = max(_slept_s, round(slept_s, 1))
    return int((now + _slept_s) * 1000)


class TransitTime:
    """The estimate for the messages of one connection."""

    __slots__ = ("_drift", "_least_s", "_read_at", "_steady_age_s", "_steady_since")

    def __init__(self) -> None:
        self._drift = _DRIFT
        self._least_s = math.inf
        self._read_at = self._steady_age_s = self._steady_since = 0.0

    def age_s(self, meta: Mapping[int, Any] | None, now: float) -> float:
        """Update the estimate with a message that has arrived at `now`, and return its age; 0 if that is unknown."""
        if meta is None or type(sent_ms := meta.get(CLOCK)) is not int:
            return 0.0
        if now < self._read_at:  # a held message, perhaps of a former node with another clock
            return 0.0
        difference_s = (clock_ms(now) - sent_ms) / 1000
        self._least_s = min(self._least_s + self._drift * (now - self._read_at), difference_s)
        self._read_at = now
        age_s = difference_s - self._least_s
        growth_s = age_s - self._steady_age_s
        is_faulty = self._steady_age_s > _JITTER_S and _JITTER_S < growth_s < _FAULTY_DRIFT * (now - self._steady_since)
        if is_faulty:
            self._drift = _FAULTY_DRIFT
        if abs(growth_s) > _JITTER_S and not is_faulty:
            self._steady_age_s = age_s
            self._steady_since = now
        elif now - self._steady_since > _SHIFT_S:
            self._least_s = difference_s
            age_s = self._steady_age_s = 0.0
            self._steady_since = now
        return age_s

    def shorten_expiry(self, meta: dict[int, Any], now: float) -> bool:
        """Subtract the age of a client's message from its expiry in `meta`. Return False if no time is left."""
        age_ms = int(self.age_s(meta, now) * 1000)
        if type(left_ms := meta.get(_EXPIRES_MS)) is not int or left_ms <= 0:
            return True
        meta[_EXPIRES_MS] = left_ms - age_ms
        return left_ms > age_ms
