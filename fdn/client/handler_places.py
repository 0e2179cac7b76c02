"""Prepares a client's handler for its place: the event loop, or threads. The wrappers keep the handler's signature.

They add what a node adds: the injected arguments, the `on_run` hooks and the time limit.
"""

import asyncio
import contextvars
import functools
import inspect
import weakref
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

from fdn.errors import ConfigError
from fdn.messages.interceptors import FunctionRun, RunKind
from fdn.messages.own_buffers import with_own_buffers
from fdn.runner.function_runner import Runner
from fdn.runner.run_hooks import host_classes, wraps_async
from fdn.runner.time_limit import can_be_cancelled, with_thread_time_limit, with_time_limit

if TYPE_CHECKING:
    from fdn.runner.function_executor import FunctionExecutor

__all__ = ("HandlerPlace", "is_plain")

_END: Final = object()


def is_plain(function: Callable[..., Any]) -> bool:
    """Return whether a handler is a plain `def`, with or without `yield`."""
    return not (can_be_cancelled(function) or wraps_async(function))


class _Injectables(Mapping[type, object]):
    """A client in the form that each annotation asks for: for asyncio, or blocking."""

    def __init__(self, client: Any) -> None:
        self._client = client

    def __getitem__(self, kind: Any) -> object:
        if kind not in host_classes():
            raise KeyError(kind)
        if kind.__module__.startswith("fdn.sync."):
            return self._client._blocking_form
        if self._client._BLOCKS:
            raise ConfigError(
                f"a handler of fdn.sync.Client takes fdn.{kind.__name__}", hint="annotate it as fdn.sync.Client"
            )
        return self._client

    def __iter__(self) -> Iterator[type]:
        return iter(host_classes())

    def __len__(self) -> int:
        return len(host_classes())


class HandlerPlace:
    """The place of the handlers of one service or subscription.

    Args:
        threads: The number of threads for plain handlers. A blocking client has threads of its own.
        timeout_s: The time limit of one run, or None.
        concurrency: The maximum number of concurrent runs.

    Attributes:
        injectables: The values for `inject`.
        only_thread: The executor if it has one thread, or None.
    """

    def __init__(
        self, client: Any, kind: RunKind, name: str, threads: int, timeout_s: float | None, concurrency: int
    ) -> None:
        self.injectables = _Injectables(client)
        self._blocks = client._BLOCKS
        self._runner = Runner(client._interceptors)
        self._kind = kind
        self._name = name
        self._timeout_s = timeout_s
        self._concurrency = concurrency
        self._executor: FunctionExecutor | None = None
        if threads and not self._blocks:
            from fdn.runner import function_executor

            self._executor = function_executor.FunctionExecutor(self._runner, name, threads=threads)
            client._executors.add(self._executor)
            weakref.finalize(self._executor, self._executor.threads.end).atexit = False
        self.only_thread = self._executor if threads == 1 else None

    def wrap(self, name: str, function: Callable[..., Any], *, has_client: bool) -> Callable[..., Any]:
        """Return the function that the client calls in place of the handler `name`."""
        what = f"service {name}" if self._kind == "service" else f"the subscription to {name}"
        if self._executor is not None and is_plain(function):
            if not inspect.isgeneratorfunction(inspect.unwrap(function)):
                return self._on_thread(self._executor, name, function)
            function = _generator_on_thread(name, function)
        if self._timeout_s is None or (name != self._name and not self._blocks and is_plain(function)):
            return self._runner.wrap_for_loop(self._kind, name, function, has_node=has_client)
        hooked = self._runner.wrap_for_loop(self._kind, name, function, has_node=has_client)
        if self._blocks:
            return with_thread_time_limit(what, hooked, self._timeout_s, self._concurrency)
        return with_time_limit(what, hooked, self._timeout_s)

    def _on_thread(self, executor: "FunctionExecutor", name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        from fdn.runner.run_limits import RunLimits

        run = FunctionRun(self._kind, name)

        @functools.wraps(function)
        def copying(*args: Any, **kwargs: Any) -> Any:
            # The thread's next call may change the result's buffers before the loop encodes them.
            return with_own_buffers(function(*args, **kwargs))

        async def awaited(*args: Any, **kwargs: Any) -> Any:
            return await executor.run(run, copying, args, _with_blocking_items(kwargs), RunLimits(self._timeout_s))

        return _like(function, awaited)


def _generator_on_thread(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
    """Return an async generator function that runs each plain generator on a thread of its own."""
    from fdn.runner.on_thread import on_thread
    from fdn.runner.thread_pool import WorkerThreads

    async def streamed(*args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        threads, context = WorkerThreads(f"fdn-{name}"), contextvars.copy_context()
        items = function(*args, **_with_blocking_items(kwargs))
        try:
            while (item := await on_thread(threads, context.run, next, items, _END)) is not _END:
                try:
                    yield item
                except BaseException:  # a cancelled step still runs; its generator closes when that step drops it
                    await on_thread(threads, context.run, items.close)
                    raise
        finally:
            threads.end()

    return _like(function, streamed)


def _with_blocking_items(keywords: Mapping[str, Any]) -> dict[str, Any]:
    """Replace a request stream with an iterator for another thread."""
    loop = asyncio.get_running_loop()

    def blocking(items: AsyncIterator[Any]) -> Iterator[Any]:
        async def read() -> Any:
            return await anext(items, _END)

        while (item := asyncio.run_coroutine_threadsafe(read(), loop).result()) is not _END:
            yield item

    return {name: blocking(it) if isinstance(it, AsyncIterator) else it for name, it in keywords.items()}


def _like(function: Callable[..., Any], wrapper: Callable[..., Any]) -> Callable[..., Any]:
    is_function = inspect.isroutine(function) or isinstance(function, functools.partial)
    return functools.update_wrapper(wrapper, function if is_function else function.__call__)  # type: ignore[operator]
