"""The supervisor behind `fdn run --workers` and `--reload`: it runs one app on several nodes as child processes.

Each worker is a node with its own ports and its own session. So Ctrl-C in the terminal reaches only the parent, which
then drains the workers. No worker outlives the parent, however the parent ends: see `fdn.hosting.processes.leash`.

A worker that dies is restarted with exponential backoff. With `--reload`, it is restarted at the next change of the
source instead.
"""

import asyncio
import contextlib
import json
import os
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from fdn.errors import DeadlineExceeded, Error, from_wire
from fdn.hosting.data_folders import DEFAULT_FOLDER, announce_stop
from fdn.hosting.processes.child_cluster import RestartedProcess, describe_end, read_start_report, stop_all
from fdn.hosting.processes.interrupt import Interrupt
from fdn.hosting.processes.leash import SHARED_INPUT
from fdn.hosting.processes.node_spawner import NodeSpawner
from fdn.hosting.processes.source_watch import SourceWatch, remove_bytecode, syntax_errors
from fdn.hosting.processes.watchdog import WorkerWatchdog
from fdn.hosting.restarts import RESTART_STATUS, SUPERVISED, WATCHDOG, start_systemd_keepalives
from fdn.scopes.background import cancel, run_all, start_task
from fdn.transports.offload import offload
from fdn.values.backoff import Backoff

__all__ = ("INTERRUPTED", "WorkerOptions", "WorkerPlan", "WorkerProcesses", "WorkerReporter", "supervise")

INTERRUPTED: Final = 130
_START_TIMEOUT_S: Final = 60.0  # an app may have much to set up
_BACKOFF: Final = Backoff(0.5, 30.0)
_STABLE_UPTIME_S: Final = 30.0  # after this uptime, a worker's backoff and failure count are reset
_FAILURES_MAX: Final = 10  # consecutive failures, each before `_STABLE_UPTIME_S`, beyond which a worker is given up
_OUTPUT_DRAIN_S: Final = 1.0  # the wait for a worker's last output: an orphaned child may keep its pipes open for ever
_LINE_BYTES_MAX: Final = 1024 * 1024


@dataclass(frozen=True, slots=True)
class WorkerPlan:
    """One worker.

    Attributes:
        name: The node's name.
        arguments: The `fdn` arguments that run the node, without the seeds.
        sticky_bind: The worker's `bind`, if a restart searches for free ports from the previous process's port.
        default_folder: The worker's folder, if no setting states one. Otherwise it is empty, as it is without a disk.
    """

    name: str
    arguments: tuple[str, ...]
    sticky_bind: str = ""
    default_folder: str = ""


@dataclass(frozen=True, slots=True)
class WorkerOptions:
    """The configuration of the supervisor.

    Attributes:
        plans: The workers.
        seeds: The seeds that the workers join, in addition to each other.
        has_discovery: Whether the workers use discovery, so that a worker without seeds must not start with `--alone`.
        stop_timeout_s: How long a worker may take to stop gracefully.
        watch: Source folders. A change in one of them replaces all workers. None watches nothing.
        reread: Returns the options for the current settings files. It is called after a `.toml` file has changed.
    """

    plans: Sequence[WorkerPlan]
    seeds: Sequence[str] = ()
    has_discovery: bool = False
    stop_timeout_s: float = 20.0
    watch: Sequence[Path] | None = None
    reread: "Callable[[], WorkerOptions] | None" = None


@dataclass(frozen=True, slots=True)
class WorkerReporter:
    """The supervisor's output callbacks.

    Attributes:
        ready: Gets the start reports of all running workers, at the start and after each reload.
        note: Prints one line for the user.
    """

    ready: Callable[[Sequence[Mapping[str, Any]]], None]
    note: Callable[[str], None]


