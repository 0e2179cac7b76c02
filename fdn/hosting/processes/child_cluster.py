"""`LocalCluster`: nodes as child processes on this machine, which one parent starts, kills, restarts and stops.

Each child runs `fdn node run` in its own session, so Ctrl-C in the terminal reaches only the parent, which then drains
the nodes. No child outlives the parent, however the parent ends: see `fdn.hosting.processes.leash`.
"""

import asyncio
import contextlib
import functools
import json
import os
import signal
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from fdn.errors import ConfigError, Conflict, DeadlineExceeded, Error, from_wire
from fdn.hosting.data_folders import DEFAULT_FOLDER
from fdn.hosting.processes.node_spawner import ChildProcess, NodeSpawner
from fdn.scopes.background import run_all, start_task
from fdn.transports.channel import Channel

__all__ = (
    "DRIVER",
    "VIEWER",
    "ClusterPlan",
    "LocalCluster",
    "LocalNode",
    "RestartedProcess",
    "describe_end",
    "read_start_report",
    "start_error",
    "stop_all",
)

HOST: Final = "127.0.0.1"
DRIVER: Final = "driver"  # the demonstration's own node
VIEWER: Final = "viewer"  # the client that watches the members; commands in other terminals use it too
_START_TIMEOUT_S: Final = 20.0
_STOP_TIMEOUT_S: Final = 20.0  # a node drains for up to 10 s and stops within 5
_LOG_TAIL_BYTES: Final = 64 * 1024
_READY_BYTES_MAX: Final = 64 * 1024
_REPORT_BEGINNING: Final = b'{"event": "ready", "node"'  # an app's log line in JSON may have this event too


@dataclass(frozen=True, slots=True)
class ClusterPlan:
    """The configuration of a local cluster.

    Attributes:
        folder: Holds a data directory and a log file for each node. It is created if missing.
        cluster: The cluster's name.
        base_port: The base port of the first node; the others follow in steps of four. 0 uses ephemeral ports.
        search: Whether a node tries the next group of ports if its own group is taken.
        apps: The MODULE:APP names that every node serves.
        keys: The folder with a key file for each node and for the viewer. None uses no keys.
    """

    folder: Path
    cluster: str = "fdn"
    base_port: int = 7400
    search: bool = True
    apps: tuple[str, ...] = ()
    keys: Path | None = None

    def key_file(self, name: str = VIEWER) -> str:
        """Return the path of the key file of a node or client; empty if the cluster has no keys."""
        return "" if self.keys is None else str(self.keys / f"{name}.key")

    def bind(self, number: int) -> str:
        """Return the bind address of the node with the index `number`, which counts from 0."""
        if not self.base_port:
            return f"tcp://{HOST}:0"
        # Each channel takes one port. A trailing "+" lets the node search for free ports.
        return f"tcp://{HOST}:{self.base_port + number * len(Channel)}{'+' * self.search}"

    def name(self, number: int) -> str:
        """Return the name of the node with the index `number`."""
        return f"n{number + 1}"


class RestartedProcess:
    """A node's process, across its restarts.

    Attributes:
        ready: The start report that the node printed when it was ready; empty before.
    """

    def __init__(self) -> None:
        self.process: ChildProcess | None = None
        self.ready: Mapping[str, Any] = {}

    @property
    def runs(self) -> bool:
        return self.process is not None and self.process.returncode is None

    async def ended(self) -> int:
        """Wait for the process to exit. Return its exit status, or the negated signal number."""
        return 0 if self.process is None else await self.process.wait()

    def send(self, number: signal.Signals) -> None:
        """Signal the process, unless it has not started or has ended."""
        if self.process is not None and self.runs:
            with contextlib.suppress(ProcessLookupError):  # it has exited, and the loop has not noticed yet
                # `Process.send_signal` may reap the child, and asyncio then reports 255.
                os.kill(self.process.pid, number)


