"""The node's handle of one worker process, and the node's objects that a worker uses through proxies.

`fdn.workers.child` is the other end, and describes the messages.
"""

import asyncio
import contextlib
import contextvars
import inspect
import logging
import os
import signal
import socket
from collections.abc import Callable, Collection, Sequence
from typing import Any, Final, TypeAlias

from fdn.errors import BadRequest, Cancelled, Error, WorkerDied
from fdn.metrics.api import CounterMetric, GaugeMetric, MetricFamily, Metrics
from fdn.metrics.histogram import HistogramMetric
from fdn.parts import resolve
from fdn.runner.current_node import current_node
from fdn.scopes.background import settle, start_task
from fdn.transports.offload import offload
from fdn.values.imported_modules import imported
from fdn.workers.child import PARENT_KEY, CallbackProxy, MetricProxy, NodeProxy, SeriesKey
from fdn.workers.copied_globals import CopiedGlobals
from fdn.workers.forkserver import ForkServer
from fdn.workers.pickling import PortableError, dumps, loads
from fdn.workers.pipe import WorkerPipe

__all__ = ("Callback", "ProxiedObjects", "WorkerProcess")

_log = logging.getLogger(__name__)
_METRICS: Final = (Metrics, MetricFamily, CounterMetric, GaugeMetric, HistogramMetric)
_COPIED_ON_LOOP_BYTES_MAX: Final = 2 * 1024 * 1024
# messages that `_read` handles before it yields to the loop
_MESSAGES_PER_TURN: Final = 16
# a call's net `inc` and `dec`, by the id of the gauge or its family, and the gauge
GaugeChanges: TypeAlias = dict[tuple[int, GaugeMetric], float]
_ROUNDING: Final = 1e-9  # a smaller sum of a gauge's changes counts as 0
_UNDECIDED_MAX: Final = 1000


class GaugeLedger:
    """Lowers the gauges of work in progress that a pool's dead worker has left raised, because no `finally` has run.

    Only finished calls tell such a gauge from a stock: each of them raises it and lowers it again.

    Attributes:
        levels: The ids of the gauges and families that a call has set, or that a finished call has left changed.
    """

    def __init__(self) -> None:
        self.levels: set[int] = set()
        # the ids of the gauges and families that a finished call has changed and restored
        self._balanced: set[int] = set()
        # what dead workers have added to gauges that no finished call has changed
        self._undecided: GaugeChanges = {}

    def on_finished(self, changes: GaugeChanges) -> None:
        """Learn the kinds of gauges from a call that has returned or raised."""
        for (key, _), change in changes.items():
            (self._balanced if abs(change) <= _ROUNDING else self.levels).add(key)
        self._lower()

    def on_death(self, changes: GaugeChanges) -> None:
        """Take back a dead worker's additions, at once or when a finished call shows the gauge's kind."""
        for series, change in changes.items():
            if change > _ROUNDING:
                self._undecided[series] = self._undecided.get(series, 0.0) + change
        self._lower()

    def _lower(self) -> None:
        waiting: GaugeChanges = {}
        for (key, gauge), change in self._undecided.items():
            if key in self.levels:
                continue
            if key in self._balanced:
                gauge.dec(min(change, max(0.0, gauge.read())))  # the program may have reset the gauge
            elif len(waiting) < _UNDECIDED_MAX:
                waiting[key, gauge] = change
        self._undecided = waiting


class Callback:
    """An argument through which a worker calls `function` on the node's loop, without waiting for it."""

    def __init__(self, function: Callable[..., object]) -> None:
        self.function = function
        self._loop = asyncio.get_running_loop()

    def __call__(self, *arguments: Any) -> None:
        """Schedule the function, from any thread."""
        self._loop.call_soon_threadsafe(self.function, *arguments)


class ProxiedObjects(dict[int, Any]):
    """The node, metrics and callbacks, by id. They stay in the node's process, and a worker gets proxies."""

    def __init__(self) -> None:
        self.gauges = GaugeLedger()

    def find(self, key: int | SeriesKey) -> Any:
        """Return the object of a worker's key."""
        return self[key.family].labels(*key.values, **dict(key.named)) if isinstance(key, SeriesKey) else self[key]

    def replace(self, value: Any) -> Any:
        """Return the pickle reduction of `value` to its proxy, or None if `value` needs no proxy."""
        key = id(value)
        reduced: Any
        if isinstance(value, Callback):
            reduced = CallbackProxy, (key,)
        elif isinstance(value, _METRICS):
            reduced = MetricProxy, (key,)
        # no `Node` can exist before its module is imported, so the check needs no import
        elif (nodes := imported("fdn.node")) is not None and nodes.Node in type(value).__mro__:
            reduced = NodeProxy, (key, value.name, value.id, value.metrics)
        else:
            return None
        self[key] = value
        return reduced


