"""Warns of consumer groups in which different handlers compete for the same events."""

import inspect
from collections.abc import Iterable

from fdn.declarations import DeclaredSubscription
from fdn.messages.subject_matching import PatternTrie
from fdn.warnings.kinds import Warn
from fdn.warnings.state import GROUP_SPLITS_EVENTS

__all__ = ("warn_of_split_groups",)


def warn_of_split_groups(declarations: Iterable[DeclaredSubscription], warn: Warn) -> None:
    """Warn of different handlers that have one `queue` and overlapping patterns."""
    groups: dict[str, PatternTrie[tuple[str, object]]] = {}
    for declaration in declarations:
        function = inspect.unwrap(declaration.handler)
        code = getattr(function, "__code__", type(function))  # the closures of one `def` may share the work
        earlier = groups.setdefault(declaration.queue, PatternTrie())
        for pattern, other in earlier.overlapping(declaration.pattern):
            if other is not code:
                detail = f"the handlers of {pattern} and {declaration.pattern} each get only a part of their events"
                warn(GROUP_SPLITS_EVENTS, f"the consumer group {declaration.queue}", detail)
        earlier.add(declaration.pattern, (declaration.pattern, code))
