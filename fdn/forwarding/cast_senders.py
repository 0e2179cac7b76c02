"""Finds the client that has sent a cast which comes back to its node.

A forwarded cast does not name its client, because meta would slow every cast. So the node remembers the recent casts,
and looks a returned one up by its target and its body. Only a failure makes it read what it has remembered.
"""

import collections
import zlib
from collections.abc import Callable
from typing import Final

from fdn.runtime.links.sessions import Session
from fdn.transports.parcel import ATTACHED_BYTES_MIN, Body, Parcel
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.transports.wire.runs import bodies_of

__all__ = ("CastSenders",)

_RECENT_BYTES_MAX: Final = 4 << 20
_ENTRY_BYTES: Final = 256  # the memory of an entry, beside its body
_INDEXED_MAX: Final = 16_384
_AGE_S_MAX: Final = 30.0  # an equal cast that is older is another one


class CastSenders:
    """The clients' recent casts at one node."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        # Each cast or run as its time, its sender, its kind, its target, and its body; None stands for a large body.
        self._recent: collections.deque[tuple[float, Session, int, str, Body | None]] = collections.deque()
        self._recent_bytes = 0
        self._indexed: collections.OrderedDict[tuple[str, int | None], dict[Session, float]] = collections.OrderedDict()

    def add(self, sender: Session, message: Envelope, now: float) -> None:
        """Remember a CAST or a RUN."""
        body = message.body
        body = body.copy() if message.kind == Kind.RUN or _is_small(body) else None
        self._recent.append((now, sender, message.kind, message.to, body))
        self._recent_bytes += _size_of(body)
        while self._recent_bytes > _RECENT_BYTES_MAX:
            self._recent_bytes -= _size_of(self._recent.popleft()[-1])

    def of(self, target: str, body: Body) -> list[Session]:
        """Return the clients that have recently sent this cast. All large casts to a target count as equal."""
        for at, sender, kind, to, packed in self._recent:
            for each in bodies_of(Envelope(kind, body=packed)) if kind == Kind.RUN else (packed,):
                key = to.partition("@")[0], _checksum_of(each)
                self._indexed.setdefault(key, {})[sender] = at
                self._indexed.move_to_end(key)
                if len(self._indexed) > _INDEXED_MAX:
                    self._indexed.popitem(last=False)
        self._recent.clear()
        self._recent_bytes = 0
        senders = self._indexed.get((target, _checksum_of(body)), {})
        for sender in [it for it, at in senders.items() if at < self._now() - _AGE_S_MAX]:
            del senders[sender]
        return list(senders)


def _is_small(body: Body) -> bool:
    return type(body) is not Parcel and len(body) < ATTACHED_BYTES_MIN


def _size_of(body: Body | None) -> int:
    return _ENTRY_BYTES if body is None else _ENTRY_BYTES + len(body)


def _checksum_of(body: Body | None) -> int | None:
    return None if body is None or type(body) is Parcel or not _is_small(body) else zlib.crc32(body)