class Worker(RestartedProcess):
    """One supervised worker.

    Attributes:
        port: The base port of the last process that was ready; empty before.
        error: The error that the worker printed if it could not start.
        pumps: The tasks that copy the worker's standard output and error.
    """

    def __init__(self, plan: WorkerPlan, label: str) -> None:
        super().__init__()
        self.plan = plan
        self.label = label  # the prefix of each line of the worker's standard error
        self.port = ""
        self.error: Error | None = None
        self.watchdog: WorkerWatchdog | None = None
        self.watchdog_task: asyncio.Task[None] | None = None
        self.pumps: list[asyncio.Task[None]] = []

    @property
    def name(self) -> str:
        return self.plan.name

    @property
    def arguments(self) -> tuple[str, ...]:
        """The `fdn` arguments of the next process, without the seeds."""
        if not (self.plan.sticky_bind and self.port):
            return self.plan.arguments
        # A lower port that is free may belong to another project's node, which is restarting too.
        return (*self.plan.arguments, f"--bind={self.plan.sticky_bind.rpartition(':')[0]}:{self.port}+")

    async def ended(self) -> int:
        status = await super().ended()
        if self.watchdog_task is not None:
            await asyncio.wait([self.watchdog_task])
        if self.pumps:  # print the worker's last output before any note about its exit
            await asyncio.wait(self.pumps, timeout=_OUTPUT_DRAIN_S)
        return status

    def start_error(self, status: int) -> Error:
        """Return the error that explains why the worker exited before it was ready."""
        return self.error or Error(f"worker {self.name} {describe_end(status)} before it was ready")


