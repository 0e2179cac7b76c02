"""The code of a worker process: it runs one call at a time, and forwards logs, metrics and API calls to its node.

The node sends the pool's function first, and then a `WorkerCall` for each call. The worker replies to each message with
`("result", value)` or `("error", exception)`. Meanwhile it may send pairs with these tags:

- "log": a log record.
- "tell": a batch of notifications, which are one-way method calls on objects in the node's process, such as metrics.
- "ask": a request, which is one such method call whose result the worker waits for.
- "code": the source of an application module that the worker has imported before the node.

A *key* names an object in the node's process: it is the object's id, or a `SeriesKey`.
`fdn.workers.worker_process` is the node's end.
"""

import asyncio
import contextlib
import contextvars
import functools
import inspect
import logging
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from fdn.errors import BadRequest, ConfigError, Error
from fdn.metrics.error_share import blame_handler, is_handler_fault
from fdn.runner.slot_lending import is_waiting_var
from fdn.runtime.diagnostics.loaded_code import ModuleSource
from fdn.scopes.context import Scope, clock_var, plain_scope, scope_var
from fdn.transports.offload import offload
from fdn.values.exception_reports import drop_own_frames, message_of, summary_of, traceback_text
from fdn.workers.pickling import PortableError, dumps, loads
from fdn.workers.pinned_code import PINNED
from fdn.workers.pipe import WorkerPipe

__all__ = (
    "PARENT_KEY",
    "CallbackProxy",
    "MetricProxy",
    "NodeProxy",
    "SeriesKey",
    "WorkerCall",
    "flush_output",
    "interrupt_call",
    "parent_node",
    "work",
)

PARENT_KEY: Final = 0  # the key of the worker's `WorkerProcess` in a request; no proxied object has this id
_BATCH_MAX: Final = 512  # metric updates in one message
_BATCH_S: Final = 0.1
_UNBATCHED_MAX: Final = 32  # messages within `_BATCH_S`; further metric updates wait for a batch


class SeriesKey(NamedTuple):
    """A series of a metric family. The node looks it up at each use, because any process may have removed it."""

    family: int
    values: tuple[str, ...]
    named: tuple[tuple[str, str], ...]


class WorkerCall(NamedTuple):
    """One call for a worker process.

    Attributes:
        function: The function, or None for the pool's function.
        levels: The node's log levels by logger name.
    """

    function: Callable[..., Any] | None
    arguments: Sequence[Any]
    keywords: Mapping[str, Any]
    scope: Scope | None
    clock_offset_s: float  # the node's loop time minus the monotonic time
    levels: dict[str, int]
    has_otel: bool = False  # whether the node's process shares its spans with OpenTelemetry


class _NodeLink(logging.Handler):
    """The worker's connection to its node, for all threads. It is also the only log handler."""

    def __init__(self, pipe: WorkerPipe) -> None:
        super().__init__()
        self.pipe = pipe
        self.pid = os.getpid()
        # True while the worker handles a message of the node; only then may it send requests
        self.is_working = False
        # the cache of `parent_node`
        self.node: Any = None
        # replies carry no id, so only one thread at a time may have a request open
        self.request_lock: Any = threading.RLock()
        # whether the main thread must raise `KeyboardInterrupt` after its open request
        self.is_interrupted = False
        self._notifications: list[tuple[Any, ...]] = []
        # the messages of notifications since `_window_at`
        self._sent = 0
        self._window_at = 0.0
        self._has_timer = False

    def emit(self, record: logging.LogRecord) -> None:
        try:
            if os.getpid() != self.pid:  # a child of the worker must not write to the worker's socket
                sys.stderr.write(self.format(record) + "\n")
                return
            fields = {
                key: it if isinstance(it, str | int | float | None) else repr(it) for key, it in vars(record).items()
            }
            fields |= {"msg": record.getMessage(), "args": None, "exc_info": None}
            if record.exc_info:
                fields["exc_text"] = logging.Formatter().formatException(record.exc_info)
            self.pipe.send(dumps(("log", fields)))
        except Exception:
            self.handleError(record)

    def notify(self, key: int | SeriesKey, method: str, arguments: Sequence[Any], *, at_once: bool = False) -> None:
        """Call a method of an object in the node's process, without waiting. Bursts are batched unless `at_once`."""
        self._notifications.append((key, method, arguments))
        if (now := time.monotonic()) - self._window_at > _BATCH_S:
            self._sent, self._window_at = 0, now
        if at_once or self._sent < _UNBATCHED_MAX or len(self._notifications) >= _BATCH_MAX:
            self.flush()
        elif not self._has_timer:
            self._has_timer = True
            timer = threading.Timer(_BATCH_S, self._flush_burst)
            timer.daemon = True
            with contextlib.suppress(RuntimeError):  # without a thread, the end of the call sends the batch
                timer.start()

    def flush(self) -> None:
        if os.getpid() != self.pid:
            self._notifications = []
            return
        # Keeps the batches of several threads in order. A second lock could deadlock with a finalizer inside a send.
        with self.pipe.sending:
            notifications, self._notifications = self._notifications, []
            if notifications:
                self._sent += 1
                self.pipe.send(dumps(("tell", notifications)))

    def _flush_burst(self) -> None:
        self._has_timer = False
        with contextlib.suppress(OSError):  # the node has closed the socket
            self.flush()

    def report_import(self, source: ModuleSource) -> None:
        if os.getpid() == self.pid:
            self.pipe.send(dumps(("code", source)))

    def request(self, key: int | SeriesKey, method: str, /, *arguments: Any, **keywords: Any) -> Any:
        """Call a method of an object in the node's process, and return its result."""
        if self.request_lock._is_owned():
            raise Error(
                "a signal handler or finalizer has interrupted this worker's request, and would wait for itself",
                hint="use the node after that handler has returned",
            )
        with self.request_lock:
            if not self.is_working or os.getpid() != self.pid:
                raise Error(f"a worker can use {method} only during a call", hint="finish that work before returning")
            self.flush()
            self.pipe.send(dumps(("ask", (key, method, arguments, keywords))))
            # the node has closed the socket
            if (message := self.pipe.receive()) is None:
                os._exit(1)
        if self.is_interrupted and threading.current_thread() is threading.main_thread():
            self.is_interrupted = False
            raise KeyboardInterrupt
        kind, value = loads(message.buffers)
        if kind == "error":
            raise value
        return value


