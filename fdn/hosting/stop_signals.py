"""The meaning of stop signals: the first one drains the node, and a deliberate second one ends the process at once.

One stop request often arrives twice. systemd signals every process of a unit while the parent forwards the signal, and
`timeout` signals both its command and the process group.
"""

import atexit
import signal
from typing import Final, Literal

__all__ = ("DUPLICATE_S", "StopSignals", "ignore_sigterm_at_exit")

DUPLICATE_S: Final = 1.0


class StopSignals:
    """The stop signals that one process has received.

    Attributes:
        first_at: Monotonic time of the first signal, or None.
    """

    def __init__(self) -> None:
        self.first_at: float | None = None

    def classify(self, number: int, now: float) -> Literal["drain", "duplicate", "abort"]:
        """Record a signal, and return its meaning. Within `DUPLICATE_S` of the first signal, only Ctrl-C aborts."""
        if self.first_at is None:
            self.first_at = now
            return "drain"
        return "duplicate" if number != signal.SIGINT and now - self.first_at <= DUPLICATE_S else "abort"


def ignore_sigterm_at_exit() -> None:
    """Keep a duplicate SIGTERM from killing a drained process while its interpreter shuts down."""
    atexit.register(signal.signal, signal.SIGTERM, signal.SIG_IGN)
