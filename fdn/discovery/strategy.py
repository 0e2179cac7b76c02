"""The interface of discovery strategies: each looks up nodes, and reports how it found them.

A strategy makes no decisions. `desired.py` and `finder.py` handle errors, missing addresses and intervals for all
strategies.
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
        is_whole: Whether the answer is complete. If not, a missing node may still exist.
        fault: The part of the source that could not be read, for the operator; `nodes` holds the rest.
    """

    nodes: Mapping[str, str]
    notes: tuple[str, ...] = ()
    is_whole: bool = True
    fault: str = ""


class LookFailed(Exception):
    """The look-up has failed. The text says why, and what to do if there is a remedy."""


@dataclass(frozen=True, slots=True)
class Surroundings:
    """The facts about the searching node that a strategy may use.

    Attributes:
        cluster: The name of the cluster.
        endpoint: Where others find this node; empty for a process that only looks up nodes.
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
        """Return all nodes that the source knows.

        Raises:
            LookFailed: The source gave no usable answer.
        """

    async def close(self) -> None:
        """Let go of everything. Idempotent."""
