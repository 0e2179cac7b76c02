"""Refuses consumer groups in which different handlers compete for the same events."""

import collections
import inspect
from collections.abc import Iterable

from fdn.declarations import DeclaredSubscription
from fdn.errors import ConfigError
from fdn.messages.subject_matching import PatternTrie

__all__ = ("refuse_split_groups",)


def refuse_split_groups(declarations: Iterable[DeclaredSubscription]) -> None:
    """Check the subscriptions that belong to a group.

    Raises:
        ConfigError: Different handlers have one `queue` or `durable` name, and overlapping patterns.
    """
    groups: dict[str, PatternTrie[tuple[str, object]]] = collections.defaultdict(PatternTrie)
    for declaration in declarations:
        durability = declaration.durability
        group = f"durable={durability['durable']!r}" if durability else f"queue={declaration.queue!r}"
        function = inspect.unwrap(declaration.handler)
        code = getattr(function, "__code__", type(function))  # the closures of one `def` may share the work
        for pattern, other in groups[group].overlapping(declaration.pattern):
            if other is not code:
                raise ConfigError(
                    f"two subscriptions have {group} and different handlers, for {pattern!r} and "
                    f"{declaration.pattern!r}, so each handler would get only a part of its events",
                    hint="give each handler a group name of its own",
                )
        groups[group].add(declaration.pattern, (declaration.pattern, code))