# bound by `work`, so it exists only in a worker process
_link: _NodeLink


class CallbackProxy:
    """The proxy of a `Callback` inside a worker."""

    def __init__(self, key: int) -> None:
        self._key = key

    def __call__(self, *arguments: Any) -> None:
        """Run the callback on the node's loop, without waiting."""
        # the name of the attribute of `fdn.workers.worker_process.Callback` that holds the callback
        _link.notify(self._key, "function", arguments, at_once=True)


class MetricProxy:
    """The proxy of `node.metrics`, a family or a metric inside a worker. A burst of updates travels in batches."""

    def __init__(self, key: Any) -> None:
        self._key = key
        # the proxies of derived metrics, by their key or by the repr of the call that has returned each
        self._handles: dict[str | SeriesKey, Any] = {}

    def __getattr__(self, name: str) -> Any:
        if name in ("inc", "dec", "set", "observe"):
            return lambda *values, **named: _link.notify(self._key, name, (*values, *named.values()))
        if name in ("counter", "gauge", "histogram"):
            return functools.partial(self._handle, name)
        raise AttributeError(f"a metric in a worker process has no {name!r}")

    def labels(self, /, *values: object, **named: object) -> Any:
        """See `MetricFamily`."""
        key = SeriesKey(self._key, tuple(map(str, values)), tuple((label, str(it)) for label, it in named.items()))
        if key not in self._handles:
            _link.request(key, "read")  # adds the series, or raises the errors of `labels`
            self._handles[key] = MetricProxy(key)
        return self._handles[key]

    def remove(self, /, *values: object) -> None:
        """See `MetricFamily`."""
        self._handles.clear()
        _link.notify(self._key, "remove", tuple(map(str, values)))

    def read(self) -> Any:
        """Return the metric's value from the node."""
        return _link.request(self._key, "read")

    @contextlib.contextmanager
    def time(self) -> Iterator[None]:
        """Record the seconds that the block takes."""
        began = time.perf_counter()
        try:
            yield
        finally:
            self.observe(time.perf_counter() - began)

    def _handle(self, method: str, /, *arguments: Any, **keywords: Any) -> Any:
        if (key := repr((method, arguments, keywords))) not in self._handles:
            self._handles[key] = _link.request(self._key, method, *arguments, **keywords)
        return self._handles[key]


class NodeProxy:
    """`fdn.Node` inside a worker. `call`, `cast` and `publish` block in a `def`, and are awaited in an `async def`."""

    def __init__(self, key: int, name: str, id: str, metrics: MetricProxy) -> None:
        self._key, self.name, self.id, self.metrics = key, name, id, metrics
        self.config = functools.cache(functools.partial(_link.request, key, "config"))

    def __getattr__(self, name: str) -> Any:
        if name in ("call", "call_all", "cast", "publish"):
            return functools.partial(self._send, name)
        raise AttributeError(
            f"node.{name} is not available in a worker process; use name, id, config, metrics, call, cast or publish, "
            "or take fdn.sync.Node"
        )

    def _act(self, path: str, /, *arguments: Any, **keywords: Any) -> Any:
        """Let the node call an API method such as `kv.get`, with this worker's trace, deadline and headers."""
        return _link.request(
            self._key, "_act_for_worker", plain_scope(), is_waiting_var.get(), path, arguments, keywords
        )

    def _send(self, method: str, /, *arguments: Any, **keywords: Any) -> Any:
        request = functools.partial(self._act, method, *arguments, **keywords)

        async def on_thread() -> Any:
            return await offload(contextvars.copy_context().run, request)

        return request() if asyncio._get_running_loop() is None else on_thread()


