"""The interface through which a `Caller` reaches the streaming calls.

Plain and streaming calls share one space of call ids, so a reply may belong to either kind.
"""

from typing import Protocol

from fdn.errors import Error
from fdn.runtime.data.data_plane import Origin, Ticket
from fdn.transports.wire.envelope import Envelope

__all__ = ("MovedCalls", "OpenCalls")


class MovedCalls(Protocol):
    """The calls that move with their clients. `CallMoves` implements this protocol, and documents its methods."""

    def on_frame(self, origin: Origin, frame: Envelope) -> bool: ...

    def on_peer_lost(self, node: str, error: Error) -> None: ...


class OpenCalls(Protocol):
    """The open streaming calls. `StreamCaller` implements this protocol, and documents its methods.

    Attributes:
        overruns: The number of items that exceeded the granted credit.
    """

    overruns: int

    @property
    def count(self) -> int: ...

    def on_reply(self, origin: Origin, envelope: Envelope) -> bool: ...

    def on_error(self, origin: Origin, envelope: Envelope) -> bool: ...

    def on_item(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None: ...

    def on_end(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None: ...

    def on_credit(self, origin: Origin, envelope: Envelope) -> None: ...

    def on_refused(self, node: str, call_id: int, error: Error) -> None: ...

    def fail_peer(self, callee: object, error: Exception) -> None: ...
