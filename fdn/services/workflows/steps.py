"""Definition and execution of a workflow's steps: on the event loop, on shared threads, or in worker processes."""

import asyncio
import functools
import inspect
import logging
import weakref
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final

from fdn.errors import BadRequest, Error, from_wire, to_wire
from fdn.messages.interceptors import FunctionRun
from fdn.messages.payloads import is_async_handler
from fdn.runner.function_executor import FunctionExecutor
from fdn.runner.run_hooks import node_classes
from fdn.runner.slot_lending import holding_var
from fdn.runner.slots import HeldSlots, Slots
from fdn.scopes.context import Context
from fdn.scopes.process_exits import contain_exits
from fdn.services.tasks.context import RetryAfter, TaskContext
from fdn.services.tasks.face.decorator import options_of
from fdn.services.tasks.face.definition import TaskDefinition, define_task
from fdn.services.tasks.face.retries import pack_values, replaced_values, stored_values
from fdn.services.tasks.face.signature import TaskSignature
from fdn.services.tasks.records import StepRow
from fdn.services.tasks.worker.execution import limits_of
from fdn.services.workflows.step_errors import ErrorClasses, pack_error, pop_classes
from fdn.values import annotations

if TYPE_CHECKING:
    from fdn.services.tasks.worker.task_runner import RunnerHost

__all__ = (
    "GRACE_S",
    "NO_OPTIONS",
    "StepWithheld",
    "StepWorkers",
    "define_step",
    "interrupt_step",
    "pop_function",
    "split_options",
    "step_signature",
    "supplied_to_partial",
    "with_replaced",
)

GRACE_S: Final = 30.0  # how long an undo waits for the end of its step
_log = logging.getLogger(__name__)
# The context of each running step whose function takes one, by the step's asyncio task.
_contexts: "weakref.WeakKeyDictionary[asyncio.Task[Any], TaskContext]" = weakref.WeakKeyDictionary()
_STEP_OPTIONS: Final = ("retries", "backoff", "backoff_max", "no_retry", "timeout", "processes", "undo", "name")
_Options = tuple[Mapping[str, Any], Mapping[str, Any], Mapping[str, Any], Any, ErrorClasses]
NO_OPTIONS: Final[_Options] = {}, {}, {}, None, ()


class StepWithheld(Exception):
    """Raised in place of a step's start, because the workflow's run must end first."""


def interrupt_step(task: "asyncio.Task[Any]") -> bool:
    """Cancel a step's task, and set `is_cancelled` for a thread that polls it. Return False if the task has ended."""
    if (context := _contexts.pop(task, None)) is not None and not task.done():
        context.is_cancelled = True
    return task.cancel()


def define_step(function: Callable[..., Any], name: str, **options: Any) -> TaskDefinition:
    """Check the options of a step, which are those of a task. A task's function brings its own `timeout`.

    Raises:
        BadRequest: `function` cannot be called.
        ConfigError: An option is invalid.
    """
    if (timeout := options_of(function).get("timeout")) is not None:
        options.setdefault("timeout", timeout)
    if inspect.isfunction(function) and type(name) is str and not options:
        return _plain_step(function, name or function.__name__.strip("<>"))
    return _checked_step(function, name, options)


def split_options(options: dict[str, Any]) -> _Options:
    """Split the keywords of `flow.step` into its options and the function's keyword arguments.

    Return the step's options, the subset that tasks share, the keyword arguments, `undo_before` and `raises`.
    """
    chosen: dict[str, Any] = {key: options.pop(key) for key in _STEP_OPTIONS if key in options}
    undo_before = pop_function(options, "undo_before")
    raises = pop_classes(options, "raises")
    policy = {key: value for key, value in chosen.items() if key not in ("name", "undo")}
    if retry_on := pop_classes(options, "retry_on"):
        policy["retry_on"] = retry_on
    return chosen, policy, {**options.pop("kwargs", {}), **options}, undo_before, raises


def pop_function(options: dict[str, Any], key: str) -> Any:
    """Pop an option if its value is callable. Any other value is an argument, since a function cannot be stored."""
    return options.pop(key) if callable(options.get(key)) else None


