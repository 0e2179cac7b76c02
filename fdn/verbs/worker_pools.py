"""The methods of a node that use worker processes: `map`, `executor`, `joblib`, and the pools of `processes=`.

`fdn.workers` holds the implementation, which is imported at the first use.
"""

import asyncio
import inspect
import operator
from collections.abc import AsyncIterable, AsyncIterator, Callable, Coroutine, Iterable
from concurrent.futures import Executor
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias, TypeVar, cast, overload

import msgspec

from fdn.handlers.services import Service
from fdn.runner.slot_lending import AwaitedTask, with_lent_slot
from fdn.scopes.context import Context, Scope, scope_var
from fdn.verbs.pool_owner import PoolOwner

if TYPE_CHECKING:
    from fdn.workers.executor import NodeExecutor
    from fdn.workers.map_node import MapNode

__all__ = ("MapProgress", "NodeWorkerPoolMethods")

_T = TypeVar("_T")
_CHUNKS_MAX: Final = 1024  # chunks of `map` that may run at once on one node; as many may wait
MapProgress: TypeAlias = bool | Callable[[int, int | None], object]


class NodeWorkerPoolMethods(PoolOwner):
    """The methods of a node that run functions in worker processes."""

    __slots__ = ()

    @overload
    def map(
        self,
        function: Callable[..., Coroutine[Any, Any, _T]],
        items: Iterable[Any] | AsyncIterable[Any],
        *,
        ordered: bool = True,
        return_exceptions: Literal[False] = False,
        progress: MapProgress = False,
    ) -> AsyncIterator[_T]: ...

    @overload
    def map(
        self,
        function: Callable[..., _T],
        items: Iterable[Any] | AsyncIterable[Any],
        *,
        ordered: bool = True,
        return_exceptions: Literal[False] = False,
        progress: MapProgress = False,
    ) -> AsyncIterator[_T]: ...

    @overload
    def map(
        self,
        function: Callable[..., Any] | str,
        items: Iterable[Any] | AsyncIterable[Any],
        *,
        ordered: bool = True,
        return_exceptions: bool = False,
        progress: MapProgress = False,
    ) -> AsyncIterator[Any]: ...

    def map(
        self,
        function: Callable[..., Any] | str,
        items: Iterable[Any] | AsyncIterable[Any],
        *,
        ordered: bool = True,
        return_exceptions: bool = False,
        progress: MapProgress = False,
    ) -> AsyncIterator[Any]:
        """Call `function` with each item, on the workers of all nodes that have it, and yield the results.

        Nothing is stored. Items travel in chunks of about 50 ms of work. The chunk of a dead worker or node runs again.

        Args:
            function: A service or task, a `functools.partial` of one, or its name.
            items: An iterable or async iterable. It is read as fast as the workers and the consumer go.
            ordered: Yield in the order of `items`. False yields each result when it is ready.
            return_exceptions: Yield an item's exception in its place. False raises it, and cancels the rest.
            progress: True draws a bar on stderr. A function gets the number of finished items, and the total or None.

        Raises:
            BadRequest: `function` is not registered, or an item does not fit its annotation.
            NotFound: No node has the function.
            RemoteError: The function raised. For a built-in exception, the error is also an instance of its class.
            WorkerDied: One item killed its worker three times.
        """
        from fdn.scopes.interrupted_reads import InterruptibleAsyncGenerator
        from fdn.workers.map_run import MapRun

        self._check_running()
        node = cast("MapNode", self)
        run = MapRun(node, function, items, ordered=ordered, return_exceptions=return_exceptions, progress=progress)
        return InterruptibleAsyncGenerator(run.results())

    def executor(self, *, local: bool = False, processes: int | str = "auto") -> Executor:
        """Return a `concurrent.futures.Executor` that runs services and tasks on all nodes that have them.

        Any thread may submit. On the node's loop, use the executor through `loop.run_in_executor`.

        Args:
            local: Run any function, also a lambda, in worker processes of this node. Values then travel as pickles.
            processes: With `local`, the number of processes. "auto" is the number of cores.
        """
        return self._executor(local, processes)

    def joblib(self, *, local: bool = False, processes: int | str = "auto") -> Any:
        """Return a backend for `joblib.parallel_config(backend=...)`. `executor` describes the arguments."""
        from fdn.workers.joblib_backend import JoblibBackend

        return JoblibBackend(self._executor(local, processes))

    def _executor(self, local: bool, processes: int | str) -> "NodeExecutor":
        from fdn.errors import ConfigError
        from fdn.workers.executor import NodeExecutor
        from fdn.workers.pool_limits import pool_limits

        self._check_running()
        limits = pool_limits("executor", processes)
        if not limits.processes or (processes != "auto" and not local):
            raise ConfigError(f"executor(processes={processes!r})", hint="pass local=True, and at least 1 process")
        node = cast("MapNode", self)
        return self._pools.local_executor(node, limits) if local else NodeExecutor(node, None)

    async def _act_for_worker(
        self,
        scope: Scope | None,
        is_waiting: AwaitedTask | bool,
        path: str,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> Any:
        """Call a method of this node, such as `kv.get`, on behalf of a worker process.

        If `is_waiting` is set, the worker waits for another task, and its running task lends its slots meanwhile.
        """
        scope_var.set(scope)
        result = operator.attrgetter(path)(self)(*args, **kwargs)
        if not inspect.isawaitable(result):
            return result
        return await (with_lent_slot(result, is_waiting) if is_waiting else result)

    def _offer_unpooled(self, name: str, target: object) -> None:
        """Let other nodes' `map` learn the version of a function that is served without a pool."""
        if inspect.isfunction(target):
            cast("Service", self._dispatcher.service(name)).mapped_function = target
            self._serve_map()

    def _serve_map(self) -> None:
        """Serve `fdn.map`, which runs the chunks of other nodes' `map`.

        Only a node with tasks, pooled services or served functions does.
        """
        if self._dispatcher.service("fdn.map") is not None:
            return

        def find(name: str) -> Any:
            tasks = (task for app in self._kernel.node._apps for task in app.tasks.values() if task.name == name)
            task = next(tasks, None)
            # the setting `tasks.runs` says whether this node runs tasks at all
            runs = task is not None and self.settings.section("tasks").runs
            return self._pools.function(name, task if runs else None)

        def unpooled(name: str) -> Any:
            service = self._dispatcher.service(name)
            return None if service is None else service.mapped_function

        async def answer(body: msgspec.Raw, context: Context) -> Any:
            from fdn.workers.map_service import MapService

            # None in a cluster without keys, where every caller is allowed
            access = self._access
            allows = None if access is None else lambda *arguments: access.permissions.denial(*arguments) is None
            return await MapService(find, allows, unpooled, self._kernel.identity.may_note).handle(body, context)

        # `fdn.map` itself needs no permission: each function has its own
        check_permission, self._dispatcher.check_access = self._dispatcher.check_access, None
        self._dispatcher.add(Service("fdn.map", answer, concurrency=_CHUNKS_MAX, mailbox_max=_CHUNKS_MAX, system=True))
        self._dispatcher.check_access = check_permission

    async def _work_stats(self, *, builds: bool = True) -> dict[str, Any]:
        # `_pools` is a lazy attribute of `PoolOwner`, which the check with `vars` below does not create
        stats = await super()._work_stats(builds=builds)
        if "_pools" in vars(self):
            stats["parts"] = {**stats["parts"], "workers": self._pools.stats()}
        return stats

    async def _close_pools(self) -> None:
        """Cancel the pools' background tasks, and close the pools."""
        # cancel each task, and wait for those that were still running; `vars` avoids creating the lazy attributes
        if tasks := [task for task in vars(self).get("_work", ()) if task.cancel()]:
            await asyncio.wait(tasks)
        if "_pools" in vars(self):
            await self._pools.close()
