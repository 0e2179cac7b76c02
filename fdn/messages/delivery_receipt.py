"""The receipt of an at-least-once message: it accompanies the message to its handler, and reports ack or nack.

`open` starts at 1, and `fdn.events.pubsub` sets it to the number of subscriptions that get an event. The receipt ends
when `open` reaches 0:

- Each receiver calls `handled`, also after its handler has raised. The last call reports the ack.
- `give_back` reports a nack at once if another node can take the message. Without a `group`, it counts as `handled`.

`fdn.events.delivery.acked_delivery` sets `revoked` when it leaves a message to another node. `begin` then returns
False.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final, Protocol

from fdn.scopes.process_exits import ends_task
from fdn.transports.wire.envelope import Envelope, MetaKey

__all__ = ("Receipt", "attempt_of")

_ATTEMPT: Final = int(MetaKey.ATTEMPT)
_ATTEMPTS_MAX: Final = 2**31


class ReceiptKeeper(Protocol):
    """Can give a returned message to another receiver on this node: see `fdn.events.key_handover`."""

    def takes_back(self, receipt: "Receipt") -> bool:
        """Return whether the keeper takes a returned message, whose receipt then stays open."""

    def on_end(self, receipt: "Receipt") -> None:
        """Note that a receipt has ended."""


class Receipt:
    """Tracks one queued message until it is handled or given back.

    Args:
        on_end: Called once, with the receipt and whether the message was handled.
        hand_over: See `ReceiptTracker.hand_over`.

    Attributes:
        group: The queue group, or the target of a cast; empty if no other node can take the message.
        deadline_at: Loop time at which the message expires, or 0.0.
        open: Number of subscriptions, or services, that have not finished the message.
        begun: Whether a handler or a reader has taken the message.
        revoked: Whether another node takes the message, so that this node skips it.
        keeper: The first taker of the message if it is given back, or None.
    """

    __slots__ = ("_on_end", "begun", "deadline_at", "envelope", "group", "hand_over", "keeper", "open", "revoked")

    def __init__(
        self,
        envelope: Envelope,
        group: str,
        deadline_at: float,
        on_end: "Callable[[Receipt, bool], None]",
        hand_over: "Callable[[Receipt, bool], bool]" = lambda *_: False,
    ) -> None:
        self.envelope = envelope
        self.group = group
        self.deadline_at = deadline_at
        self.open = 1
        self.begun = self.revoked = False
        self.keeper: ReceiptKeeper | None = None
        self.hand_over = hand_over
        self._on_end = on_end

    def begin(self) -> bool:
        """Note that the handling starts. Returns False if the message must be skipped."""
        self.begun = True
        return not self.revoked

    def handled(self) -> None:
        """Report that one subscription or service has finished the message, with or without success."""
        self.open -= 1
        if not self.open:
            self._on_end(self, True)
            if self.keeper is not None:
                self.keeper.on_end(self)

    def give_back(self) -> None:
        """Report that the subscription or service has ended before it finished the message."""
        if not self.group:
            self.handled()  # a plain subscriber that closes has declined the message
        elif self.keeper is None or not self.keeper.takes_back(self):
            self.return_to_sender()

    def return_to_sender(self) -> None:
        """Report the nack of a group's message, past the keeper."""
        if self.open > 0:
            self.open = 0
            self._on_end(self, False)
            if self.keeper is not None:
                self.keeper.on_end(self)

    def end(self, error: BaseException | None) -> None:
        """Report the end of a handler from its worker task. A cancelled worker gives the message back."""
        if isinstance(error, GeneratorExit) and ends_task(error):
            return  # the garbage collector closes a coroutine whose loop has ended
        if error is not None and ends_task(error):
            self.give_back()
        else:
            self.handled()


def attempt_of(meta: Mapping[int, Any] | None) -> int:
    """The attempt number of a message: 1 for its first delivery."""
    before = None if meta is None else meta.get(_ATTEMPT)
    return before + 1 if isinstance(before, int) and 0 < before < _ATTEMPTS_MAX else 1
