"""`NodeProcess`: one real node of a `ProcessCluster`, as a child process that can be killed, paused and restarted.

The node's readiness is read from its log file. The child exits when this process dies: see
`fdn.hosting.processes.leash`. The module also has the polling functions `eventually` and `first_line`.
"""

import asyncio
import contextlib
import inspect
import itertools
import json
import re
import select
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypeVar

from fdn.errors import BadRequest, Error
from fdn.hosting.processes import leash
from fdn.hosting.processes.child_cluster import describe_end
from fdn.hosting.processes.launcher import launch
from fdn.sync import Client
from fdn.values.durations import Duration, to_seconds

__all__ = ("LaunchPlan", "NodeProcess", "eventually", "first_line", "sigint_enabled", "tail_of")

_READY_TIMEOUT_S: Final = 60.0  # generous, because a busy machine starts a process slowly
_EXIT_TIMEOUT_S: Final = 60.0
_READY_PREFIXES: Final = (b'{"event": "ready", "node"', b'{"event": "ready", "pid"')  # of a node; of a supervisor
_POLL_S: Final = 0.02
_TAIL_LINES: Final = 40
_T = TypeVar("_T")


def eventually(what: str, probe: Callable[[], _T], timeout_s: Duration = 60.0) -> _T:
    """Poll `probe` until its result is true, and return that result. An `fdn.Error` counts as false.

    If `probe` returns a coroutine, that coroutine runs on a new event loop.

    Raises:
        AssertionError: `timeout_s` passed. The message shows the last result.
        BadRequest: `probe` returns a coroutine, and this call blocks a running event loop.
    """
    timeout_s = to_seconds("timeout_s", timeout_s, required=True)
    give_up_at = time.monotonic() + timeout_s
    last: object = None
    while time.monotonic() < give_up_at:
        try:
            result = probe()
            if inspect.iscoroutine(result) and asyncio._get_running_loop() is None:
                result = asyncio.run(result)
        except Error as error:
            last = error
        else:
            if inspect.iscoroutine(result):
                result.close()
                raise BadRequest(
                    f"eventually({what!r}) blocks the event loop that its probe needs",
                    hint="write `await fdn.testing.until(probe)`",
                )
            if result:
                return result
            last = result
        time.sleep(_POLL_S)
    raise AssertionError(f"not within {timeout_s:g} s: {what}; last: {last!r}")


def first_line(process: "subprocess.Popen[str]", timeout_s: Duration = _READY_TIMEOUT_S) -> str:
    """Return the next line of a process's standard output; empty after its exit or `timeout_s`."""
    assert process.stdout is not None
    readable, _, _ = select.select([process.stdout], [], [], to_seconds("timeout_s", timeout_s))
    return process.stdout.readline() if readable else ""


@dataclass(frozen=True, slots=True)
class LaunchPlan:
    """The parameters with which each process of one node is started.

    Attributes:
        folder: The working directory, which also holds the node's log and data directory.
        environment: The complete environment of the process.
        cluster: The cluster's name.
        bind: The address on which the node listens.
        advertise: The address that the node advertises, if it differs from `bind`.
        app: MODULE:APP, or empty.
        arguments: Extra arguments for `fdn node run`.
        has_data_dir: Whether the command states a data directory.
    """

    folder: Path
    environment: Mapping[str, str]
    cluster: str
    bind: str
    advertise: str = ""
    app: str = ""
    arguments: tuple[str, ...] = ()
    has_data_dir: bool = True


