"""Conflation: a waiting message with `latest=` gives its place in a queue to a newer one of the same series.

The newer value keeps the older one's place. At the back of the queue, the busiest series would never get its turn.
A name that is a number comes from a subscription with `latest=True`, and its series has the events of all senders.
The module imports nothing heavy, so clients use it too.
"""

from collections.abc import Mapping
from typing import Any, Final, TypeAlias

__all__ = ("LATEST", "Series", "series_of")

LATEST: Final = 30  # the meta key, as a plain number
Series: TypeAlias = tuple[str, str, str | bytes | int]  # the sender, the subject or target, and the conflation name


def series_of(sender: str, to: str, meta: Mapping[int, Any] | None) -> Series | None:
    """Return the series of a message, or None if no other message may replace it."""
    name = None if meta is None else meta.get(LATEST)
    if type(name) is int:
        return "", to, name
    return (sender, to, name) if name and isinstance(name, str | bytes) else None