class _CallRunner:
    """Holds the pool's function, and the event loop for `async def` functions."""

    def __init__(self) -> None:
        self._function: Any = None
        self._levels: dict[str, int] = {}
        self._loop = asyncio.Runner()

    def load(self, buffers: Sequence[bytes | memoryview]) -> None:
        """Unpickle the pool's function, and redirect all logging to the node."""
        try:
            self._function = loads(buffers)
        except Exception as error:
            raise ConfigError(
                f"a worker process cannot load its function: {summary_of(error)}",
                hint="define the function in the main script, or in a module that can be imported by its name",
            ) from error
        for logger in (logging.root, *logging.root.manager.loggerDict.values()):
            if isinstance(logger, logging.Logger):  # the node's process has the same handlers
                logger.handlers, logger.propagate = [], True
        logging.root.handlers = [_link]

    def call(self, buffers: Sequence[bytes | memoryview]) -> Any:
        """Unpickle and run one `WorkerCall`, with its scope and the node's clock and log levels."""
        function, arguments, keywords, scope, offset_s, levels, has_otel = loads(buffers)
        if levels != self._levels:
            # also reset the loggers that only the previous call has named
            for name in self._levels | levels:
                logging.getLogger(name).setLevel(levels.get(name, logging.NOTSET))
            self._levels = levels
        if has_otel and "opentelemetry.trace" in sys.modules:
            from fdn.scopes.otel import wrap_otel_context

            wrap_otel_context()
        scope_var.set(scope)
        clock_var.set(lambda: time.monotonic() + offset_s)
        context = contextvars.copy_context()  # shared, because the coroutine exits the hooks that the call has entered
        result = context.run(self._function if function is None else function, *arguments, **keywords)
        return self._loop.run(result, context=context) if inspect.iscoroutine(result) else result


def work(pipe: WorkerPipe) -> None:
    """Serve the node's messages until it closes the socket."""
    global _link
    _link, runner = _NodeLink(pipe), _CallRunner()
    # the import hook then reports new application modules to the node, which pins their version for all workers
    PINNED.report = _link.report_import
    # the first message is the pool's function; all later ones are calls
    step: Callable[[Sequence[bytes | memoryview]], Any] = runner.load
    while (message := pipe.receive()) is not None:
        _link.is_working = True
        reply = contextvars.Context().run(_make_reply, step, message.buffers)
        if os.getpid() != _link.pid:  # the function has forked, and its child has returned
            flush_output()
            os._exit(0)
        # wait for another thread's open request, whose reply this loop must not receive
        with _link.request_lock:
            _link.is_working = False
        _link.flush()
        flush_output()
        pipe.send(reply)
        del message, reply  # the shared memory returns to the node
        step = runner.call


def parent_node() -> Any:
    """Return the `fdn.sync.Node` whose call this worker process runs now. Return None in any other situation."""
    if "_link" not in globals() or not _link.is_working or _link.pid != os.getpid():
        return None
    _link.node = _link.node or _link.request(PARENT_KEY, "blocking_node")
    return _link.node


def interrupt_call() -> None:
    """Raise `KeyboardInterrupt` from a signal handler. An open request first takes its reply, which has no id."""
    if not _link.request_lock._is_owned():
        raise KeyboardInterrupt
    _link.is_interrupted = True


def flush_output() -> None:
    """Write what `print` has buffered of an unfinished line."""
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError, AttributeError):
            stream.flush()


def _make_reply(step: Callable[..., Any], buffers: Sequence[bytes | memoryview]) -> list[bytes | memoryview]:
    """Run one step, and return the pickled reply with its result or error."""
    try:
        result = step(buffers)
    except BaseException as error:
        return _error_reply(error)
    try:
        return dumps(("result", result))
    except Exception as error:
        hint = "return plain data, such as numbers, bytes, lists, dataclasses or arrays"
        refusal = BadRequest(
            f"the result cannot leave its worker process: {message_of(error)}", hint=hint, bad_result=True
        )
        return dumps(("error", blame_handler(refusal)))


def _error_reply(error: BaseException) -> list[bytes | memoryview]:
    # records on the error whether it is the handler's fault, because its traceback stays in this process
    is_handler_fault(error)
    drop_own_frames(error)
    text = traceback_text(error).rstrip()
    if not isinstance(error, Exception) or isinstance(error, StopIteration):  # either would break the node's task
        error = RuntimeError(f"the function raised {error!r}")
    return dumps(("error", PortableError(error, f"In worker process {os.getpid()}:\n{text}")))
