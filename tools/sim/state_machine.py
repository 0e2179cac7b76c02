"""The interface of a simulated Raft member's state machine, which applies the log and answers clients."""

import dataclasses
from typing import Any, Protocol

from fdn.consensus.raft import Entry

__all__ = ("Reply", "Request", "StateMachine")


@dataclasses.dataclass(frozen=True, slots=True)
class Request:
    """To any member. What the operations are is the state machine's."""

    serial: int
    op: str
    key: str
    input: Any = None


@dataclasses.dataclass(frozen=True, slots=True)
class Reply:
    """From a member. Refused means certainly without effect."""

    serial: int
    refused: bool
    output: Any = None
    leader: str | None = None


class StateMachine(Protocol):
    """A simulated member's state machine. Override the last four methods only if it has work to do while its member
    leads.
    """

    def on_entry(self, entry: Entry, now: float) -> Any:
        """Apply a committed entry; returns what its client is told."""

    def dump(self) -> bytes:
        """Return the whole state. It is equal on all members that have applied the same entries."""

    def command(self, client: str, request: Request) -> bytes | None:
        """What to put into the log for a request; None if it only reads."""

    def read(self, request: Request, now: float) -> Any:
        """Answer a request that only reads; everything that was answered before it is applied."""

    def on_role(self, leads: bool, now: float) -> None:
        """Its member leads from now on, or does not any more."""
        return

    def next_deadline(self) -> float | None:
        """When to ask for `due`."""
        return None

    def due(self, now: float) -> bytes | None:
        """What the leader puts into the log of its own accord."""
        return None

    def undone(self, now: float) -> None:
        """What was `due` did not get into the log."""
        return
