"""Load shedding for a program that replies to its requests one at a time. No I/O.

A request that waits inside the program cannot be taken back. Under overload, each one would outlive its caller's
deadline, and all of the program's work would be wasted. After two late replies in a row, the bridge therefore refuses
each request that cannot finish in time at the program's measured pace. It stops refusing when the program becomes idle.
"""

from typing import Final

__all__ = ("LoadShedder",)

_LATE_MAX: Final = 2
_IDLE_S: Final = 0.1
_MARGIN: Final = 1.25


class LoadShedder:
    """Estimates the service time of one socket's programs, and decides which requests to admit.

    Attributes:
        is_shedding: Whether `admits` may refuse a request.
    """

    def __init__(self) -> None:
        self._late = 0  # the number of consecutive late replies
        self.is_shedding = False
        self._pace_s = 0.0  # a moving average of the time for one request
        self._replied_at = 0.0

    def on_reply(self, sent_at: float, now: float, *, is_late: bool) -> None:
        """Note the reply to a request that the program got at `sent_at`."""
        self._pace_s += (now - max(sent_at, self._replied_at) - self._pace_s) / 2
        self._replied_at = now
        self._late = self._late + 1 if is_late else 0
        self.is_shedding |= self._late >= _LATE_MAX

    def admits(self, ahead: int, deadline_at: float, now: float) -> bool:
        """Return whether to admit a request behind `ahead` open requests. A deadline of 0 means no deadline."""
        if not ahead and now - self._replied_at > _IDLE_S:
            self.is_shedding = False
        return not self.is_shedding or not deadline_at or now + _MARGIN * (ahead + 1) * self._pace_s <= deadline_at
