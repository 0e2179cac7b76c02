"""The state that all function runs of one node share: the `on_run` hooks, and the abandoned threads."""

import contextlib
import functools
import inspect
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

from fdn.messages.interceptors import FunctionRun, Interceptor, RunKind
from fdn.messages.payloads import is_async_handler
from fdn.metrics.interpreter_pauses import GIL
from fdn.runner.run_hooks import bad_hook, call_with_hooks, enter_hooks, wraps_async
from fdn.scopes.background import TaskSet
from fdn.scopes.submissions import call_confirmed
from fdn.values.monotonic_clock import monotonic

if TYPE_CHECKING:
    from fdn.runner.current_node import CurrentNode
    from fdn.runner.thread_run import ThreadRun
    from fdn.warnings.problems import Problem

__all__ = ("Runner",)

_FREEZE_SHOWN_S: Final = 300.0


class Runner:
    """Holds a node's hooks, and wraps the handlers that run on the loop. A `FunctionExecutor` runs all other functions.

    Attributes:
        hooks: The method `on_run` of each interceptor that overrides it.
        abandoned: The calls that still run on threads after their timeout or cancellation.
        node: The node, or None on a client.
        submissions: The calls of `task.delay()` on the loop whose tasks are not stored yet.
        stop_waiters: The asyncio tasks that await `Node.stop`.

    Raises:
        ConfigError: A hook is an `async def`.
    """

    def __init__(self, interceptors: Sequence[Interceptor] = ()) -> None:
        plain = Interceptor.on_run
        self.hooks = tuple(it.on_run for it in interceptors if getattr(type(it), "on_run", plain) is not plain)
        for hook in self.hooks:
            if inspect.iscoroutinefunction(hook) or inspect.isasyncgenfunction(inspect.unwrap(hook)):
                raise bad_hook(hook, "is an async def")
        self.abandoned: set[ThreadRun] = set()
        self.node: CurrentNode | None = None
        self.submissions = TaskSet("fdn-delay")
        self.stop_waiters: set[object] = set()
        self._made_at = monotonic()

    def wrap_for_loop(
        self, kind: RunKind, name: str, function: Callable[..., Any], *, has_node: bool
    ) -> Callable[..., Any]:
        """Wrap a handler in the hooks and the check for dropped coroutines. Return it unchanged if it needs neither.

        The wrapper keeps the handler's signature. A plain wrapper around an `async def` becomes an `async def`, so that
        its feature awaits it.

        Args:
            has_node: Whether the node was injected into the handler, which may then forget to await one of its
                coroutines.
        """
        hooks, run = self.hooks, FunctionRun(kind, name)
        inner = inspect.unwrap(function.func if isinstance(function, functools.partial) else function)
        is_stream = inspect.isasyncgenfunction(function) or inspect.isasyncgenfunction(inner)
        is_direct = is_async_handler(function) or inspect.isasyncgenfunction(function)
        if inspect.isgeneratorfunction(function) or not callable(function):
            return function  # the feature that serves it raises the error
        if kind != "timer" and not hooks and (is_direct or not (has_node or is_stream or wraps_async(function))):
            return function

        def plain(*args: Any, **kwargs: Any) -> Any:
            return call_with_hooks(hooks, run, function, args, kwargs)

        async def awaited(*args: Any, **kwargs: Any) -> Any:
            result = call_with_hooks(hooks, run, function, args, kwargs)
            return await result if inspect.isawaitable(result) else result

        async def streamed(*args: Any, **kwargs: Any) -> AsyncIterator[Any]:
            with enter_hooks(hooks, run, (function, args, kwargs)):
                async with contextlib.aclosing(function(*args, **kwargs)) as items:
                    async for item in items:
                        yield item

        def timed(*args: Any, **kwargs: Any) -> Any:  # a timer's scheduler awaits what its function returns
            return call_confirmed(plain, *args, **kwargs)

        is_function = inspect.isroutine(function) or isinstance(function, functools.partial)
        wrapper = streamed if is_stream else timed if kind == "timer" else awaited if wraps_async(function) else plain
        return functools.update_wrapper(wrapper, function if is_function else function.__call__)  # type: ignore[operator]

    def problems(self, node: str) -> "Iterator[Problem]":
        """Report each function that has held the GIL, and each name with blocked threads, with its oldest stack."""
        since = max(self._made_at, monotonic() - _FREEZE_SHOWN_S)
        for function, seconds in GIL.frozen_by(since).items():
            from fdn.warnings.problems import Problem

            yield Problem(
                kind="gil_held",
                subject=f"{function.partition(' ')[0]}@{node}",
                sentence=f"{function} has held the interpreter lock, and frozen {node} for {seconds:.0f} s",
                reason="the members may take the node for dead, and repeat its work; give the function processes=",
                look=f"fdn logs {node}",
                numbers={"held_s": round(seconds, 1)},
                node=node,
            )
        if self.abandoned:
            from fdn.runner.thread_run import blocked_problems

            yield from blocked_problems(self.abandoned, node)
