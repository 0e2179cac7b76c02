"""What every way of finding nodes has in common: it looks, and says whom it found and how.

A strategy decides nothing. That an error is no empty cluster, that an address which is missing once is not gone, and
how soon to look again is the same for all (`desired.py`, `finder.py`).
"""

import random
from collections.abc import Mapping
from typing import ClassVar, Protocol

from fdn._dataclass import dataclass

__all__ = ("Found", "LookFailed", "Strategy", "Surroundings")


@dataclass(frozen=True, slots=True)
class Found:
    """Everything that one look found.

    Attributes:
        nodes: Base addresses, each with how it was found, for people.
        notes: What was left out, and why.
        is_whole: Whether everybody was asked for who is there; else who is missing may be there all the same.
        fault: The part of the source that could not be read, for the operator; `nodes` holds the rest.
    """

    nodes: Mapping[str, str]
    notes: tuple[str, ...] = ()
    is_whole: bool = True
    fault: str = ""


class LookFailed(Exception):
    """Nothing can be said of who is there. The text says why, and what to do if anything can be done."""


@dataclass(frozen=True, slots=True)
class Surroundings:
    """What a strategy may know of who looks.

    Attributes:
        cluster: The name of the cluster.
        endpoint: Where others find this node; empty for somebody who only looks.
        rng: For jitter.
    """

    cluster: str
    endpoint: str
    rng: random.Random


class Strategy(Protocol):
    """One way of finding nodes, on one source.

    Attributes:
        waits: Whether `look`, from the second time on, returns when something has changed, and an address that it does
            not name is gone. Otherwise it returns at once, and an address may be missing by chance.
    """

    waits: ClassVar[bool]

    async def look(self) -> Found:
        """Everybody who is there.

        Raises:
            LookFailed: That cannot be said.
        """

    async def close(self) -> None:
        """Let go of everything. Idempotent."""
