"""Credit-based flow control: it limits the unconsumed messages and bytes in flight to a receiver.

Grants are cumulative totals for one link epoch, that is one connection: "up to N messages and B bytes since HELLO". So
a lost or duplicate CREDIT leaks nothing. Wire format: `docs/spec/0001-wire.md`, section 6, which also defines the cost
of a batch.
"""

from typing import Protocol

from fdn.transports.wire.envelope import Kind

__all__ = ("EXEMPT_KINDS", "STEPS_MAX", "STEPS_MIN", "GrantWindow", "NoTicket", "SendWindow", "Ticket")

STEPS_MIN = 2  # fewest steps of a window; a CREDIT is sent each time one step is consumed
STEPS_MAX = 64  # most steps of a window

# Every other kind, those unknown to this version included, needs credit. The first envelope of a batch decides for
# all of it: a sender never mixes the two.
EXEMPT_KINDS = frozenset(
    {
        Kind.HELLO,
        Kind.WELCOME,
        Kind.REFUSED,
        Kind.BYE,
        Kind.REPLY,
        Kind.ERROR,
        Kind.CANCEL,
        Kind.SUBSCRIBE,
        Kind.UNSUBSCRIBE,
        Kind.ACK,
        Kind.HANDLED,
        Kind.CREDIT,
        Kind.CORE,
    }
)


class SendWindow:
    """The sender's side: totals granted and totals sent on one link epoch."""

    def __init__(self) -> None:
        self.limited = False  # until the first grant, and after a grant of (0, 0)
        self.messages_granted = 0
        self.bytes_granted = 0
        self.messages_sent = 0
        self.bytes_sent = 0
        self._totals = (0, 0)  # the messages and bytes that the peer has granted
        self._held_back = (0, 0)  # the part of `_totals` that stays unused; see `hold_back`
        self._first_bytes = 0  # the bytes of the first grant, which are the size of the window
        self._bulk_reserve = 0  # bytes of credit that chunks leave to small messages

    @property
    def open_for_bulk(self) -> bool:
        """Whether a chunk of a large message may leave. A quarter of the window is reserved for small messages."""
        return not self.limited or (
            self.messages_sent < self.messages_granted and self.bytes_sent + self._bulk_reserve < self.bytes_granted
        )

    @property
    def open(self) -> bool:
        """Whether one more batch may go. It may overshoot the grant: a batch is never split for credit."""
        return not self.limited or (self.messages_sent < self.messages_granted and self.bytes_sent < self.bytes_granted)

    @property
    def messages_left(self) -> int:
        """The messages that may still be sent; below 0 after an overshoot, and -1 also while there is no limit."""
        return self.messages_granted - self.messages_sent if self.limited else -1

    def spend(self, messages: int, bytes_: int) -> None:
        """Count a batch that went out."""
        self.messages_sent += messages
        self.bytes_sent += bytes_

    def grant(self, messages: int, bytes_: int) -> None:
        """Apply the totals of a WELCOME or CREDIT. Lower totals are ignored, and (0, 0) lifts the limit."""
        self.limited = (messages, bytes_) != (0, 0)
        self._first_bytes = self._first_bytes or bytes_
        self._totals = max(self._totals[0], messages), max(self._totals[1], bytes_)
        self.hold_back(*self._held_back)

    def hold_back(self, messages: int, bytes_: int) -> None:
        """Leave this much of the grant unused, to bound the data in flight more tightly than the peer does."""
        self._held_back = messages, bytes_
        self.messages_granted = self._totals[0] - messages
        self.bytes_granted = self._totals[1] - bytes_
        self._bulk_reserve = max(0, self._first_bytes - bytes_) // 4


class GrantWindow:
    """The receiver's side: the totals granted to, received from and consumed for one peer, on one link epoch.

    Args:
        messages: The window in messages: at most this many are granted beyond the consumed ones.
        bytes_: The window in bytes.

    Attributes:
        steps: The number of steps into which the window is divided, from `STEPS_MIN` to `STEPS_MAX`. A CREDIT is due
            after each consumed step. A sender that keeps no more than one step in flight needs more steps.
    """

    def __init__(self, messages: int, bytes_: int) -> None:
        if messages <= 0 or bytes_ <= 0:
            raise ValueError(
                f"a window of {messages} messages and {bytes_} bytes lets nothing pass; give positive numbers"
            )
        self._messages_window = self._messages_granted = messages
        self._bytes_window = self._bytes_granted = bytes_
        self.messages_consumed = 0
        self._bytes_consumed = 0
        self.messages_received = 0
        self.bytes_received = 0
        self.steps = STEPS_MIN

    @property
    def totals(self) -> tuple[int, int]:
        """The messages and bytes granted so far, for WELCOME and CREDIT."""
        return self._messages_granted, self._bytes_granted

    def on_received(self, messages: int, bytes_: int) -> bool:
        """Count a batch that needs credit.

        Returns:
            False if the peer had no credit left for the batch, which violates the protocol.
        """
        within = self.messages_received < self._messages_granted and self.bytes_received < self._bytes_granted
        self.messages_received += messages
        self.bytes_received += bytes_
        return within

    def on_consumed(self, messages: int, bytes_: int) -> tuple[int, int] | None:
        """Count the messages and bytes that handlers have finished with.

        Returns:
            The new totals for a CREDIT, if one step of either window has been consumed since the last grant; else None.
            The default step is half a window. Smaller steps cost a frame for every few messages, and larger ones would
            let the sender run out of credit.
        """
        self.messages_consumed += messages
        self._bytes_consumed += bytes_
        messages_total = self.messages_consumed + self._messages_window
        bytes_total = self._bytes_consumed + self._bytes_window
        if (
            self.steps * (messages_total - self._messages_granted) < self._messages_window
            and self.steps * (bytes_total - self._bytes_granted) < self._bytes_window
        ):
            return None
        self._messages_granted = messages_total
        self._bytes_granted = bytes_total
        return messages_total, bytes_total


class Ticket(Protocol):
    """A hold on a batch's credit, until its messages are consumed.

    Attributes:
        held: A reference count. A handler adds one for each message that it queues, and calls `release` for each later.
    """

    held: int

    def release(self) -> None:
        """Release the hold of one message that was taken from its queue."""


class NoTicket:
    """The null ticket, for messages that were never on a link, or need no credit."""

    held = 0

    def release(self) -> None:
        pass

    def switch_to(self, target: str) -> "NoTicket":
        """Return the ticket for the batch's next messages, which have another target."""
        return self
