"""The options `processes=` and `threads=` of services and subscriptions. Without them, nothing more is imported."""

import inspect
from typing import TYPE_CHECKING, Any

from fdn.errors import ConfigError
from fdn.messages.payloads import is_async_handler
from fdn.values.durations import Duration, to_seconds

if TYPE_CHECKING:
    from fdn.workers.limits import PoolLimits

__all__ = ("handler_pool", "mark_service", "service_pool")


def service_pool(
    name: str,
    processes: int | str,
    threads: int,
    timeout: Duration | None,
    memory: int | str | None,
    recycle_after: int | None,
) -> "PoolLimits | None":
    """Return the limits of a service's worker processes, or None if it has none.

    Raises:
        ConfigError: An option is invalid.
    """
    if not processes and timeout is None and memory is None and recycle_after is None:
        return None
    from fdn.workers.limits import pool_limits

    limits = pool_limits(f"service {name!r}", processes, threads, timeout, memory, recycle_after)
    if limits.timeout is not None and not limits.processes:
        hint = "add processes=1 or more, or let callers pass a timeout"
        raise ConfigError(f"service {name!r}: timeout applies only to worker processes", hint=hint)
    return limits if limits.processes else None


def handler_pool(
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
    from fdn.workers.limits import pool_limits

    timeout = to_seconds("handler_timeout", timeout, error=ConfigError)
    limits = pool_limits(what := f"the subscription to {pattern}", processes, threads, timeout, memory, recycle_after)
    if limits.size and handler is None:
        raise ConfigError(f"{what} has workers, and no handler", hint="pass the function that they run")
    if limits.threads and is_async_handler(handler):
        raise ConfigError(f"{what} has threads, and an `async def` handler", hint="use concurrency= instead")
    if limits.timeout is not None and not limits.size:
        raise ConfigError(f"{what} has a handler_timeout, and no workers", hint="add processes= or threads=")
    return limits if limits.size else None


def mark_service(target: Any, name: str) -> None:
    """Note a function's service name on the function, so that `node.map` and executors can send the name."""
    if inspect.isfunction(target):
        vars(target)["__fdn_service__"] = name
