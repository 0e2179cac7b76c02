"""Handlers that run in a pool. The node serves a stub: an `async def` with the same signature that awaits the pool.

A *chunk* is a batch of calls from `node.map` or an executor, which one worker runs in sequence.
"""

import asyncio
import functools
import inspect
import time
import types
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from fdn.errors import Cancelled, ConfigError, WorkerDied, WorkerTimeout, to_wire
from fdn.messages.binding import handler_hints
from fdn.messages.interceptors import FunctionRun
from fdn.messages.payloads import is_async_handler
from fdn.runner.function_executor import FunctionExecutor
from fdn.runner.function_runner import Runner
from fdn.runner.run_limits import RunLimits
from fdn.values import annotations
from fdn.values.exception_reports import traceback_text
from fdn.values.units import format_duration
from fdn.workers.code_digest import CodeDigest, digest_of
from fdn.workers.pickling import PortableError
from fdn.workers.pool_limits import PoolLimits
from fdn.workers.snapshots import snapshot
from fdn.workers.task_options import runnable, with_task_retries

__all__ = ("ChunkOutcome", "PooledTarget")

# a chunk that takes longer returns its results so far, and the caller resends the other calls
_CHUNK_S_MAX: Final = 1.0
_LOSSES: Final = (Cancelled, WorkerDied)  # they fail a whole chunk, which its caller sends again

Call = tuple[Sequence[Any], Mapping[str, Any]]
# The results of the successful calls in order, the errors by call index, and the seconds taken.
ChunkOutcome = tuple[list[Any], dict[int, dict[str, Any]], float]


class _PoolFunction:
    """The pool's function: it holds a function or an instance, and runs one call or a chunk of calls."""

    def __init__(self, make: Callable[[], Any], *, is_in_process: bool, has_retries: bool) -> None:
        self._make = make
        self._has_retries = has_retries
        self._is_in_process = is_in_process

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self._target  # noqa: B018  (a worker runs the constructor at its start, outside any call's time limit)

    @functools.cached_property
    def _target(self) -> Any:
        return self._make()

    def __call__(self, method: str, calls: Sequence[Call], *, is_chunk: bool) -> Any:
        function = getattr(self._target, method) if method else self._target
        if not is_chunk:
            # the arguments and keywords of the only call
            return function(*calls[0][0], **calls[0][1])
        # The next call may refill a result. A worker process sends a chunk's results before it takes another chunk.
        keep = _identity if self._is_in_process and len(calls) == 1 else snapshot
        pack = (_portable if self._is_in_process else _identity) if self._has_retries else to_wire
        return (_run_async_chunk if is_async_handler(function) else _run_chunk)(function, calls, keep, pack)


