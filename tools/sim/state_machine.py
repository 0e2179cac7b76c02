"""The interface of a simulated Raft member's state machine, which applies the log and answers clients."""

import dataclasses
from typing import Any, Protocol

from fdn.consensus.raft.messages import Entry

__all__ = ("Reply", "Request", "StateMachine")


@dataclasses.dataclass(frozen=True, slots=True)
class Request:
    """A client's request to any member. The state machine defines the operations."""

    serial: int
    op: str
    key: str
    input: Any = None


@dataclasses.dataclass(frozen=True, slots=True)
class Reply:
    """A member's reply. A refused request certainly had no effect."""

    serial: int
    refused: bool
    output: Any = None
    leader: str | None = None


class StateMachine(Protocol):
    """A simulated member's state machine.

    Override the last four methods only if it has work to do while its member is the leader.
    """

    def on_entry(self, entry: Entry, now: float) -> Any:
        """Apply a committed entry, and return the result for its client."""

    def dump(self) -> bytes:
        """Return the whole state. It is equal on all members that have applied the same entries."""

    def command(self, client: str, request: Request) -> bytes | None:
        """Return the log entry's data for a request, or None if the request only reads."""

    def read(self, request: Request, now: float) -> Any:
        """Serve a read. Every write that was acknowledged before the request has been applied."""

    def on_role(self, leads: bool, now: float) -> None:
        """Called when the member gains or loses leadership."""
        return

    def next_deadline(self) -> float | None:
        """Return the time at which to call `due`."""
        return None

    def due(self, now: float) -> bytes | None:
        """Return a command that the leader appends on its own initiative, if one is due."""
        return None

    def undone(self, now: float) -> None:
        """Called when the command from `due` did not get into the log."""
        return
