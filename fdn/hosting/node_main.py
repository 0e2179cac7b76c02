"""The main function of a node's process: it runs the node until a signal or a command stops it.

    first SIGINT or SIGTERM   drain: notify the cluster, finish the work in flight, leave, and exit with 0
    a second one              exit at once with 130; work in flight is lost, and the peers declare the node dead
                              (a SIGTERM within a second of the first signal is a duplicate, and is ignored)
    SIGUSR1                   write the members and the counters to the log
    SIGHUP                    drain if the terminal was closed, unless the process runs under nohup;
                              otherwise call the caller's hangup callback, if there is one

A signal that arrives before the node has started aborts the start, and the exit status is 130.
"""

import asyncio
import contextlib
import dataclasses
import logging
import os
import signal
import sys
import threading
import time
import types
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from fdn.errors import Error, exit_status
from fdn.hosting.data_folders import DEFAULT_ROOT, announce_stop, check_no_data_is_hidden, default_folder
from fdn.hosting.drain_barrier import join_barrier
from fdn.hosting.init_process import leave_pid_1
from fdn.hosting.log_format import LineFormatter, adopt_handler
from fdn.hosting.node_settings import load_with_arguments
from fdn.hosting.process_tuning import settle_process
from fdn.hosting.restarts import RESTART_STATUS, RESTARTERS, ProcessRestarter
from fdn.hosting.stop_signals import StopSignals, ignore_sigterm_at_exit
from fdn.node import Node
from fdn.runtime.diagnostics.loaded_code import module_name
from fdn.runtime.diagnostics.log_limit import LogLimit
from fdn.runtime.loops.fork import ForkGuard
from fdn.scopes.background import TaskSet, start_task
from fdn.scopes.process_exits import run_loop
from fdn.settings import LogSettings, Settings
from fdn.values.exception_reports import exc_info, summary_of
from fdn.values.lost_output import has_controlling_terminal, survive_closed_pipe, survive_closed_terminal
from fdn.values.pinned_release import RELEASE
from fdn.values.process_hooks import ProcessHooks
from fdn.values.redaction import redacted
from fdn.values.text import indented

if TYPE_CHECKING:
    from fdn.app import App

__all__ = ("INTERRUPTED", "make_node", "run", "run_node")

_log = logging.getLogger(__name__)
_UNTIL_EXIT: Final = ProcessHooks()
INTERRUPTED: Final = 130  # the exit status after an interrupt, as shells give it


def make_node(
    apps: Sequence["App"], settings: Settings, root: Path, notify: Callable[[str], None], **options: Any
) -> Node:
    """Create the node of this process. Without a `data_dir`, it gets its default folder below `root`.

    Raises:
        ConfigError: The folder holds data that this node would not serve, or `Node` refuses its arguments.
    """
    folder = default_folder(settings, root, notify)
    if not settings.stateless:
        check_no_data_is_hidden(folder or settings.data_dir)
    node = Node(*apps, settings=dataclasses.replace(settings, data_dir=folder) if folder else settings, **options)
    node._has_default_folder = bool(folder)
    return node


def run_node(
    node: Node,
    *,
    on_ready: Callable[[Node], None] = lambda node: None,
    on_hangup: Callable[[], None] | None = None,
    notify: Callable[[str], None] = _log.info,
    restarter: ProcessRestarter | None = None,
) -> int:
    """Start a node, and serve until a signal or `fdn leave` has stopped it. Call it on the main thread.

    Args:
        node: A node that has not been started.
        on_ready: Called once, when the node runs.
        on_hangup: Called on the event loop for a SIGHUP that does not come from a closed terminal.
        notify: Called with a sentence that describes the effect of a stop signal.
        restarter: Restarts the process for `fdn restart`. None leaves that to a declared supervisor.

    Returns:
        The exit status: 0 after draining, `INTERRUPTED` if the start was aborted, and 75 for a restart.

    Raises:
        Error: The node could not start.
    """
    _enable_own_loggers()
    survive_closed_terminal()
    # `RESTARTERS` is the process-wide table in which `fdn restart` finds a node's restarter.
    restarter = RESTARTERS[node] = restarter or ProcessRestarter(may_exec=False)
    RELEASE.pin(_UNTIL_EXIT)  # the steps after the node's stop may import too
    restarter.is_loop_closed.clear()
    node._drain_barrier = join_barrier()

    async def main() -> int:
        status = await _NodeMain(node, on_ready, on_hangup, notify).run()
        # The loop's close would wait for ever for a task that ignores its cancellations, such as a supervised child.
        if names := sorted(it.get_name() for it in asyncio.all_tasks() if it.cancelling() > 1):
            restarter.on_failure(Error(f"{', '.join(names)} ignores its cancellation"))
        return status

    try:
        status = run_loop(main())
    finally:
        restarter.is_loop_closed.set()
    if not restarter.is_wanted:
        return status
    try:
        restarter.after_stop()
    except OSError as error:
        _log.error("the node restarts, but could not prepare its data directory: %s", error)
    return RESTART_STATUS