class PooledTarget:
    """A function, class or instance whose calls run in a pool. Each worker process makes its own instance of a class.

    Args:
        name: The name in messages.
        target: The function, class or instance.
        limits: The pool's options. Without processes and threads, only chunks of an `async def` can run.
        injected: The values that can be injected into a constructor, by annotation.
        runner: The node's runner.
        run_info: The description of the target's runs for the hooks.
        task: The definition of the task whose function is the target, or None.

    Attributes:
        functions: The functions by method name, for their signatures. A plain function has the empty name.
    """

    def __init__(
        self,
        name: str,
        target: Any,
        limits: PoolLimits,
        injected: Mapping[type, object],
        runner: Runner,
        run_info: FunctionRun,
        task: Any = None,
    ) -> None:
        self._retried = task if task is not None and task.retries else None
        self._run_info = run_info
        self._has_hooks = bool(runner.hooks)
        self.name, self.limits = name, limits
        if inspect.isclass(target):
            hints = (
                annotations.hints_of(target.__init__, include_extras=False)
                if inspect.isfunction(target.__init__)
                else {}
            )
            make: Any = functools.partial(target, **{key: injected[it] for key, it in hints.items() if it in injected})
        else:
            make = functools.partial(_identity, runnable(target, task))
        self.functions = _functions_of(target)
        # Worker processes follow the variables of the main program, but not those of an imported module.
        function = self.functions.get("")
        namespace = getattr(function and inspect.unwrap(function), "__globals__", {})
        is_kept = limits.processes and namespace.get("__name__") != "__main__"
        self._kept_variables = digest_of(function, has_variables=True).variables if is_kept else ""
        # `make` returns the object whose methods run: a new instance of a class, or the target itself
        self._run = _PoolFunction(make, is_in_process=bool(limits.processes), has_retries=self._retried is not None)
        self._run_limits = RunLimits(limits.timeout)
        self.pool: FunctionExecutor | None = None
        if limits.size:
            is_bound = inspect.ismethod(target.func if isinstance(target, functools.partial) else target)
            is_stateless = function is not None and not is_bound
            # the keywords of a `WorkerPool`; None runs the calls on threads
            options = limits._asdict() | {"is_stateless": is_stateless} if limits.processes else None
            self.pool = FunctionExecutor(runner, name, threads=limits.threads, pool=options, function=self._run)

    def code_digest(self) -> CodeDigest:
        """Return the version of the function that the pool runs. It is empty for a class."""
        return digest_of(self.functions.get(""))._replace(variables=self._kept_variables)

    def compare_variables(self) -> None:
        """See `WorkerPool.compare_variables`."""
        if self.pool is not None and self.pool.pool is not None:
            self.pool.pool.compare_variables()

    def make_stub(self) -> Any:
        """Return the stub function or object that the node serves instead of the target."""
        stubs = {method: self._method_stub(method, function) for method, function in self.functions.items()}
        if "" in stubs:
            return stubs[""]
        return type(self.name, (), {method: staticmethod(stub) for method, stub in stubs.items()})()

    async def run_chunk(self, method: str, calls: Sequence[Call]) -> ChunkOutcome:
        """Run the calls of a chunk in order. Stop early after `_CHUNK_S_MAX`."""
        losses = _LOSSES if self.pool else ()
        # A timeout ends the worker, and would lose the results of the chunk's earlier calls.
        if self.pool is None or self.limits.timeout is not None:
            alone: list[Call] = [((method, it), {}) for it in calls]
            return await _run_async_chunk(self._run_alone, alone, snapshot, to_wire, losses)
        results, errors, seconds = await self._in_pool(method, calls, is_chunk=True)
        if self._retried is not None:  # the errors are exceptions
            began = (clock := asyncio.get_running_loop().time)()
            for index in list(errors):
                try:
                    result = await self._run_alone(method, calls[index], errors.pop(index))
                    results.insert(index - sum(it < index for it in errors), snapshot(result))
                except losses:
                    raise
                except Exception as error:
                    errors[index] = to_wire(error)
            seconds += clock() - began
        return results, errors, seconds

    async def _run_alone(self, method: str, call: Call, error: Exception | None = None) -> Any:
        """Run one call of a chunk with its own timeout and retries. `error` is from its first attempt."""
        if self.pool is None:
            attempt = functools.partial(self._on_loop, method, call)
        else:
            attempt = functools.partial(self._in_pool, method, [call], is_chunk=False)
        return await (attempt() if self._retried is None else with_task_retries(self._retried, attempt, error))

    async def _on_loop(self, method: str, call: Call) -> Any:
        if self.limits.timeout is None:
            return await self._run(method, [call], is_chunk=False)
        try:
            async with asyncio.timeout(self.limits.timeout) as limit:
                result = await self._run(method, [call], is_chunk=False)
        except TimeoutError:
            if not limit.expired():
                raise
        if limit.expired():
            duration = format_duration(self.limits.timeout)
            raise WorkerTimeout(f"{self.name} ran longer than its timeout of {duration}", hint="raise timeout=")
        return result

    async def _in_pool(self, method: str, calls: Sequence[Call], *, is_chunk: bool) -> Any:
        assert self.pool is not None
        run_info = FunctionRun(self._run_info.kind, f"{self._run_info.name}.{method}") if method else self._run_info
        if self._has_hooks:
            # lets the hooks read the call's arguments; the copy is needed because runs share `_run_info`
            run_info = run_info._copy()._note(call=None if is_chunk else (self.functions[method], *calls[0]))
        return await self.pool.run(run_info, self._run, (method, calls), {"is_chunk": is_chunk}, self._run_limits)

    def _method_stub(self, method: str, function: Callable[..., Any]) -> Callable[..., Any]:
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise ConfigError(
                f"handler {self.name}{method and '.'}{method} is a generator, which cannot run in a pool",
                hint="return a list, or serve the stream without processes=",
            )

        async def front(*arguments: Any, **keywords: Any) -> Any:
            return await self._in_pool(method, [(arguments, keywords)], is_chunk=False)

        functools.update_wrapper(front, function)
        # a callable such as a partial has no annotations of its own for `update_wrapper` to copy
        if not annotations.is_function(function):
            annotations.annotate(front, handler_hints(self.name, function))
        return front


def _functions_of(target: Any) -> dict[str, Callable[..., Any]]:
    kind = target if inspect.isclass(target) else type(target)
    if inspect.isroutine(target) or isinstance(target, functools.partial):
        return {"": target}
    found: dict[str, Callable[..., Any]] = {}
    for name in dir(kind):
        if not name.startswith("_") and inspect.isroutine(member := getattr(kind, name)):
            is_method = inspect.isfunction(inspect.getattr_static(kind, name))
            # bound to the class, only so that the signature omits `self`
            found[name] = types.MethodType(member, kind) if is_method else member
    return found


def _identity(value: Any) -> Any:
    return value


def _portable(error: Exception) -> PortableError:
    return PortableError(error, traceback_text(error))


def _run_chunk(
    function: Callable[..., Any], calls: Sequence[Call], keep: Callable[[Any], Any], pack: Callable[[Exception], Any]
) -> ChunkOutcome:
    results, errors, began = [], {}, time.perf_counter()
    for index, (arguments, keywords) in enumerate(calls):
        try:
            results.append(keep(function(*arguments, **keywords)))
        except Exception as error:
            errors[index] = pack(error)
        if time.perf_counter() - began > _CHUNK_S_MAX:
            break
    return results, errors, time.perf_counter() - began


async def _run_async_chunk(
    function: Callable[..., Any],
    calls: Sequence[Call],
    keep: Callable[[Any], Any],
    pack: Callable[[Exception], Any],
    raised: tuple[type[Exception], ...] = (),
) -> ChunkOutcome:
    results, errors, clock = [], {}, asyncio.get_running_loop().time
    began = clock()
    for index, (arguments, keywords) in enumerate(calls):
        try:
            results.append(keep(await function(*arguments, **keywords)))
        except raised:
            raise
        except Exception as error:
            errors[index] = pack(error)
        if clock() - began > _CHUNK_S_MAX:
            break
    return results, errors, clock() - began