async def stop_all(nodes: Sequence[RestartedProcess], at_once: asyncio.Event, timeout_s: float) -> bool:
    """Stop nodes with SIGTERM, which drains them, and return whether all have exited without SIGKILL.

    SIGKILL follows when `at_once` is set, or after `timeout_s`.
    """
    for node in nodes:
        node.send(signal.SIGTERM)
        node.send(signal.SIGCONT)  # a stopped process would never handle the SIGTERM
    ends: asyncio.Future[Any] = asyncio.gather(*(node.ended() for node in nodes))
    aborted = start_task(at_once.wait())
    try:
        await asyncio.wait({ends, aborted}, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
    finally:
        aborted.cancel()
        still_running = [node for node in nodes if node.runs]
        for node in still_running:
            node.send(signal.SIGKILL)
        await ends
    return not still_running


class LocalNode(RestartedProcess):
    """One node of a `LocalCluster`.

    Attributes:
        folder: The node's data directory.
        log: The file with the output of all the node's processes in this run.
        starts: The number of processes started for the node.
        pump: The task that copies the process's standard output to `log`.
    """

    def __init__(self, name: str, folder: Path, log: Path, bind: str) -> None:
        super().__init__()
        self.name = name
        self.folder = folder
        self.log = log
        self.bind = bind
        self.starts = 0
        self.pump: asyncio.Task[None] | None = None

    @property
    def pid(self) -> int:
        """The id of the current or last process; 0 before the first start."""
        return 0 if self.process is None else self.process.pid

    @property
    def id(self) -> str:
        return str(self.ready.get("node", ""))

    @property
    def endpoint(self) -> str:
        """The node's base address."""
        return str(self.ready.get("endpoint", ""))

    def describe(self) -> dict[str, Any]:
        """Return the node's name, pid, id, addresses and paths, for machine-readable output."""
        known = {key: self.ready.get(key) for key in ("node", "endpoint", "endpoints")}
        return {"name": self.name, "pid": self.pid, **known, "data_dir": str(self.folder), "log": str(self.log)}


class LocalCluster:
    """The nodes of one plan. Its methods belong to one event loop, on the main thread."""

    def __init__(self, plan: ClusterPlan) -> None:
        self.plan = plan
        self.nodes: list[LocalNode] = []
        self._spawner = NodeSpawner()

    async def start(self, count: int) -> None:
        """Start `count` nodes, and return when each is ready. They may not all know each other yet.

        Raises:
            ConfigError: The folder cannot be used.
            Error: A node failed to start. This is the error that the node reported.
        """
        for number in range(count):
            name = self.plan.name(number)
            folder = self.plan.folder / name
            node = LocalNode(name, folder, self.plan.folder / f"{name}.log", self.plan.bind(number))
            try:
                folder.mkdir(parents=True, exist_ok=True)
                node.log.write_bytes(b"")
            except OSError as error:
                raise ConfigError(
                    f"{folder} cannot be used for node {name}: {error.strerror or error}",
                    hint="set XDG_STATE_HOME to a directory that this user may write to",
                ) from error
            self.nodes.append(node)
        async with self._spawner.preforked(count):
            await self._start(self.nodes[0])  # the other nodes need a seed to join
            await run_all(self._start(node) for node in self.nodes[1:])

    async def restart(self, node: LocalNode) -> None:
        """Restart an exited node with its ports and data directory, and return when it is ready.

        Raises:
            Error: The node failed to start. This is the error that the node reported.
        """
        assert not node.runs
        if self.plan.base_port:
            # Ask for the port that the node actually had, which a search may have moved.
            node.bind = f"tcp://{HOST}:{node.endpoint.rpartition(':')[2]}{'+' * self.plan.search}"
        await self._finish_pump(node)
        await self._start(node)

    def kill(self, node: LocalNode) -> None:
        """Send SIGKILL, so that the node neither drains nor leaves."""
        node.send(signal.SIGKILL)

    async def close(self, at_once: asyncio.Event) -> bool:
        """Do `stop_all` for the nodes, and complete their logs."""
        try:
            with self._spawner.barrier.stopping_all():
                return await stop_all(self.nodes, at_once, _STOP_TIMEOUT_S)
        finally:
            await asyncio.gather(*(self._finish_pump(node) for node in self.nodes))

    async def _start(self, node: LocalNode) -> None:
        seeds = [other.endpoint for other in self.nodes if other is not node and other.runs and other.endpoint]
        arguments = ["node", "run", *self._arguments(node, seeds)]
        # Where this start's output begins, so that an error of an earlier process is not reported.
        log_size = node.log.stat().st_size
        with node.log.open("ab") as log:
            node.process = await self._spawner.spawn(arguments, _environment(os.environ), stderr=log)
        node.starts += 1
        assert node.process.stdout is not None
        try:
            async with asyncio.timeout(_START_TIMEOUT_S):
                report = await read_start_report(node.process.stdout, functools.partial(_append, node.log))
        except TimeoutError:
            self.kill(node)  # otherwise it would count as running
            raise DeadlineExceeded(
                f"node {node.name} was not ready within {_START_TIMEOUT_S:g} s", hint=f"its log is {node.log}"
            ) from None
        if report is None:
            status = await node.process.wait()
            raise start_error(node.name, status, _tail(node.log, log_size), node.log, self.plan)
        node.ready = report
        node.pump = start_task(_copy_to_log(node.process.stdout, node.log))

    def _arguments(self, node: LocalNode, seeds: Sequence[str]) -> list[str]:
        joins = [part for seed in seeds for part in ("--join", seed)] or ["--alone"]
        key_file = self.plan.key_file(node.name)
        return [
            *(("--key-file", key_file) if key_file else ()),
            *("--json", "--name", node.name, "--cluster", self.plan.cluster, "--bind", node.bind),
            *("--advertise", HOST, "--data-dir", str(node.folder), *joins, *self.plan.apps),
        ]

    async def _finish_pump(self, node: LocalNode) -> None:
        if node.pump is not None:
            await node.pump
            node.pump = None


def describe_end(status: int) -> str:
    """Describe an exit status in words, such as "ended with status 1"."""
    if status >= 0:
        return f"ended with status {status}"
    with contextlib.suppress(ValueError):
        return f"was ended by {signal.Signals(-status).name}"
    return f"was ended by signal {-status}"


def start_error(name: str, status: int, written: str, log: Path, plan: ClusterPlan) -> Error:
    """Return the error for a node that failed to start, from its standard error `written`.

    If the node printed a JSON error, that error is used.
    """
    for line in reversed(written.splitlines()):
        if not line.startswith('{"error": '):
            continue
        with contextlib.suppress(ValueError, KeyError):
            body = json.loads(line)["error"]
            cause = from_wire({**body, "message": f"node {name} did not start: {body['message']}"})
            cause.add_note(f"its log is {log}")
            if isinstance(cause, Conflict) and "endpoint" in cause.facts:
                cause.hint = f"name another first port with --base-port (now {plan.base_port}), or 0 for any"
            return cause
    last = next((line for line in reversed(written.splitlines()) if line.strip()), "it wrote nothing")
    return Error(f"node {name} {describe_end(status)} before it was ready: {last}", hint=f"its log is {log}")


def _environment(env: Mapping[str, str]) -> dict[str, str]:
    """Return `env` without `FDN_CONTEXT`. That variable selects the cluster for commands, which may be another one.

    The default folders in the working directory belong to other nodes, also if a name or port is the same.
    """
    return {key: value for key, value in env.items() if key != "FDN_CONTEXT"} | {DEFAULT_FOLDER: ""}


def _tail(log: Path, start: int) -> str:
    with log.open("rb") as stream:
        stream.seek(max(start, log.stat().st_size - _LOG_TAIL_BYTES))
        return stream.read().decode("utf-8", "replace")


async def read_start_report(stdout: asyncio.StreamReader, pass_on: Callable[[bytes], object]) -> dict[str, Any] | None:
    """Return the line of JSON that a node prints when it is ready, or None if its output ends first.

    Args:
        pass_on: Gets whatever the node's apps print before that line, for example while they are imported.
    """
    while True:
        try:
            pass_on((await stdout.readuntil(_REPORT_BEGINNING)).removesuffix(_REPORT_BEGINNING))
        except asyncio.LimitOverrunError as overrun:
            pass_on(await stdout.read(overrun.consumed))
        except asyncio.IncompleteReadError as end:
            pass_on(end.partial)
            return None
        else:
            report: dict[str, Any] = json.loads(_REPORT_BEGINNING + await stdout.readline())
            return report


def _append(log: Path, output: bytes) -> None:
    with log.open("ab") as stream:
        stream.write(output)


async def _copy_to_log(stdout: asyncio.StreamReader, log: Path) -> None:
    """Copy the output of the node's apps to its log. An unread pipe would block them."""
    with log.open("ab", buffering=0) as stream:
        while chunk := await stdout.read(_READY_BYTES_MAX):
            stream.write(chunk)
