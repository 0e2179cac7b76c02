"""Warnings about task options that apply only to stored tasks, and that maps and executors ignore."""

from collections.abc import Sequence
from typing import Any, Final

from fdn.warnings.log import WarningLog
from fdn.warnings.state import MAP_IGNORES_OPTIONS
from fdn.workers.pool_limits import PoolLimits

__all__ = ("ignored_options", "warn_of_options")

# These options affect only a stored task's wait, or a run that fails. A map may be correct without them.
_IN_DOUBT: Final = frozenset(("fair", "unique", "debounce", "expires", "retries", "soft_timeout", "timeout", "memory"))


def ignored_options(task: Any, pool: PoolLimits) -> list[str]:
    """Return the options of a task's definition that do not apply when `pool` runs its function."""
    declared = {
        "rate": task.limits.rate,
        "key_rate": task.limits.key_rate,
        "concurrency": task.limits.concurrency,
        "ordered": task.limits.is_ordered,
        "fair": task.limits.is_fair,
        "unique": task.limits.unique is not None,
        "debounce": task.limits.debounce_s,
        "expires": task.limits.expires_s,
        "retries": task.retries,
        "soft_timeout": task.soft_timeout_s,
        "slots": task.slots and not 0 < (pool.processes or pool.threads) <= task.slots,
        "timeout": task.pool.timeout != pool.timeout,
        "memory": task.pool.memory != pool.memory,
    }
    return [option for option, is_ignored in declared.items() if is_ignored]


def warn_of_options(warnings: WarningLog, name: str, ignored: Sequence[str]) -> None:
    """Warn of a task's ignored options, before its first call.

    Under `strict`, an ignored limit such as `rate` raises `BadRequest` instead.
    """
    if ignored:
        options = ", ".join(f"{it}=" for it in ignored)
        kind = MAP_IGNORES_OPTIONS.never_refused if _IN_DOUBT.issuperset(ignored) else MAP_IGNORES_OPTIONS
        warnings.warn_or_refuse(kind, f"task {name}", f"a map or executor ignores {options}")