class WorkerProcess:
    """The handle of a worker process, which serves one message at a time.

    Attributes:
        pid: The process id, or 0 before the fork.
        runs: The number of calls that the worker was given.
        ended: Resolves to the exit code when the process has ended.
        is_usable: False after the worker was stopped or killed, or has died.
        code: The version of the application's modules that the worker has, from `ForkServer.code`.
        copied: The program's variables that the worker has got with its function.
        serial: The number of the pickle from which the worker has its function.
    """

    def __init__(self, name: str, proxied: ProxiedObjects, server: ForkServer) -> None:
        self._server = server
        self.code = server.code()
        self.copied = CopiedGlobals()
        self.serial = 0
        # set by `stop`, so it also marks a graceful exit
        self._exit_timer: asyncio.TimerHandle | None = None
        self._name, self._proxied = name, proxied
        self._loop = asyncio.get_running_loop()
        self.pid = self.runs = 0
        self.ended: asyncio.Future[int] = self._loop.create_future()
        self.is_usable = True
        self._pipe: WorkerPipe | None = None
        self._reply_future: asyncio.Future[Any] | None = None
        # during `exchange`, the caller's context, in which the worker's logs and requests are handled
        self._context = contextvars.Context()
        self._request_task: asyncio.Task[None] | None = None
        self._gauge_changes: GaugeChanges = {}  # of the running call

    async def fork(self, modules: Collection[str]) -> None:
        """Request the process from the forkserver."""
        try:
            self._pipe = await self._server.fork(modules, self._on_report)
        except BaseException:
            # the report of a failed fork: no pid, and exit code 1
            self._on_report(0, 1)
            raise
        self._loop.add_reader(self._pipe.socket, self._read, self._pipe)

    async def exchange(self, buffers: Sequence[bytes | memoryview]) -> Any:
        """Send a message, and return the worker's result or raise its error. Cancellation kills the worker.

        Raises:
            WorkerDied: The process ended without a reply.
        """
        self._reply_future, self._context = self._loop.create_future(), contextvars.copy_context()
        try:
            if self.ended.done():
                self._fail(self._death_error())
            await self._send(buffers)
            kind, value = await self._reply_future
        except BaseException:
            self.kill()
            raise
        finally:
            self._reply_future, self._context = None, contextvars.Context()
        if kind == "error":
            raise value
        return value

    def stop(self, timeout_s: float) -> None:
        """Let an idle worker exit gracefully, and kill it after `timeout_s`."""
        self.is_usable = False
        if self._pipe is not None:
            self._exit_timer = self._loop.call_later(timeout_s, self._kill_late, context=contextvars.Context())
            with contextlib.suppress(OSError):
                # the worker exits when it reads EOF, and can still send its last log lines
                self._pipe.socket.shutdown(socket.SHUT_WR)

    def interrupt(self) -> None:
        """Send SIGINT to the process, and fail its open request. Only a function that handles the signal stops."""
        if self.pid and self.is_usable:
            with contextlib.suppress(OSError):
                os.kill(self.pid, signal.SIGINT)
            if self._request_task is not None:
                self._loop.call_soon(self._request_task.cancel)  # after its first step, so that it replies

    def _kill_late(self) -> None:
        _log.warning("a worker process of %s is killed, as its exit exceeds workers.exit_timeout_s", self._name)
        self.kill()

    def kill(self, error: Error | None = None) -> None:
        """Kill the process with the programs that it has started. A running call raises `error`, if one is given."""
        self.is_usable = False
        if error is not None:
            self._fail(error)
        if self.pid and not self.ended.done():
            with contextlib.suppress(OSError):
                os.killpg(self.pid, signal.SIGKILL)

    def blocking_node(self) -> object:
        """Return the blocking form of the running node, or None. A worker calls this by name in `task.delay()`."""
        node = current_node()
        return None if node is None else node._injected[resolve("fdn.sync.node:Node")]

    def memory_bytes(self) -> int:
        """Return the resident memory of the process, without mapped files and shared memory."""
        import psutil

        try:
            found = psutil.Process(self.pid).memory_info()
        except psutil.Error:
            return 0
        return int(found.rss - getattr(found, "shared", 0))

    async def _send(self, buffers: Sequence[bytes | memoryview]) -> None:
        if self._pipe is None:
            return
        with contextlib.suppress(ConnectionError):  # the server reports the worker's death
            if sum(map(len, buffers)) <= _COPIED_ON_LOOP_BYTES_MAX:
                self._pipe.send(buffers)
            else:
                await offload(self._pipe.send, buffers)

    def _read(self, pipe: WorkerPipe, messages_max: int = _MESSAGES_PER_TURN) -> None:
        if self._pipe is None:
            return
        for _ in range(messages_max):
            try:
                if (message := pipe.receive(wait=False)) is None:
                    break
                kind, value = loads(message.buffers)
            except BaseException as error:  # an import that the message causes may call `sys.exit`
                hint = "return plain data, such as numbers, bytes, lists, dataclasses or arrays"
                self.kill(
                    BadRequest(
                        f"a message of the worker of {self._name} cannot be read: {error!r}", hint=hint, bad_result=True
                    )
                )
                continue
            if kind not in ("result", "error"):
                self._context.run(self._serve, kind, value)
                continue
            if self._gauge_changes:
                self._proxied.gauges.on_finished(self._gauge_changes)
                self._gauge_changes.clear()
            if self._reply_future is not None and not self._reply_future.done():
                self._reply_future.set_result((kind, value))
        else:
            # bytes that are already read from the socket do not wake the loop's reader
            if pipe.has_input:
                self._loop.call_soon(self._read, pipe)
        if pipe.is_ended:
            self._loop.remove_reader(pipe.socket)
            # the worker has closed its socket without `stop`
            if self._exit_timer is None:
                self.kill()

    def _serve(self, kind: str, value: Any) -> None:
        """Handle a worker's message other than its reply: a log record, a source, a request or notifications."""
        if kind == "log":
            logging.getLogger(value["name"]).handle(logging.makeLogRecord(value))
        elif kind == "code":
            self._server.pin_source(value)
        # "ask" is a request with a reply; the remaining tag, "tell", is a batch of one-way calls
        elif kind == "ask":
            self._request_task = start_task(self._serve_request(*value), self._loop)
        else:
            self._apply_notifications(value)

    def _apply_notifications(self, batch: Sequence[tuple[Any, str, Sequence[Any]]]) -> None:
        targets: dict[int | SeriesKey, Any] = {}  # saves the look-up of a series for each update of a burst
        for key, method, arguments in batch:
            try:
                owner = key.family if isinstance(key, SeriesKey) else key
                if (target := targets.get(key)) is None:
                    if owner not in self._proxied:  # a callback ends with its call
                        continue
                    target = targets[key] = self._proxied.find(key)
                getattr(target, method)(*arguments)
                if isinstance(target, GaugeMetric):
                    self._note_change((owner, target), method, *arguments)
                elif method not in ("inc", "observe"):  # `remove` or a callback may have removed a series
                    targets.clear()
            except Exception, SystemExit:
                _log.exception("a worker of %s called %s%.80r, which failed", self._name, method, arguments)

    def _note_change(self, gauge: tuple[int, GaugeMetric], method: str, amount: float = 1.0) -> None:
        if method == "set":
            self._proxied.gauges.levels.add(gauge[0])
        elif change := float(amount) if method == "inc" else -float(amount):
            self._gauge_changes[gauge] = self._gauge_changes.get(gauge, 0.0) + change

    async def _serve_request(self, key: Any, method: str, arguments: Sequence[Any], keywords: dict[str, Any]) -> None:
        """Run a worker's request on a proxied object, and send the result or the error back."""
        try:
            result = getattr(self if key == PARENT_KEY else self._proxied.find(key), method)(*arguments, **keywords)
            reply = dumps(("result", await result if inspect.isawaitable(result) else result), self._proxied.replace)
        except (Exception, SystemExit) as error:
            reply = dumps(("error", PortableError(error)))
        except asyncio.CancelledError:
            if not self.is_usable:
                raise
            reply = dumps(("error", PortableError(Cancelled(f"the worker of {self._name} is being stopped"))))
        await self._send(reply)

    def _on_report(self, pid: int, code: int | None) -> None:
        """Handle the forkserver's report that the process has started (`code` is None) or ended."""
        if code is None:
            self.pid = pid
            if not self.is_usable:
                self.kill()
            return
        if not pid:  # the forkserver has died, and only Linux then kills its children
            self.kill()
        self.is_usable = False
        self.ended.set_result(code)
        if (pipe := self._pipe) is not None:
            self._read(pipe, 100_000)  # the last log lines, or the reply
            self._pipe = None
            self._loop.remove_reader(pipe.socket)
            pipe.close()
        if self._exit_timer is None:
            self._proxied.gauges.on_death(self._gauge_changes)
        else:
            self._exit_timer.cancel()
        if self._request_task is not None:
            self._request_task.cancel()
        self._fail(self._death_error())

    def _death_error(self) -> WorkerDied:
        code = self.ended.result()
        how = f"was killed by signal {-code} ({signal.strsignal(-code)})" if code < 0 else f"exited with code {code}"
        hint = "check the kernel's log for the out-of-memory killer" if code == -signal.SIGKILL else "check its stderr"
        return WorkerDied(f"the worker process of {self._name} {how}", hint=hint, exit_code=code)

    def _fail(self, error: Error) -> None:
        settle(self._reply_future, ("error", error))
