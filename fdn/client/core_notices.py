"""The log of a client's protocol core: its warnings, and its counts of the casts and events that it loses. No I/O.

The core may not log, so each line becomes a `LogNotice` effect for the driver.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from fdn.client.client_link import ClientLink
from fdn.client.codec import Kind
from fdn.client.connection import LogNotice
from fdn.messages.drop_log import DropLog, describe_drop

if TYPE_CHECKING:
    from fdn.client.inbox import Inbox

__all__ = ("CLOSED", "TOO_SLOW", "UNSUBSCRIBED", "CoreNotices")

CLOSED: Final = "the client was closed"
TOO_SLOW: Final = "the program reads too slowly"
UNSUBSCRIBED: Final = "the subscription was closed"
_UNREAD_LOG_S: Final = 1.0  # the late events of a closed iterator share one line for this time
# distinct texts for `warn_once`, so that a program with many different errors cannot flood its log
_WARNINGS_MAX: Final = 64


class CoreNotices:
    """Writes one client's warnings, and sums up its drops.

    Args:
        emit: Receives the effects for the driver.

    Attributes:
        drops: Counts and logs the casts and events that the client has lost.
        due_at: The time at which the core must call `flush`; 0 while no count waits.
        ticked_at: The time of the core's last `tick`, which stands in for a clock.
    """

    def __init__(self, emit: Callable[[LogNotice], object]) -> None:
        self._emit = emit
        self._warnings: set[str] = set()  # the texts that `warn_once` has logged
        self._unread: dict[str, int] = {}  # by pattern, the unlogged events that iterators have left unread
        self.ticked_at = 0.0
        self.due_at = 0.0
        self.drops = DropLog(self.warn, self._flush_after)

    def warn(self, text: str) -> None:
        self._emit(LogNotice(text, True))

    def warn_once(self, text: str) -> None:
        """Log a warning, unless it was logged before."""
        if text not in self._warnings and len(self._warnings) < _WARNINGS_MAX:
            self._warnings.add(text)
            self.warn(text)

    def warn_of_unconfirmed(self, link: ClientLink) -> None:
        """Warn of the casts or events that a link has sent, and that its node has not confirmed."""
        if count := link.send_queue.unconfirmed:
            kind = "cast" if link.name == "data" else "event"
            self.warn(f"{link.endpoint} has not confirmed the last of {count} {kind}(s), so some may be lost")

    def count_discarded(self, inbox: Inbox, count: int, reason: str) -> None:
        """Log unread events. A program that iterates decides itself when to stop, so that is no warning."""
        if inbox.is_barrier:
            return
        if inbox.has_handler:
            self.drops.report("event", inbox.pattern, reason, count)
        elif count:
            if not self.due_at:
                self._flush_after(_UNREAD_LOG_S)
            self._unread[inbox.pattern] = self._unread.get(inbox.pattern, 0) + count

    def drop_unsent(self, link: ClientLink, reason: str) -> None:
        """Empty a link's send queue, and count its casts and events."""
        for unsent in link.send_queue.clear():
            if not unsent.number:  # a message with an id has a waiting sender, which gets the error
                self.drops.report("cast" if unsent.kind == Kind.CAST else "event", unsent.to, reason, len(unsent.run))

    def flush(self) -> None:
        """Log the counts that wait for the end of their interval."""
        self.due_at = 0.0
        self.drops.flush()
        unread, self._unread = self._unread, {}
        for pattern, count in unread.items():
            self._emit(LogNotice(describe_drop("event", pattern, UNSUBSCRIBED, count), is_warning=False))

    def _flush_after(self, seconds: float) -> None:
        self.due_at = self.ticked_at + seconds
