"""Tests a caller's match against each *variant* of a service: the version and capabilities of one of its clients."""

from typing import Final

from fdn.errors import BadRequest
from fdn.messages.offers import Variant
from fdn.registry.index import InstanceIndex
from fdn.registry.instance import Instance, with_variant

__all__ = ("VariantScores",)

_SCORES_MAX: Final = 1024


class VariantScores:
    """The cached results of matches for one node."""

    def __init__(self, index: InstanceIndex, node: str, node_name: str) -> None:
        self._index = index
        self._node = node
        self._node_name = node_name
        self._scores: dict[tuple[str, str, Variant], int | None] = {}
        self._revision = index.revision

    def score(self, service: str, match: str, variant: Variant) -> int | None:
        """Return the number of a match's preferences that a variant fulfils, or None if it does not match."""
        if self._revision != self._index.revision or len(self._scores) >= _SCORES_MAX:
            self._revision = self._index.revision
            self._scores.clear()
        if (key := (service, match, variant)) not in self._scores:
            instance = self._index.get(self._node, service) or Instance(service, self._node, self._node_name)
            self._scores[key] = _score(with_variant(instance, variant), match)
        return self._scores[key]


def _score(instance: Instance, match: str) -> int | None:
    from fdn.registry.match_expressions import parse_match  # imported late, because few programs need it

    try:
        wanted = parse_match(match, is_routed=True)
    except BadRequest:
        return None
    return wanted.score(instance) if wanted.test(instance) else None
