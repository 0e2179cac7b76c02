"""The result of offering a message to a service or a subscription."""

import enum

__all__ = ("DispatchOutcome",)


class DispatchOutcome(enum.Enum):
    """Whether a node's service or subscription accepted a message."""

    ACCEPTED = "accepted"
    REFUSED = "refused"  # no subscriber or service here wants the message; it may go to another node
    FULL = "full"  # the receiver has no capacity now; the message is to be offered again later
