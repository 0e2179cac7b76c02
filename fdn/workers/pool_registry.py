"""The registry of one node's pools: those of its services, subscriptions, mapped tasks and local executors."""

import asyncio
import contextlib
import functools
import inspect
import os
import sys
import weakref
from collections.abc import Callable, Coroutine, Mapping
from typing import TYPE_CHECKING, Any

from fdn.messages.interceptors import FunctionRun
from fdn.messages.payloads import is_async_handler
from fdn.runner.function_executor import FunctionExecutor
from fdn.runner.function_runner import Runner
from fdn.scopes.background import start_task
from fdn.workers.map_service import MappedFunction
from fdn.workers.pool import WorkerPool
from fdn.workers.pool_limits import PoolLimits, cores
from fdn.workers.pooled_handlers import PooledTarget
from fdn.workers.task_options import queue_limits

if TYPE_CHECKING:
    from fdn.workers.executor import NodeExecutor
    from fdn.workers.map_node import MapNode

__all__ = ("PoolRegistry",)


class _LocalPool:
    """A pool of local executors. `inherited` is the `_inherited_state` at their creation."""

    def __init__(self, pool: WorkerPool, sizes: tuple[int, int]) -> None:
        self.pool = pool
        self.sizes = sizes  # the processes, and the threads of their libraries
        self.inherited: object = None
        self.executors: weakref.WeakSet[NodeExecutor] = weakref.WeakSet()


class PoolRegistry:
    """Creates, finds and closes a node's pools.

    Args:
        injected: The values that can be injected into functions, by annotation.
        keep: Keeps a reference to an asyncio task until it ends.
        runner: The node's runner.
    """

    def __init__(
        self, injected: Mapping[type, object], keep: Callable[["asyncio.Task[Any]"], None], runner: Runner
    ) -> None:
        self._runner = runner
        self._injected, self._keep = injected, keep
        self._pools: set[WorkerPool | FunctionExecutor] = set()
        self._services: dict[str, PooledTarget] = {}
        self._functions: dict[str, MappedFunction] = {}
        self._local: list[_LocalPool] = []

    def pooled(
        self, name: str, target: Any, limits: PoolLimits, run_info: FunctionRun | None = None, task: Any = None
    ) -> PooledTarget:
        """Return a target with a pool that ends with the node. Without `run_info`, the target is a service."""
        pooled = PooledTarget(
            name, target, limits, self._injected, self._runner, run_info or FunctionRun("service", name), task
        )
        if pooled.pool is not None:
            self._pools.add(pooled.pool)
        return pooled

    def handler(self, pattern: str, handler: Any, limits: PoolLimits) -> PooledTarget:
        """Return the handler of a subscription with its pool."""
        is_function = inspect.isroutine(handler) or isinstance(handler, functools.partial)
        return self.pooled(
            f"the handler of {pattern}",
            handler if is_function else handler.__call__,
            limits,
            FunctionRun("subscription", pattern),
        )

    def close_with(self, subscription: Any, handler: PooledTarget) -> None:
        """End a handler's pool when its subscription is closed, and the running handlers have finished."""
        close = subscription.close

        async def close_both() -> None:
            subscription.close = close
            await close()
            self._keep(start_task(self._close(handler.pool, wait=True)))

        subscription.close = close_both

    def offer(self, service: PooledTarget) -> None:
        """Let `node.map` run the methods of a service."""
        self._services[service.name] = service

    def withdraw(self, name: str) -> Coroutine[Any, Any, None]:
        """Free a service's name at once, and return the coroutine that ends its pool, if it has one."""
        if (service := self._services.pop(name, None)) is not None:
            self._functions = {key: it for key, it in self._functions.items() if it.target is not service}
        return self._close(service.pool if service is not None else None)

    def function(self, name: str, task: Any) -> MappedFunction | None:
        """Return the function for `node.map`: the pooled service method `name`, or else the function of `task`.

        Args:
            task: The definition of the task with this name, or None.
        """
        if name not in self._functions:
            # try `name` as a function service, and then as `service.method`
            for service, method in ((name, ""), name.rpartition(".")[::2]):
                if service in self._services and method in self._services[service].functions:
                    self._functions[name] = MappedFunction(self._services[service], method, name, self._injected)
                    break
            else:
                if task is not None:
                    self._functions[name] = self._task_function(task)
        return self._functions.get(name)

    def local_executor(self, node: "MapNode", limits: PoolLimits, library_threads: int = 0) -> "NodeExecutor":
        """Return a new local executor, whose workers have the present directory, environment and module path.

        Executors share a pool if these and their sizes are equal. An open executor never loses its workers to another.
        """
        from fdn.workers.executor import NodeExecutor

        inherited = _inherited_state()
        processes = limits.processes
        sized = [it for it in self._local if it.sizes == (processes, library_threads)]
        if (local := next((it for it in sized if it.inherited == inherited), None)) is None:
            unused = (it for it in sized if all(executor._has_ended for executor in it.executors))
            if (local := next(unused, None)) is None:
                # `print` is only a placeholder: a local executor sends its function with each call
                pool = WorkerPool(
                    print, processes=processes, name="the local executor", library_threads=library_threads
                )
                local = _LocalPool(pool, (processes, library_threads))
                self._local.append(local)
                self._pools.add(pool)
            local.inherited = inherited
            local.pool.renew()
        executor = NodeExecutor(node, local.pool)
        local.executors.add(executor)
        return executor

    async def warm(self) -> None:
        """Start the processes of all pools."""
        for pool in list(self._pools):
            await pool.warm()

    def stats(self) -> dict[str, dict[str, Any]]:
        """Return the counters of each pool by name."""
        return {pool.name: pool.stats() for pool in self._pools}

    async def close(self) -> None:
        """End all pools."""
        await asyncio.gather(*map(self._close, list(self._pools)))

    async def _close(self, pool: WorkerPool | FunctionExecutor | None, *, wait: bool = False) -> None:
        if pool is not None:
            if wait:
                await pool.wait_idle()
            await pool.close()
            self._pools.discard(pool)

    def _task_function(self, task: Any) -> MappedFunction:
        limits = task.pool
        if not limits.processes and not is_async_handler(task.function):
            limits = limits._replace(threads=limits.threads or task.slots or cores())
        supplied = dict(self._injected)
        for kind in task.signature.supplied.values():
            if hasattr(kind, "progress"):  # `fdn.TaskContext`; a mapped call has no stored task to record its progress
                supplied[kind] = kind("", task.name)
        return MappedFunction(
            self.pooled(task.name, task.function, limits, FunctionRun("task", task.name), task),
            "",
            f"fdn.task.{task.name}",
            supplied,
            queue_limits(task),
            task.slots,
        )


def _inherited_state() -> object:
    """Return the directory, the environment and the module path, which a new worker takes from this process."""
    directory = ""
    with contextlib.suppress(OSError):  # the directory was deleted
        directory = os.getcwd()
    return directory, dict(os.environ), list(sys.path)
