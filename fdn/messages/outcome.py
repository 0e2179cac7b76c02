"""The result of offering a message to a service or a subscription."""

import enum

__all__ = ("Outcome",)


class Outcome(enum.Enum):
    """What became of a message that was handed over."""

    ACCEPTED = "accepted"
    REFUSED = "refused"  # no subscriber or service here wants it: it may go elsewhere
    FULL = "full"  # not now: it is to come again
