"""Which nodes should be connected to, by what every source has said last.

Three things take nodes away from a cluster that is well, and none of them may: a source that fails, whose last answer
stands; a name server that answers with some of many records, so an address has to be missing several times; and one
source that does not know what another one does. Nothing here ends a connection: an address that is gone is dialled no
more, and whether the node behind it lives is for the failure detector to say.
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
    """See the module.

    Args:
        misses_max: So many answers in a row may lack an address before it is gone.
    """

    def __init__(self, misses_max: int) -> None:
        self._misses_max = misses_max
        self._misses: dict[str, dict[str, int]] = {}  # source -> address -> answers that lacked it since it was there

    def answered(
        self, source: str, nodes: Collection[str], *, is_whole: bool = True, is_final: bool = False
    ) -> Difference:
        """A source has said who is there.

        Args:
            source: Which.
            nodes: Base addresses.
            is_whole: False if others may be there, too: nobody is missed then.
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