class WorkerProcesses:
    """The supervised workers. Call the methods on one event loop, on the main thread."""

    def __init__(self, options: WorkerOptions, note: Callable[[str], None]) -> None:
        self._options = options
        self._note = note
        self._spawner = NodeSpawner()
        several = len(options.plans) > 1
        self.workers = [Worker(plan, f"[{plan.name}] " if several else "") for plan in options.plans]

    async def start(self) -> None:
        """Start all workers, and return when each is ready.

        Raises:
            Error: A worker failed to start. This is the error that the worker reported.
        """
        for worker in self.workers:
            worker.ready = {}
        async with self._spawner.preforked(len(self.workers)):
            await self._start(self.workers[0])  # the other workers need a seed to join
            await run_all(self._start(worker) for worker in self.workers[1:])

    async def keep_alive(self) -> int:
        """Restart each worker that dies, unless it exits with status 0. Return the exit status 1 when none is left."""
        await run_all(self._supervise_worker(worker) for worker in self.workers)
        self._note("every worker has ended")
        return 1

    async def reload(self, watch: SourceWatch, reporter: WorkerReporter) -> int:
        """Replace all workers whenever the source changes. Never returns."""
        exit_reports = start_task(self._report_exits())
        has_stale_options = False
        try:
            while True:
                changed = await watch.changed()
                has_stale_options |= any(path.suffix == ".toml" for path in changed)
                names = ", ".join(path.name for path in changed[:3]) + (", ..." if len(changed) > 3 else "")
                await offload(remove_bytecode, changed)
                errors = await offload(syntax_errors, changed)
                if errors:
                    self._note("\n".join(errors))
                    self._note(
                        f"{names} changed and cannot be read; the workers stay as they are until the next change"
                    )
                    continue
                self._note(f"{names} changed: the workers are replaced")
                exit_reports.cancel()
                # An event that is never set: only the timeout cuts this drain short.
                await self.stop(asyncio.Event())
                try:
                    if has_stale_options:
                        self._reread_options()
                        has_stale_options = False
                    await self.start()
                except Error as error:
                    self._note(f"{error}; waiting for the next change")
                else:
                    reporter.ready(self.start_reports())
                exit_reports = start_task(self._report_exits())
        finally:
            exit_reports.cancel()

    async def stop(self, at_once: asyncio.Event) -> bool:
        """Do `stop_all` for the workers. Return whether each has drained and exited by itself."""
        serving = [worker for worker in self.workers if worker.runs and worker.ready]
        with self._spawner.barrier.stopping_all():
            drained = await stop_all(self.workers, at_once, self._options.stop_timeout_s)
        for worker in serving:
            # A worker handles SIGTERM until it has drained, so death by that signal loses nothing.
            if (status := await worker.ended()) not in (0, -signal.SIGTERM, RESTART_STATUS):
                self._note(f"worker {worker.name} {describe_end(status)} before it had drained")
                drained = False
        return drained

    def start_reports(self) -> list[Mapping[str, Any]]:
        """Return the start reports of the running workers."""
        return [worker.ready for worker in self.workers if worker.runs]

    def _reread_options(self) -> None:
        if self._options.reread is None:
            return
        self._options = self._options.reread()
        for worker, plan in zip(self.workers, self._options.plans, strict=True):
            if plan.sticky_bind != worker.plan.sticky_bind:
                worker.port = ""
            worker.plan = plan

    async def _supervise_worker(self, worker: Worker) -> None:
        """Restart one worker after each exit, with backoff, until it exits with status 0 or fails too often."""
        backoff_s, failures = _BACKOFF.first_s, 0
        loop = asyncio.get_running_loop()
        since = loop.time()
        while True:
            status = await worker.ended()
            if status == 0:
                self._note(f"worker {worker.name} has left")
                return
            if loop.time() - since >= _STABLE_UPTIME_S:
                backoff_s, failures = _BACKOFF.first_s, 0
            # A requested restart of a ready worker is no failure.
            failures += status != RESTART_STATUS or not worker.ready
            if failures > _FAILURES_MAX:
                self._note(f"worker {worker.name} {describe_end(status)}; after {failures} failures it is given up")
                return
            if status == RESTART_STATUS and worker.ready:
                self._note(f"worker {worker.name} restarts on request")
            else:
                self._note(f"worker {worker.name} {describe_end(status)}; it is started again in {backoff_s:g} s")
                await asyncio.sleep(backoff_s)
                backoff_s = _BACKOFF.after(backoff_s)
            since = loop.time()
            try:
                # Meanwhile, the ended process's watchdog tells the members that a successor is starting.
                with worker.watchdog.reporting_start() if worker.watchdog else contextlib.nullcontext():
                    await self._start(worker)
            except Error as error:
                self._note(f"worker {worker.name}: {error}")
            else:
                self._note(f"worker {worker.name} runs again: pid {worker.ready['pid']}, {worker.ready['endpoint']}")

    def _kill_frozen(self, worker: Worker) -> None:
        """Kill a worker whose heartbeats have stopped. The healer, fdn's self-healing part, has ordered it."""
        self._note(f"worker {worker.name} is frozen, and the healer orders its restart")
        worker.send(signal.SIGKILL)

    async def _report_exits(self) -> None:
        """With `--reload`, report each worker that exits by itself."""
        waiting = {start_task(worker.ended()): worker for worker in self.workers if worker.ready}
        try:
            while waiting:
                done, _ = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    worker = waiting.pop(task)
                    self._note(f"worker {worker.name} {describe_end(task.result())}; waiting for the next change")
        finally:
            cancel(*waiting)

    async def _start(self, worker: Worker) -> None:
        seeds = [*self._options.seeds]
        seeds += [
            other.ready["endpoint"] for other in self.workers if other is not worker and other.runs and other.ready
        ]
        joins = [part for seed in seeds for part in ("--join", seed)] or (
            [] if self._options.has_discovery else ["--alone"]
        )
        worker.ready, worker.error = {}, None
        watchdog = WorkerWatchdog(lambda: self._kill_frozen(worker))
        # These environment variables tell the worker that it will be restarted, and where to send its heartbeats.
        variables = {SUPERVISED: "1", WATCHDOG: f"{os.getpid()}:{watchdog.descriptor}"}
        process = None
        shared = []
        try:
            if self._options.watch is not None:
                # With `--reload`, nothing restarts a worker until the source changes.
                variables = {SUPERVISED: "0"}
                if sys.__stdin__ is not None:  # for `breakpoint()`
                    shared.append(os.dup(0))
                    variables[SHARED_INPUT] = str(shared[0])
            worker.process = process = await self._spawner.spawn(
                ["--json", *worker.arguments, *joins],
                {**os.environ, **variables, DEFAULT_FOLDER: worker.plan.default_folder},
                limit=_LINE_BYTES_MAX,
                pass_fds=(watchdog.descriptor, *shared),
            )
        except OSError as error:
            raise Error(f"worker {worker.name} cannot be started: {error.strerror or error}") from error
        finally:
            for descriptor in shared:
                os.close(descriptor)
            if process is None:
                watchdog.close()
        worker.watchdog = watchdog
        worker.watchdog_task = watchdog.begin(process)
        assert process.stdout is not None
        assert process.stderr is not None
        worker.pumps = [start_task(_copy_stderr(process.stderr, worker))]
        try:
            async with asyncio.timeout(_START_TIMEOUT_S):
                report = await read_start_report(process.stdout, _print)
        except TimeoutError:
            worker.send(signal.SIGKILL)
            raise DeadlineExceeded(
                f"worker {worker.name} was not ready within {_START_TIMEOUT_S:g} s", hint="see its output above"
            ) from None
        finally:
            worker.pumps.append(start_task(_copy_stdout(process.stdout)))
        if report is None:
            status = await worker.ended()
            raise worker.start_error(status)
        worker.ready = report
        worker.port = report["endpoint"].rpartition(":")[2]


