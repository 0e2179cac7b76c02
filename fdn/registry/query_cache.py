"""A cache of match results, updated with each change, so that a repeated query costs one look-up. Pure."""

import bisect
import operator
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final

from fdn.errors import BadRequest
from fdn.registry.index import Change, InstanceIndex
from fdn.registry.instance import Instance
from fdn.values.tables import TableTuple

if TYPE_CHECKING:
    from fdn.registry.match_expressions import Match

__all__ = ("QueryCache",)

_KEPT_MAX: Final = 128  # most cached queries; each costs one test per change
_rank: Final = operator.itemgetter(0)


class QueryCache:
    """The cached results of the match expressions in use."""

    def __init__(self, index: InstanceIndex) -> None:
        self._index = index
        self._kept: dict[tuple[str, str], _Query] = {}  # an LRU cache, by service and match

    def find(self, text: str, service: str = "") -> tuple[Instance, ...]:
        """Return the matching instances of one service, or of all, the best first.

        Raises:
            BadRequest: The expression has a syntax error, or an ambiguous comparison.
        """
        key = service, text
        query = self._kept.pop(key, None)
        if query is None:
            from fdn.registry.match_expressions import parse_match

            query = _Query(parse_match(text), self._index.instances(service) if service else self._index.every())
            if len(self._kept) >= _KEPT_MAX:
                del self._kept[next(iter(self._kept))]
        self._kept[key] = query
        return query.found()

    def on_changes(self, changes: Iterable[Change]) -> None:
        """Update the cached results with changes of the index."""
        for change in changes:
            if change.instance.client:  # a client may be at two nodes, and only the index knows which counts
                name = change.instance.service
                self._kept = {key: query for key, query in self._kept.items() if key[0] not in ("", name)}
            for key, query in [*self._kept.items()]:
                if key[0] in ("", change.instance.service):
                    try:
                        query.on_change(change)
                    except BadRequest:  # the next `find` raises it
                        del self._kept[key]


class _Query:
    """One match expression, and its matching instances in ranked order."""

    __slots__ = ("_found", "_match", "_ranked")

    def __init__(self, match: "Match", instances: Iterable[Instance]) -> None:
        self._match = match
        # A rank ends in service and node, so no two are equal, and instances are never compared.
        self._ranked: list[tuple[Any, Instance]] = sorted(
            [(match.rank(instance), instance) for instance in match.select(instances)], key=_rank
        )
        self._found: tuple[Instance, ...] | None = None

    def found(self) -> tuple[Instance, ...]:
        if self._found is None:
            self._found = TableTuple([instance for _, instance in self._ranked])
        return self._found

    def on_change(self, change: Change) -> None:
        match = self._match
        if change.before is not None and match.test(change.before):
            del self._ranked[bisect.bisect_left(self._ranked, match.rank(change.before), key=_rank)]
            self._found = None
        if change.after is not None and match.select([change.after]):
            bisect.insort(self._ranked, (match.rank(change.after), change.after), key=_rank)
            self._found = None