def name_of(work: object) -> str:
    """Return the name of a function or a task. A partial or a mock has the name of the function that it stands for."""
    if isinstance(work, str):
        return work
    name = getattr(work, "__name__", "") or getattr(work, "_mock_name", "")
    if not name and isinstance(work, functools.partial):
        return name_of(work.func)
    return (name or type(work).__name__).strip("<>")


@functools.lru_cache(maxsize=1024)
def _plain_step(function: Callable[..., Any], name: str) -> TaskDefinition:
    """Return the definition of a step without options. It is cached, because each step of each replay needs one."""
    return _checked_step(function, name, {})


def _checked_step(function: Callable[..., Any], name: str, options: dict[str, Any]) -> TaskDefinition:
    if not callable(function):
        if inspect.iscoroutine(function):
            function.close()
        raise BadRequest(f"{function!r:.80} is not a function", hint="write flow.step(charge, user), without a call")
    name = name or name_of(function)
    # `define_task` accepts only plain functions, and marks them as tasks. So it gets a dummy, which the next line
    # replaces.
    checked = define_task(lambda: None, name=name, **options) if options or type(name) is not str else _defaults(name)
    return TaskDefinition(**{**vars(checked), "function": function})


@functools.lru_cache(maxsize=1024)
def _defaults(name: str) -> TaskDefinition:
    """Return a definition with the default options. It is cached, so that a replay does not validate them each time."""
    return define_task(lambda: None, name=name)


@functools.lru_cache(maxsize=1024)
def step_signature(name: str, function: Callable[..., Any], noun: str = "step") -> TaskSignature:
    """Return the signature of a step's function. A built-in function takes any arguments."""
    is_plain = inspect.isfunction(function) or inspect.ismethod(function)
    return TaskSignature(name, function if is_plain else lambda *args, **kwargs: None, noun)


def supplied_to_partial(function: Any, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, type]:
    """Return the classes of a partial's parameters that fdn supplies, and that have no value yet, by name."""
    if not isinstance(function, functools.partial):
        return {}
    try:
        hints, signature = annotations.hints_of(function.func), annotations.signature(function)
        given = {*signature.bind_partial(*args, **kwargs).arguments, *function.keywords}
    except TypeError, NameError, ValueError:  # a built-in function, or a call that is about to fail by itself
        return {}
    missing = (key for key in signature.parameters if key in hints and key not in given)
    kinds = (Context, TaskContext, *node_classes())
    return {key: kind for key in missing for kind in kinds if hints[key] in (kind, kind | None)}


def with_replaced(step: TaskDefinition, values: dict[str, Any], replaced: bytes) -> dict[str, Any]:
    """Return a step's arguments, overridden by the values that `fdn.RetryAfter` has given in earlier attempts."""
    if not replaced:
        return values
    signature = step_signature(step.name, step.function)
    return values | signature.decoded(stored_values(signature, replaced))


