"""Combines the options that several running nodes or workers declare for one task name. Pure.

The options of the youngest, which has started last, apply. There are two exceptions:

- The schedule runs while any of them declares one.
- No younger one raises a limit. The strictest value holds while its declarer runs.

Limits for different values of `per` cannot be compared. So the oldest declaration with such a limit chooses `per`.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec

from fdn.services.tasks.records import QueuePolicy

__all__ = ("Declaration", "combine")


class Declaration(NamedTuple):
    """The options of one node or worker. `author` is its name in the access rules."""

    started_at: float
    author: str
    policy: QueuePolicy


def combine(declarations: Sequence[Declaration]) -> Declaration:
    """Return the options that are in force, with the youngest declaration's start.

    The author is that of the rate and the concurrency. If those have two authors, it is a name without any rights.
    """
    by_age = sorted(declarations, key=lambda it: it.started_at)
    youngest = by_age[-1]
    if all(it.policy == youngest.policy for it in by_age):
        return youngest
    newest_first, policies = by_age[::-1], [it.policy for it in by_age]
    changes: dict[str, Any] = {"shared": next((it.shared for it in policies if it.shared), "")}
    authors = set()

    def take(policy: QueuePolicy, *fields: str) -> None:
        changes.update({it: getattr(policy, it) for it in fields})

    if scheduled := [it for it in policies if it.has_schedule]:
        take(scheduled[-1], "cron", "timezone", "every_s")
    if (slowest := max(newest_first, key=lambda it: it.policy.gap_s)).policy.rate:
        take(slowest.policy, "rate", "rate_starts", "rate_period_s")
        authors.add(slowest.author)
    if limited := [it for it in policies if it.concurrency or it.key_gap_s]:
        comparable = [it for it in newest_first if it.policy.per == limited[0].per]
        take(comparable[0].policy, "per", "per_default", "is_fair", "concurrency")
        take(max((it.policy for it in comparable), key=lambda it: it.key_gap_s), "key_rate", "key_gap_s")
        changes["is_ordered"] = any(it.policy.is_ordered for it in comparable)
        if counted := [it for it in comparable if it.policy.concurrency]:
            lowest = min(counted, key=lambda it: it.policy.concurrency)
            take(lowest.policy, "concurrency")
            authors.add(lowest.author)
    author = " and ".join(sorted(authors)) or youngest.author
    return Declaration(youngest.started_at, author, msgspec.structs.replace(youngest.policy, **changes))
