"""Validation of the pool options of services and subscriptions: `processes=`, `threads=` and their limits.

`fdn.workers` is imported lazily, so a program that uses none of these options does not load it.
"""

import inspect
from typing import TYPE_CHECKING, Any

from fdn.errors import ConfigError
from fdn.messages.payloads import is_async_handler
from fdn.values.durations import Duration, to_seconds

if TYPE_CHECKING:
    from fdn.workers.pool_limits import PoolLimits

__all__ = ("mark_service", "service_pool_limits", "service_timeout_s", "subscription_pool_limits")


def service_pool_limits(
    name: str,
    processes: int | str,
    threads: int,
    timeout: Duration | None,
    memory: int | str | None,
    recycle_after: int | None,
    handler_timeout: Duration | None = None,
) -> "PoolLimits | None":
    """Return the limits of a service's worker processes, or None if it has none.

    Raises:
        ConfigError: An option is invalid.
    """
    if not processes and timeout is None and memory is None and recycle_after is None:
        return None
    from fdn.workers.pool_limits import pool_limits

    if processes and handler_timeout is not None:
        if timeout is not None:
            raise ConfigError(f"service {name!r} has timeout and handler_timeout", hint="keep one; they are synonyms")
        timeout = service_timeout_s(name, handler_timeout)
    limits = pool_limits(f"service {name!r}", processes, threads, timeout, memory, recycle_after)
    if limits.timeout is not None and not limits.processes:
        hint = "use handler_timeout=, which limits a run in any place"
        raise ConfigError(f"service {name!r}: timeout applies only to worker processes", hint=hint)
    return limits if limits.processes else None


def subscription_pool_limits(
    pattern: str,
    handler: Any,
    processes: int | str,
    threads: int,
    timeout: Duration | None,
    memory: int | str | None,
    recycle_after: int | None,
) -> "PoolLimits | None":
    """Return the limits of a subscription's processes or threads, or None if it has neither.

    Raises:
        ConfigError: An option is invalid.
    """
    if not processes and not threads and timeout is None and memory is None and recycle_after is None:
        return None
    from fdn.workers.pool_limits import pool_limits

    timeout = to_seconds("handler_timeout", timeout, error=ConfigError)
    limits = pool_limits(what := f"the subscription to {pattern}", processes, threads, timeout, memory, recycle_after)
    if limits.size and handler is None:
        raise ConfigError(f"{what} has workers, and no handler", hint="pass the function that they run")
    if limits.threads and is_async_handler(handler):
        raise ConfigError(f"{what} has threads, and an `async def` handler", hint="use concurrency= instead")
    return limits if limits.size else None


def service_timeout_s(name: str, handler_timeout: Duration | None) -> float | None:
    """Return the seconds of a service's `handler_timeout`, or raise `ConfigError`."""
    if handler_timeout is None:
        return None
    from fdn.runner.time_limit import handler_timeout_s

    return handler_timeout_s(f"service {name!r}", name, handler_timeout)


def mark_service(target: Any, name: str) -> None:
    """Note a function's service name on the function, so that `node.map` and executors can send the name."""
    if inspect.isfunction(target):
        vars(target)["__fdn_service__"] = name
