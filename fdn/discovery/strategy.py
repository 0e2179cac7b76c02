"""The interface of discovery strategies: each looks up nodes, and reports how it found them.

A strategy has no policy of its own. `fdn.discovery.address_set` and `fdn.discovery.discovery_loop` handle errors,
missing addresses and intervals for all strategies.
"""

import random
from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar, Protocol

__all__ = ("DiscoveryContext", "LookFailed", "LookupResult", "Strategy")


@dataclass(frozen=True, slots=True)
class LookupResult:
    """The result of one lookup.

    Attributes:
        nodes: Base addresses, each with a description of its origin, for people.
        notes: Remarks for the operator, such as which addresses were left out, and why.
        is_whole: Whether the result is complete. If not, a missing node may still exist.
        fault: The part of the source that could not be read, for the operator; `nodes` holds the rest.
    """

    nodes: Mapping[str, str]
    notes: tuple[str, ...] = ()
    is_whole: bool = True
    fault: str = ""


class LookFailed(Exception):
    """A lookup has failed. The message says why, and what to do if there is a remedy."""


@dataclass(frozen=True, slots=True)
class DiscoveryContext:
    """The properties of the searching node that a strategy may use.

    Attributes:
        endpoint: This node's advertised endpoint; empty for a process that only looks up nodes.
        rng: For jitter.
    """

    cluster: str
    endpoint: str
    rng: random.Random


class Strategy(Protocol):
    """The lookup of nodes in one source.

    Attributes:
        is_watching: True if the strategy watches its source: after the first call, `lookup` blocks until the result
            changes. An address that is missing from a result is then gone. If False, `lookup` returns at once and is
            polled, and an address may be missing by chance.
    """

    is_watching: ClassVar[bool]

    async def lookup(self) -> LookupResult:
        """Return all nodes that the source knows.

        Raises:
            LookFailed: The source gave no usable result.
        """

    async def close(self) -> None:
        """Release all resources. Idempotent."""
