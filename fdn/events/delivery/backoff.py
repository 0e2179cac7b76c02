"""Exponential backoff with jitter, for retransmissions."""

import random

from fdn.values import backoff

__all__ = ("RetransmitBackoff",)


class RetransmitBackoff:
    """Exponential backoff with equal jitter: half of each delay is fixed, and half is random.

    The fixed half leaves time for an acknowledgement that is in flight. The random half keeps senders that lost the
    same receiver from retrying in step (Exponential Backoff and Jitter, AWS Architecture Blog, 2015).

    Args:
        min_s: The base delay, before the first retransmission.
        max_s: The upper limit of the delay.
    """

    __slots__ = ("_max_s", "_min_s", "_random")

    def __init__(self, min_s: float, max_s: float, rng: random.Random) -> None:
        self._min_s = min_s
        self._max_s = max_s
        self._random = rng.random

    def delay_s(self, sends: int, rto_s: float = 0.0) -> float:
        """Return the delay in seconds before a message is sent again.

        Args:
            sends: How often the message has been sent, at least 1.
            rto_s: The timeout derived from measured round trips. It replaces the base delay if it is longer.
        """
        return backoff.Backoff(max(self._min_s, rto_s), self._max_s, 0.5).delay_s(sends, self._random())