class StepWorkers:
    """The threads and worker processes of one workflow name on this node. They start at their first use."""

    def __init__(self, workflow: TaskDefinition, host: "RunnerHost") -> None:
        self._workflow = workflow
        self._host = host
        self._executors: dict[int, tuple[FunctionExecutor, Slots]] = {}  # by number of processes
        # by stable key: the end of a thread that outlives its attempt
        self._blocked: dict[str, asyncio.Future[Any]] = {}

    async def call(
        self,
        step: TaskDefinition,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        context: TaskContext,
        on_start: Callable[[], None],
        on_blocked: Callable[[], None] | None,
        awaits_thread: bool,
    ) -> Any:
        """Return a step's result, or raise its error. When a worker is free, `on_start` and the timeout begin.

        Args:
            on_blocked: Called if a thread of the step outlives this call.
            awaits_thread: Whether such a thread first gets `GRACE_S` to end, so that an undo comes after its effect.
        """
        task = asyncio.current_task()
        assert task is not None
        if step_signature(step.name, step.function).supplied or isinstance(step.function, functools.partial):
            _contexts[task] = context
        # `context.id` is the step's stable key, its idempotency key. Wait for the thread of an earlier attempt.
        if context.id in self._blocked and self._workflow.limits.concurrency:
            await asyncio.wait([self._blocked[context.id]])
        executor, slots = self._executor_for(step)
        # The step holds slots of its own. `self._host.slots` below is the limit that all tasks of the node share.
        holding, workflow_holding = HeldSlots(asyncio.get_running_loop()), holding_var.get()
        holding_var.set(holding)
        try:
            if step.pool.processes or not is_async_handler(step.function):
                await holding.take(slots)
            if self._host.slots is not None:
                await holding.take(self._host.slots)
            limits = limits_of("step", step, holding, functools.partial(setattr, context, "is_cancelled", True))
            about = FunctionRun("step", step.name, context.id, context.attempt)
            if self._host.runner.hooks:
                supplied = tuple(step_signature(step.name, step.function).supplied)
                about._note(rule=step.retry_rule(context.attempt - 1), supplied=supplied)
            on_start()
            now = task.get_loop().time
            meter, began = self._host.meters.get("step.in", f"{self._workflow.name}.{step.name}", now), now()
            meter.running[id(holding)] = began
            try:
                result = await contain_exits(executor.run(about, step.function, args, kwargs, limits))
            except Exception as error:
                meter.ended(began, error)
                raise
            finally:
                del meter.running[id(holding)]
            meter.ended(began)
            return result
        except asyncio.CancelledError as error:
            if task.cancelling():
                raise
            # The step has raised `CancelledError` itself. Convert it, so that it does not cancel the workflow.
            raise from_wire(to_wire(error)) from error
        finally:
            holding_var.set(workflow_holding)
            holding.release()
            if (thread := holding.blocked) is not None and not thread.done():
                self._blocked[context.id] = thread
                thread.add_done_callback(lambda _: self._blocked.pop(context.id, None))
                # the workflow also keeps its share of the limits until the thread ends
                if workflow_holding is not None:
                    workflow_holding.keep_until(thread)
                if awaits_thread and not (await asyncio.wait([thread], timeout=GRACE_S))[0]:
                    _log.warning("a thread of the step %s goes on, so its undo_before= may come too early", step.name)
                if on_blocked is not None and not thread.done():
                    on_blocked()

    async def should_retry(self, row: StepRow, step: TaskDefinition, error: Exception) -> bool:
        """Return whether a failed attempt is repeated: by the step's options, or because the node's stop caused it."""
        rule = step.retry_rule(row.attempts - 1)
        return rule.should_retry(type(error)) or await self._host.is_caused_by_stop(error)

    def plan_retry(
        self, row: StepRow, step: TaskDefinition, error: Exception, replaced: bytes, raises: ErrorClasses
    ) -> None:
        """Turn a failed entry into one that waits for a retry, unless the retry's arguments cannot be stored.

        `replaced` holds the encoded arguments that earlier errors have replaced, by parameter.
        """
        signature = step_signature(step.name, step.function)
        try:
            if values := replaced_values(signature, error):
                earlier = stored_values(signature, replaced) if replaced else {}
                replaced = pack_values(signature, earlier | values, self._host.may_note)
        except Error as refusal:
            row.packed = pack_error(refusal)
            return
        if replaced:
            row.packed = pack_error(error, raises, replaced, self._host.may_note)
        backoff_s = error.pause_s if isinstance(error, RetryAfter) else step.retry_backoff_s(row.attempts - 1)
        # `due_at` is a duration here, and 0 would mean no timer.
        row.state, row.due_at = "waiting", max(backoff_s, 1e-6)

    async def close(self) -> None:
        """Stop the threads and worker processes."""
        await asyncio.gather(*(executor.close() for executor, _ in self._executors.values()))

    def _executor_for(self, step: TaskDefinition) -> tuple[FunctionExecutor, Slots]:
        """Return the executor for a step and the slots that limit it. Create them at first use."""
        processes, settings = step.pool.processes, self._host.settings
        if processes not in self._executors:
            if processes:
                pool = {"processes": processes, "is_stateless": True}
                executor = FunctionExecutor(self._host.runner, self._workflow.name, pool=pool, function=step.function)
                self._executors[processes] = executor, Slots(processes)
            else:
                executor = FunctionExecutor(self._host.runner, self._workflow.name)
                self._executors[processes] = executor, Slots(settings.threads, lent_max=settings.lent_max)
        return self._executors[processes]
