"""The result of `publish` with `id=` or `durable=True`."""

from __future__ import annotations  # puts the declared fields into `vars(cls)`, where the release's guard finds them

from typing import Self

from fdn.errors import Conflict

__all__ = ("Published", "reused_id_error")


class Published(int):
    """The receipt for an event that a stream has stored. As a number, it counts the nodes that received the event.

    Attributes:
        duplicate: Whether the stream already had an event with this subject and `id`, and so dropped this event. None
            if a client cannot tell: it has lost a node that may have stored this very event.
    """

    duplicate: bool | None

    def __new__(cls, receivers: int = 0, duplicate: bool | None = False) -> Self:
        published = super().__new__(cls, receivers)
        published.duplicate = duplicate
        return published

    def __repr__(self) -> str:
        return f"Published(receivers={int(self)}, duplicate={self.duplicate})"

    def __str__(self) -> str:
        return str(int(self))


def reused_id_error(subject: str) -> Conflict:
    """Return the error for an event that a stream's leader of 0.6.0 has dropped, because its ids span all subjects."""
    return Conflict(
        f"the event for {subject!r} is not stored, because another subject has used its id",
        hint="make the subject a part of id=, or finish the cluster's upgrade",
    )
