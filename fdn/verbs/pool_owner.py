"""The worker pools of a node, which its services, its subscriptions and `map` share. They start at the first use."""

import asyncio
import functools
from typing import TYPE_CHECKING, Any

from fdn.assembly.builder import Assembly
from fdn.handlers.injection import inject

if TYPE_CHECKING:
    from fdn.workers.pool_limits import PoolLimits
    from fdn.workers.pool_registry import PoolRegistry
    from fdn.workers.pooled_handlers import PooledTarget

__all__ = ("PoolOwner",)


class PoolOwner(Assembly):
    """The base of each mixin of `fdn.Node` that runs user code in a pool of threads or processes."""

    @functools.cached_property
    def _pools(self) -> "PoolRegistry":
        from fdn.workers.pool_registry import PoolRegistry

        return PoolRegistry(self._injected, self._track_task, self._runner)

    @functools.cached_property
    def _work(self) -> set["asyncio.Task[Any]"]:
        return set()

    def _track_task(self, task: "asyncio.Task[Any]") -> None:
        """Keep a reference to a background task, and cancel it when the node stops."""
        self._work.add(task)
        task.add_done_callback(self._work.discard)

    def _event_handler(self, pattern: str, handler: Any, limits: "PoolLimits | None", concurrency: int) -> Any:
        """Return the handler that a declared subscription runs on the loop."""
        if limits is not None:
            return inject(self._pooled_handler(pattern, handler, limits, concurrency).make_stub(), self._injected)
        bound = inject(handler, self._injected)
        return self._runner.wrap_for_loop("subscription", pattern, bound, has_node=bound is not handler)

    def _pooled_handler(self, pattern: str, handler: Any, limits: "PoolLimits", concurrency: int) -> "PooledTarget":
        """Return a subscription's handler with its pool of workers.

        The pool has at most `concurrency` threads, so a blocked thread keeps its slot, and no other run starts in its
        place.
        """
        threads = min(limits.threads, concurrency) if concurrency > 0 else limits.threads
        return self._pools.handler(pattern, handler, limits._replace(threads=threads))