def _enable_own_loggers() -> None:
    """Undo the default of `dictConfig`, which disables each logger that an app's import finds. Levels still apply."""
    loggers = dict(logging.root.manager.loggerDict)
    # `dictConfig` disables this logger of the standard library too. A program that silences fdn itself does not.
    if not getattr(loggers.get("concurrent.futures"), "disabled", False):
        return
    for name, logger in loggers.items():
        if isinstance(logger, logging.Logger) and name.partition(".")[0] == "fdn":
            logger.disabled = False


def run(*apps: "App", settings: Settings | None = None, **arguments: Any) -> None:
    """Run a node with these apps until Ctrl-C or SIGTERM; see `App.run`."""
    _check_main_thread_without_loop()
    # As PID 1, the process forks here: the parent reaps orphans, and the child runs the node.
    leave_pid_1()
    # Tunes the interpreter and the limits of the process for a node.
    settle_process()
    known = {field.name for field in dataclasses.fields(Settings)}
    given = {name: arguments.pop(name) for name in known & arguments.keys()}
    try:
        loaded = load_with_arguments(given) if settings is None else None
        settings = loaded.settings if loaded else dataclasses.replace(settings or Settings(), **given)
        _configure_logging(settings.log)
        for name in loaded.ignored if loaded else ():
            _log.info("%s is not a setting; ignored", name)
        node = make_node(apps, settings, Path(DEFAULT_ROOT).absolute(), _log.info, **arguments)
        if loaded is not None:
            node._set_loaded(loaded)
        _warn_of_second_import(apps)
        status = run_node(node)
    except Error as error:
        lines = [f"error: {error.message}"] + ([f"hint: {error.hint}"] if error.hint else [])
        sys.stderr.write("\n".join(lines) + "\n")
        status = exit_status(error)
    if status:
        raise SystemExit(status)


def _configure_logging(settings: LogSettings) -> None:
    """Log to standard error, unless the program has configured logging. The handlers of `basicConfig` redact."""
    for configured in (it for it in logging.root.handlers if not it.name):  # `dictConfig` names its handlers
        adopt_handler(configured, settings, forces_format=settings.format == "json")
    handler = logging.StreamHandler()
    handler.addFilter(LogLimit())
    if settings.format == "json":
        handler.setFormatter(LineFormatter(is_json=True, is_colored=False))
    else:
        handler.setFormatter(_TextFormatter("%(asctime)s %(levelname)s %(name)s: %(message)s"))
    logging.basicConfig(level=settings.level.upper(), handlers=[handler])


def _warn_of_second_import(apps: Sequence["App"]) -> None:
    """Name the handlers that went to a second copy of an app, because a module has imported the main script."""
    name = module_name("__main__")
    main, copy = (getattr(sys.modules.get(it), "__dict__", {}) for it in ("__main__", name))
    if main is copy or main.get("__file__") != copy.get("__file__"):
        return
    served = {handler for app in apps for handler in _handlers_of(app)}
    for variable, app in list(main.items()):
        if not any(app is it for it in apps) or type(copy.get(variable)) is not type(app):
            continue
        if missing := sorted(_handlers_of(copy[variable]) - served):
            _log.warning(
                "this node does not run %s: Python has run %s twice, as __main__ and by an import, "
                "and so has made two apps; use `fdn run %s:%s`",
                ", ".join(missing),
                name,
                name,
                variable,
            )


def _handlers_of(app: "App") -> set[str]:
    return {
        *(f"the service {it.name}" for it in app.services),
        *(f"the subscription {it.pattern}" for it in app.subscriptions),
        *(f"the timer {it.name}" for it in app.timers),
        *(f"the task {it}" for it in app.tasks),
    }


class _TextFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        return indented(redacted(super().format(record)))


def _check_main_thread_without_loop() -> None:
    """Raise `fdn.Error` unless this is the main thread, and no event loop is running on it."""
    if asyncio._get_running_loop() is not None:
        raise Error(
            "App.run() starts its own event loop, but one is already running",
            hint="use `async with fdn.Node(app)` on it",
        )
    if threading.current_thread() is not threading.main_thread():
        raise Error("App.run() takes signals, which only the main thread can", hint="use `fdn.sync.Node` in a thread")


def _restore_signals_in_child(previous: Sequence[tuple[int, Any]]) -> None:
    """Restore the previous signal handlers in a forked child, so that SIGTERM ends it.

    SIGINT does nothing there: Ctrl-C reaches all children, and they must keep working during the drain.
    """
    for number, handler in previous:
        # A previous handler is None if it was not installed from Python.
        signal.signal(number, (lambda number, frame: None) if number == signal.SIGINT else handler or signal.SIG_DFL)


