"""Merges the latest results of all discovery sources into the set of addresses to dial.

Three things must not remove nodes from a healthy cluster:

- A source may fail, so its last result stays in use.
- A name server may return only some records, so an address must be missing several times.
- One source may lack an address that another has, so the set is the union of all sources.

Nothing here closes a connection. A removed address is merely not dialled, and the failure detector decides whether its
node is alive.
"""

from collections.abc import Collection
from dataclasses import dataclass

__all__ = ("AddressChange", "DiscoveredAddresses")


@dataclass(frozen=True, slots=True)
class AddressChange:
    """The addresses that one result has added to its source, and removed from it. False if there are none."""

    found: tuple[str, ...]
    gone: tuple[str, ...]

    def __bool__(self) -> bool:
        return bool(self.found or self.gone)


class DiscoveredAddresses:
    """The addresses to dial, from all sources.

    Args:
        misses_max: Consecutive results that may lack an address before it is removed.
    """

    def __init__(self, misses_max: int) -> None:
        self._misses_max = misses_max
        self._misses: dict[str, dict[str, int]] = {}  # source -> address -> consecutive results that lacked it

    def update(
        self, source: str, nodes: Collection[str], *, is_complete: bool = True, is_final: bool = False
    ) -> AddressChange:
        """Record a source's result, and return the change.

        Args:
            source: The source's URL.
            nodes: The base addresses in the result.
            is_complete: False if the result is incomplete; no address counts as missing then.
            is_final: Remove a missing address at once, instead of after `misses_max` results.
        """
        held = self._misses.get(source, {})
        now = dict.fromkeys(nodes, 0)
        for address, misses in held.items():
            if address not in now:
                # only a complete result counts as a miss
                misses += is_complete
                if not is_complete or (misses <= self._misses_max and not is_final):
                    now[address] = misses
        self._misses[source] = now
        return AddressChange(tuple(sorted(now.keys() - held.keys())), tuple(sorted(held.keys() - now.keys())))

    @property
    def nodes(self) -> tuple[str, ...]:
        """The base addresses of all sources without duplicates, grouped by source."""
        return tuple(dict.fromkeys(address for known in self._misses.values() for address in known))
