"""The wrapping of every user function: `on_run` hooks, Django's cleanup, and the check for dropped coroutines.

It applies alike on the loop, on threads and in worker processes. A *dropped* coroutine is a coroutine of fdn that a
plain `def` has created and never awaited. Its work never happens, so the run fails with an error.
"""

import contextlib
import contextvars
import functools
import gc
import inspect
import logging
import sys
import warnings
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any, Final, Self, TypeAlias

from fdn.errors import ConfigError, Error
from fdn.messages.interceptors import FunctionRun
from fdn.messages.payloads import is_async_handler
from fdn.scopes.context import get_scope

__all__ = (
    "Hooks",
    "bad_hook",
    "call_off_loop",
    "call_with_hooks",
    "enter_hooks",
    "host_classes",
    "node_classes",
    "report_to_hooks",
    "wraps_async",
)

_log = logging.getLogger(__name__)
Hooks: TypeAlias = Sequence[Callable[[FunctionRun], Any]]
_NODE_MODULES: Final = ("fdn.node", "fdn.sync.node")
_CLIENT_MODULES: Final = ("fdn.client.client", "fdn.sync.client")
# The name of the last coroutine of fdn that the running code has dropped. Each drop sets a new tuple, so that a
# comparison by identity detects it.
_dropped_var: Final = contextvars.ContextVar[tuple[str] | None]("fdn_dropped", default=None)


class _HookStack(contextlib.ExitStack):
    """The entered hooks of one run. A hook sees the run's exception, but cannot suppress it."""

    run: FunctionRun

    def __exit__(self, *exception: Any) -> None:
        if exception[0] is not None:
            self.run._note(raised=exception[0])
        super().__exit__(*exception)  # a hook that swallows an error must not turn a failure into a success

    def pop_all(self) -> Self:
        stack = super().pop_all()
        stack.run = self.run
        return stack


def node_classes() -> list[type]:
    """Return those of `fdn.Node` and `fdn.sync.Node` that are imported. No annotation can name the others."""
    return [kind for name in _NODE_MODULES if (kind := getattr(sys.modules.get(name), "Node", None)) is not None]


def host_classes() -> list[type]:
    """Return the imported classes of nodes and clients. A parameter with such an annotation gets the client."""
    clients = (getattr(sys.modules.get(name), "Client", None) for name in _CLIENT_MODULES)
    return [*node_classes(), *filter(None, clients)]


def wraps_async(function: Callable[..., Any]) -> bool:
    """Return whether a function is an `async def`, or a decorator's wrapper around one."""
    inner = inspect.unwrap(function.func if isinstance(function, functools.partial) else function)
    return is_async_handler(function) or is_async_handler(inner)


def enter_hooks(hooks: Hooks, run: FunctionRun, call: tuple[Any, ...] | None = None) -> _HookStack:
    """Enter the hooks, the first outermost, and return the context manager that exits them.

    Args:
        call: The function with its positional and keyword arguments.
    """
    scope = get_scope()
    run = run._copy() if scope is None else run._copy(headers=dict(scope.headers or {}), trace_id=scope.trace_id.hex())
    with _HookStack() as stack:
        stack.run = run._note(call=call)
        for hook in hooks:
            block = hook(run)
            if inspect.isgenerator(block):
                # Turn the generator object into a context manager: `iter` returns the generator itself.
                block = contextlib.contextmanager(iter)(block)
            elif not hasattr(block, "__enter__"):
                raise bad_hook(hook, "does not yield")
            try:
                stack.enter_context(block)
            except RuntimeError as error:
                if error.args != ("generator didn't yield",):
                    raise
                raise bad_hook(hook, "does not yield") from None
        # Leave the hooks entered for the caller. The `with` exits them only if entering a later hook fails.
        return stack.pop_all()


def report_to_hooks(hooks: Hooks, run: FunctionRun | None, error: Error) -> None:
    """Report an error that has ended a run from outside: enter the hooks again, and raise it at their `yield`."""
    if not hooks or run is None:
        return

    def show() -> None:
        with enter_hooks(hooks, run):
            raise error

    try:
        contextvars.copy_context().run(show)
    except Exception as raised:
        if raised is not error:
            _log.warning("a hook of %s %s has raised %r on the node's loop", run.kind, run.name, raised)


def bad_hook(hook: Callable[..., Any], fault: str) -> ConfigError:
    """Return the error of a hook that has the wrong form."""
    name = getattr(hook, "__qualname__", "on_run")
    return ConfigError(f"the hook {name} {fault}", hint="write on_run as a plain def that yields once on every path")


def call_with_hooks(
    hooks: Hooks, run: FunctionRun, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Any:
    """Call a function inside the hooks.

    The caller must await a returned coroutine in the same context, because that coroutine exits the hooks.

    Raises:
        Error: A plain function has dropped a coroutine of the node. The function's own exceptions propagate.
    """
    if not hooks:
        return _call_checked(run, function, args, kwargs)
    with enter_hooks(hooks, run, (function, args, kwargs)) as stack:
        result = _call_checked(run, function, args, kwargs)
        if inspect.iscoroutine(result):
            return _finish(stack.pop_all(), result)
        # `_note` stores the result in the run, where the hooks can read it as they exit, and returns the run.
        return stack.run._note(returned=result).result


def call_off_loop(
    hooks: Hooks, run: FunctionRun, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Any:
    """Do `call_with_hooks` on a thread or in a worker process, between two clean-ups of Django's connections."""
    if "django.db" not in sys.modules:
        return call_with_hooks(hooks, run, function, args, kwargs)
    from fdn.runner.django_connections import close_broken_async_connections, close_stale_connections

    close_stale_connections()
    try:
        result = call_with_hooks(hooks, run, function, args, kwargs)
    finally:
        close_stale_connections()  # an idle thread must not occupy one of the database's sessions
    if inspect.iscoroutine(result):
        close_broken_async_connections()
    return result


async def _finish(stack: _HookStack, coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Await the coroutine that a function has returned, and then exit the hooks in `stack`."""
    with stack:
        return stack.run._note(returned=await coroutine).result


def _call_checked(
    run: FunctionRun, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Any:
    """Call a function, and raise `Error` if it has dropped a coroutine of fdn."""
    before = _dropped_var.get()
    result = function(*args, **kwargs)
    if (dropped := _dropped_var.get()) is None or dropped is before:
        return result
    if inspect.iscoroutine(result):
        result.close()
    raise Error(
        f"{run.kind} {run.name} is a plain def, and has dropped the coroutine {dropped[0]} unstarted; "
        "the blocking form is fdn.sync.Node",
        hint="take `node: fdn.sync.Node` on a thread or in a worker process, or use `async def` and await the call",
    )


def _on_never_awaited(warn: Callable[[Any], None], coroutine: Any) -> None:
    """Record a coroutine of fdn that is freed unawaited, in the context of the code that has dropped it."""
    frame = coroutine.cr_frame
    is_own = frame is not None and str(frame.f_globals.get("__name__")).startswith("fdn.")
    # the cyclic garbage collector may run in the context of an unrelated run
    if is_own and not gc.is_finalized(coroutine):
        _dropped_var.set((f"{coroutine.__name__.lstrip('_')}()",))
    warn(coroutine)


# CPython calls this function for its warning "was never awaited". Patching it costs nothing until then. It also
# distinguishes a dropped coroutine from one that waits in `run_coroutine_threadsafe`.
if (_warn := getattr(warnings, "_warn_unawaited_coroutine", None)) is not None:
    vars(warnings)["_warn_unawaited_coroutine"] = functools.partial(_on_never_awaited, _warn)