async def supervise(options: WorkerOptions, reporter: WorkerReporter) -> int:
    """Run the workers until a signal arrives, and then stop every started process. Call it on the main thread.

    Returns:
        The exit status: 0 after all workers have drained, and 1 when no worker was left. It is `INTERRUPTED` if a
        signal aborted the start, or a worker ended before it had drained.

    Raises:
        Error: A worker could not start, and no source is watched for a change that could fix it.
    """
    start_systemd_keepalives()
    workers = WorkerProcesses(options, reporter.note)
    watch = None if options.watch is None else SourceWatch(options.watch)
    with Interrupt() as interrupt:
        status = INTERRUPTED
        try:
            start = start_task(_start(workers, watch, reporter))
            # `finishes` is false if a signal came first. `interrupt.first` and `.second` are set by the first and the
            # second signal.
            if await interrupt.finishes(start):
                start.result()
                work = workers.keep_alive() if watch is None else workers.reload(watch, reporter)
                keep = start_task(work)
                status = keep.result() if await interrupt.finishes(keep) else 0
        finally:
            announce_stop()
            if interrupt.first.is_set():
                reporter.note("the workers drain; Ctrl-C again ends them at once")
            has_drained = await workers.stop(interrupt.second)
        return status if has_drained else INTERRUPTED


async def _start(workers: WorkerProcesses, watch: SourceWatch | None, reporter: WorkerReporter) -> None:
    try:
        await workers.start()
    except Error as error:
        if watch is None:
            raise
        reporter.note(f"{error}; waiting for the next change")
    else:
        reporter.ready(workers.start_reports())
        if watch is not None:
            reporter.note(f"{watch.count} files are watched for changes")


async def _copy_stderr(stream: asyncio.StreamReader, worker: Worker) -> None:
    """Copy a worker's standard error to this process's, line by line.

    A JSON error line is stored in `worker.error` instead, so that it is reported only once.
    """
    while True:
        try:
            line = await stream.readline()
        except ValueError:
            continue  # longer than `_LINE_BYTES_MAX`: dropped
        if not line:
            return
        text = line.decode("utf-8", "replace")
        if text.startswith('{"error": '):
            with contextlib.suppress(ValueError, KeyError):
                worker.error = from_wire(json.loads(text)["error"])
                continue
        with contextlib.suppress(BrokenPipeError):  # the copy must go on, or the worker would block
            sys.stderr.write(f"{worker.label}{text}")
            sys.stderr.flush()


async def _copy_stdout(stdout: asyncio.StreamReader) -> None:
    """Copy the app's output to this process's standard output. An unread pipe would block the app."""
    while chunk := await stdout.read(_LINE_BYTES_MAX):
        _print(chunk)


def _print(output: bytes) -> None:
    with contextlib.suppress(BrokenPipeError):  # the copy must go on, or the worker would block
        sys.stdout.buffer.write(output)
        sys.stdout.buffer.flush()
