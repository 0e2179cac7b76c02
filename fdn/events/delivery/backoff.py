"""Exponential backoff with jitter, for retransmissions."""

import random

from fdn.values import backoff

__all__ = ("Backoff", "RetransmitPauses")


class RetransmitPauses:
    """Exponential backoff with equal jitter: half of each delay is fixed, and half is random.

    The fixed half leaves time for an acknowledgement that is in flight. The random half keeps senders that lost the
    same receiver from retrying in step (Exponential Backoff and Jitter, AWS Architecture Blog, 2015).

    Args:
        least_s: The base delay, before the first retransmission.
        most_s: The upper limit of the delay.
        rng: The source of randomness.
    """

    __slots__ = ("_least_s", "_most_s", "_random")

    def __init__(self, least_s: float, most_s: float, rng: random.Random) -> None:
        self._least_s = least_s
        self._most_s = most_s
        self._random = rng.random

    def pause(self, sends: int, usual_s: float = 0.0) -> float:
        """Return the delay in seconds before a message is sent again.

        Args:
            sends: How often the message has been sent, at least 1.
            usual_s: The timeout derived from measured round trips. It replaces the base delay if it is longer.
        """
        return backoff.Backoff(max(self._least_s, usual_s), self._most_s, 0.5).pause_s(sends, self._random())


Backoff = RetransmitPauses  # the name in earlier releases
