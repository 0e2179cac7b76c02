"""Merges the latest answers of all discovery sources into the set of addresses to dial.

Three things must not remove nodes from a healthy cluster. A source may fail, so its last answer stands. A name server
may return only some records, so an address must be missing several times. One source may lack an address that another
has. Nothing here ends a connection: a removed address is no longer dialled, and the failure detector decides whether
its node is alive.
"""

from collections.abc import Collection

from fdn._dataclass import dataclass

__all__ = ("Desired", "Difference")


@dataclass(frozen=True, slots=True)
class Difference:
    """What an answer has changed for its source; false if nothing."""

    found: tuple[str, ...]
    gone: tuple[str, ...]

    def __bool__(self) -> bool:
        return bool(self.found or self.gone)


class Desired:
    """The addresses to dial, from all sources.

    Args:
        misses_max: Consecutive answers that may lack an address before it is removed.
    """

    def __init__(self, misses_max: int) -> None:
        self._misses_max = misses_max
        self._misses: dict[str, dict[str, int]] = {}  # source -> address -> answers that lacked it since it was there

    def answered(
        self, source: str, nodes: Collection[str], *, is_whole: bool = True, is_final: bool = False
    ) -> Difference:
        """Record a source's answer.

        Args:
            source: Which.
            nodes: Base addresses.
            is_whole: False if others may be there, too: no address counts as missing then.
            is_final: An address that is missing is gone at once.
        """
        held = self._misses.get(source, {})
        now = dict.fromkeys(nodes, 0)
        for address, misses in held.items():
            if address not in now:
                misses += is_whole
                if not is_whole or (misses <= self._misses_max and not is_final):
                    now[address] = misses
        self._misses[source] = now
        return Difference(tuple(sorted(now.keys() - held.keys())), tuple(sorted(held.keys() - now.keys())))

    @property
    def nodes(self) -> tuple[str, ...]:
        """Base addresses, those of the first source first."""
        return tuple(dict.fromkeys(address for known in self._misses.values() for address in known))
