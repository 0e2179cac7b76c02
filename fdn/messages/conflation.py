"""Conflation: a waiting message with `latest=` gives its place in a queue to a newer one of the same series.

The newer value keeps the older one's place. At the back of the queue, the busiest series would never get its turn.
A name that is a number comes from a subscription with `latest=True`, and its series has the events of all senders.
The module imports nothing heavy, so clients use it too.
"""

from collections.abc import Mapping
from typing import Any, Final, TypeAlias

__all__ = ("LATEST", "Series", "name_client", "series_of")

LATEST: Final = 30  # the meta key, as a plain number
Series: TypeAlias = tuple[str, str, str | bytes | int]  # the sender, the subject or target, and the conflation name


def series_of(sender: str, to: str, meta: Mapping[int, Any] | None) -> Series | None:
    """Return the series of a message, or None if no other message may replace it."""
    name = None if meta is None else meta.get(LATEST)
    if type(name) is int:
        return "", to, name
    return (sender, to, name) if name and isinstance(name, str | bytes) else None


def name_client(client: str, meta: dict[int, Any] | None) -> None:
    """Make the conflation name in a client's message its own, because later queues know only the client's node."""
    if meta is not None and LATEST in meta:
        import hashlib  # imported late, because only a node needs it

        name = meta.pop(LATEST)
        if name and isinstance(name, str | bytes):
            packed = client.encode() + b"/" + (name.encode() if isinstance(name, str) else name)
            meta[LATEST] = hashlib.blake2b(packed, digest_size=12).hexdigest()