class NodeProcess:
    """One node of a `ProcessCluster`, across restarts.

    Attributes:
        name: The node's name.
        ready: The start report that `fdn node run --json` printed.
        log_file: The file with the standard output and error of all the node's processes.
    """

    def __init__(self, name: str, plan: LaunchPlan, seeds: Callable[["NodeProcess"], Sequence[str]]) -> None:
        self.name = name
        self.ready: dict[str, Any] = {}
        self.log_file = plan.folder / f"{name}.log"
        self._plan = plan
        self._seeds = seeds  # returns the seeds to join at each start
        self._log_begins_at = 0  # the offset in `log_file` at which the latest process's output begins
        self._process: subprocess.Popen[bytes] | None = None

    def __repr__(self) -> str:
        return f"<node {self.name}, pid {self.pid}, {'runs' if self.runs else 'ended'}>"

    # -- properties

    @property
    def pid(self) -> int:
        """The id of the current or last process; 0 before the first start."""
        return 0 if self._process is None else self._process.pid

    @property
    def id(self) -> str:
        """The node id, which survives `restart`."""
        return str(self.ready["node"])

    @property
    def endpoint(self) -> str:
        """The node's coordination endpoint. A restart changes it, unless the cluster has `faults`."""
        return str(self.ready["endpoint"])

    @property
    def runs(self) -> bool:
        """Whether the process exists, even if paused."""
        return self._process is not None and self._process.poll() is None

    @property
    def log(self) -> str:
        """The output of all the node's processes so far."""
        return self.log_file.read_text(encoding="utf-8", errors="replace") if self.log_file.exists() else ""

    def wait_log(self, pattern: str, timeout_s: Duration = 60.0) -> str:
        """Wait for a log line that matches the regular expression `pattern`, and return that line."""
        wanted = re.compile(pattern)

        def found() -> str | None:
            return next((line for line in self.log.splitlines() if wanted.search(line)), None)

        line = eventually(f"{self.name} logs {pattern!r}", found, timeout_s)
        assert line is not None
        return line

    # -- queries

    def client(self, timeout_s: Duration = 20.0) -> Client:
        """Return a blocking client of this node. Use it in `with`. It has the key of the node's `--key-file`."""
        options = dict(itertools.pairwise(word for it in self._plan.arguments for word in it.split("=", 1)))
        given = options.get("--key-file") or self._plan.environment.get("FDN_KEY_FILE")
        key_file = str(self._plan.folder / given) if given else ""  # empty means no key, despite `FDN_KEY_FILE`
        return Client(self.endpoint, cluster=self._plan.cluster, timeout=timeout_s, reconnect=False, key_file=key_file)

    def members(self, timeout_s: Duration = 20.0) -> dict[str, dict[str, Any]]:
        """Return the node's view of the members by name. A living member hides a dead namesake."""
        with self.client(timeout_s) as client:
            rows = client.call("fdn.node.members", channel="coordination")
        # living members sort last, so they overwrite the dead ones
        return {row["name"]: row for row in sorted(rows, key=lambda row: row["status"] in ("alive", "suspect"))}

    def statuses(self) -> dict[str, str]:
        """Return the node's view of each member's status: `alive`, `suspect`, `dead` or `left`."""
        return {name: member["status"] for name, member in self.members().items()}

    # -- signals and restarts

    def kill(self) -> None:
        """Send SIGKILL, and wait for the process to exit."""
        self.send_signal(signal.SIGKILL)
        self.wait()

    def pause(self) -> None:
        """Send SIGSTOP. The process freezes, and its sockets stay open."""
        self.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Send SIGCONT, which ends a pause."""
        self.send_signal(signal.SIGCONT)

    def send_signal(self, number: int) -> None:
        """Send the signal `number` to the process."""
        assert self._process is not None
        self._process.send_signal(number)

    def stop(self, timeout_s: Duration = _EXIT_TIMEOUT_S) -> int:
        """Send SIGTERM, wait for the node to drain and leave, and return its exit status."""
        self.send_signal(signal.SIGTERM)
        self.send_signal(signal.SIGCONT)  # a paused process would never handle the SIGTERM
        return self.wait(timeout_s)

    def wait(self, timeout_s: Duration = _EXIT_TIMEOUT_S) -> int:
        """Wait for the process to exit. Return its exit status, or the negated signal number."""
        assert self._process is not None
        status = self._process.wait(to_seconds("timeout_s", timeout_s))
        if self._process.stdin is not None:
            self._process.stdin.close()
        return status

    def start(self) -> None:
        """Start an exited node again with its identity, and wait until it is ready."""
        if self.runs:
            raise AssertionError(f"{self!r} runs already; kill or stop it first, or use restart()")
        self.launch(self._seeds(self))
        self.wait_ready()

    def restart(self) -> None:
        """Stop the node gracefully, and start it again."""
        self.stop()
        self.start()

    # -- launching

    def launch(self, seeds: Sequence[str]) -> None:
        """Start the process with `seeds`, without waiting. Call `wait_ready` next."""
        plan = self._plan
        joins = [part for seed in seeds for part in ("--join", seed)] or ["--alone"]
        subcommand = ("run",) if "--supervise" in plan.arguments else ("node", "run")
        self.ready = {}
        self._log_begins_at = self.log_file.stat().st_size if self.log_file.exists() else 0
        with sigint_enabled():
            self._process = launch(
                leash.command(
                    *("fdn.cli", *subcommand, "--json", "--name", self.name, "--cluster", plan.cluster),
                    *("--bind", plan.bind),
                    *(("--data-dir", str(plan.folder / f"{self.name}.data")) if plan.has_data_dir else ()),
                    *(("--advertise", plan.advertise) if plan.advertise else ()),
                    *plan.arguments,
                    *joins,
                    *((plan.app,) if plan.app else ()),
                ),
                cwd=plan.folder,
                env=plan.environment,
                stdin=subprocess.PIPE,  # the child exits when this pipe closes
                log=self.log_file,
                start_new_session=True,
            )

    def wait_ready(self) -> None:
        """Wait until the node reports that it is ready.

        Raises:
            AssertionError: The process exited or timed out. The message shows the end of its log.
        """
        assert self._process is not None
        give_up_at = time.monotonic() + _READY_TIMEOUT_S
        while time.monotonic() < give_up_at:
            # checked before the read, so that the last output of an exited process is still searched
            ended = not self.runs
            with self.log_file.open("rb") as log:
                log.seek(self._log_begins_at)
                for line in log.read().splitlines(keepends=True):
                    if line.startswith(_READY_PREFIXES) and line.endswith(b"\n"):
                        report = json.loads(line)
                        self.ready = report["workers"][0] if "workers" in report else report
                        return
            if ended:
                break
            time.sleep(_POLL_S)
        status = self._process.poll()
        what = f"was not ready within {_READY_TIMEOUT_S:g} s" if status is None else describe_end(status)
        raise AssertionError(f"node {self.name} {what}:\n{tail_of(self.log, _TAIL_LINES)}")

    def close(self) -> None:
        """Kill the process if it is running."""
        if self._process is not None:
            self.kill()


@contextlib.contextmanager
def sigint_enabled() -> Iterator[None]:
    """Let child processes started in the block handle SIGINT, even if this process ignores it.

    A child inherits an ignored signal, so the block temporarily installs the default handler.
    """
    ignored = signal.getsignal(signal.SIGINT) is signal.SIG_IGN
    # only the main thread may install a signal handler
    if not ignored or threading.current_thread() is not threading.main_thread():
        yield
        return
    signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, signal.SIG_IGN)


def tail_of(text: str, lines_max: int) -> str:
    """Return the last `lines_max` lines of a text, preceded by `...` if lines were omitted."""
    lines = text.splitlines()
    return "\n".join([*(["..."] if len(lines) > lines_max else []), *lines[-lines_max:]])