class _NodeMain:
    """The life cycle of a process that runs one node."""

    def __init__(
        self,
        node: Node,
        on_ready: Callable[[Node], None],
        on_hangup: Callable[[], None] | None,
        notify: Callable[[str], None],
    ) -> None:
        self._node = node
        self._on_ready = on_ready
        self._on_hangup = on_hangup
        self._notify = notify
        self._signals = StopSignals()
        self._tasks = TaskSet()

    async def run(self) -> int:
        self._loop = asyncio.get_running_loop()
        previous = self._install_signal_handlers()
        guard = ForkGuard("the process")
        guard.on_fork = lambda: _restore_signals_in_child(previous)
        self._starting = start_task(self._node.start())
        try:
            await asyncio.wait([self._starting])
            if self._starting.cancelled():
                return INTERRUPTED
            self._check_start()
            try:
                await self._rejoin()
                self._on_ready(self._node)
                await self._node.wait_stopped()
            finally:
                await self._node.stop()
        except Exception as error:
            RESTARTERS[self._node].on_failure(error)
            raise
        finally:
            guard.on_fork = lambda: None
            for number, handler in previous:
                signal.signal(number, handler)
        return 0

    def _check_start(self) -> None:
        """Raise the start's failure as an `Error`. The interpreter would print any other exception unredacted."""
        try:
            self._starting.result()
        except Error:
            raise
        except Exception as error:  # such as that of a service's constructor
            _log.error("the node cannot start", exc_info=exc_info(error))
            raise Error(f"the node cannot start: {summary_of(error)}", hint="the log shows its traceback") from None

    async def _rejoin(self) -> None:
        """After a requested restart, join the previous members if the node has no seeds.

        The node may have a new port, which no member knows.
        """
        if (members := RESTARTERS[self._node].former_members) and not self._node.settings.joins:
            try:
                await self._node.join(*members)
            except Error as error:
                _log.warning("node %s has not found its former members: %s", self._node.name, error)

    def _install_signal_handlers(self) -> Sequence[tuple[int, Any]]:
        # Not `loop.add_signal_handler`: its callbacks run on the loop, so a handler stuck in Python code would block
        # Ctrl-C. These handlers run between any two bytecodes of the main thread.
        wanted: dict[int, Callable[[int, types.FrameType | None], None]] = {
            signal.SIGINT: self._on_stop,
            signal.SIGTERM: self._on_stop,
            signal.SIGUSR1: lambda number, frame: self._post(lambda: self._spawn(self._dump())),
            signal.SIGHUP: self._on_sighup,
        }
        # `nohup` leaves SIGHUP ignored: its user wants the node to outlive the terminal.
        self._has_terminal = signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN and has_controlling_terminal()
        return [(number, signal.signal(number, handler)) for number, handler in wanted.items()]

    def _post(self, function: Callable[[], Any] | None) -> None:
        if function is not None:
            self._loop.call_soon_threadsafe(function)

    def _on_sighup(self, number: int, frame: types.FrameType | None) -> None:
        # The terminal has closed only if the process had one at the start, and has none now.
        if not self._has_terminal or has_controlling_terminal():
            self._post(self._on_hangup)
        elif self._signals.first_at is None:  # the kernel and the shell both report one closed terminal
            self._on_stop(number, frame)

    def _on_stop(self, number: int, frame: types.FrameType | None) -> None:
        meaning = self._signals.classify(number, time.monotonic())
        if meaning == "abort":
            # Call nothing that could block: user code may hold the loop, or any lock.
            os.write(2, b"ended at once\n")
            os._exit(INTERRUPTED)
        if meaning == "drain":
            announce_stop()
            ignore_sigterm_at_exit()
            survive_closed_pipe()
            # A stop signal overrides a requested restart.
            RESTARTERS[self._node].is_wanted = False
            self._post(lambda: self._stop(signal.Signals(number).name))

    def _stop(self, signal_name: str) -> None:
        if not self._starting.done():
            effect = "the start is given up"
            self._starting.cancel()
        else:
            effect = f"node {self._node.name} drains and leaves; once more to end at once"
            self._spawn(self._node.stop())
        with contextlib.suppress(OSError):  # the terminal may be gone
            self._notify(f"{signal_name}: {effect}")

    def _spawn(self, work: Any) -> None:
        self._tasks.keep(start_task(work, self._loop))

    async def _dump(self) -> None:
        try:
            stats = dataclasses.asdict(await self._node.stats())
        except Error as error:
            _log.warning("no state to dump: %s", error)
            return
        for member in self._node.members():
            _log.info(
                "state: member %s %s",
                member.name,
                member.status,
                extra={
                    "node": member.node,
                    "state": member.state.value,
                    "reachable": member.reachable,
                    "incarnation": member.incarnation,
                    "rtt_us": member.rtt_us,
                },
            )
        for part, counters in stats.items():
            _log.info("state: counters of %s", part, extra=counters)
