"""`soak cluster`: starts all nodes at once, measures them idle, and kills a quarter at once.

`formed_s` runs from the start until every node sees every node as alive and reachable, with its record. `agreed_s` runs
from the kill until every survivor sees exactly the survivors. `idle_cpu` is the mean percent of a core for one member,
and `idle_wakeups` its threads' wake-ups in a second. `false_deaths` counts each member's verdicts on living nodes. One
such verdict, or a missed time limit, fails the soak.

With `--use`, three voters start first and serve a service. After the formation, all nodes at once call that service,
and then each takes and releases a lock of its own. `used_s` runs until the last node has finished. `call_s_max` and
`lock_s_max` are the slowest call and lock. Each may take `--timeout`, and none is repeated.

With `--features`, three nodes store, each in its own process, and every node is a worker of 50 task names. The kill
comes when a fifth of `--tasks` has ended. `tasks_lost` counts those without the right result at the end.

With `--workers`, three nodes store, and clients run those tasks. `idle_client_kb` and `idle_client_cpu` are the memory
and the percent of a core that one idle client costs its node. `task_cpu_ms` is the nodes' processor time for one task.
"""

import argparse
import asyncio
import contextlib
import itertools
import json
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import psutil

import fdn
from fdn.errors import Error
from fdn.hosting.processes import prefork
from fdn.values.durations import to_seconds
from tools.runs import MEASURED, NONE, SOME, RunParser, Targets, report, say
from tools.soaks import cluster_clients, cluster_nodes
from tools.soaks.cluster_app import Crowd
from tools.soaks.cluster_tasks import WAVE, run_tasks

__all__ = ("run", "verdict")

_ROOT: Final = Path(__file__).parents[2]
_POLL_S: Final = 0.25
_PROCESS_BYTES: Final = 32e6  # not shared with other processes
_NODE_BYTES: Final = 4e6  # of each further node in a process
_WORKER_BYTES: Final = 1e6
_WORKERS_PER_PROCESS: Final = 50
_STORING: Final = 3  # nodes with a data directory, for --features, --use and --workers
_EVENTS: Final = 50
_FEATURE_S: Final = 60.0
_FIGURES: Final = (
    *("start_cpu_s", "formed_s", "formed_cpu_s", "false_suspicions", "false_deaths"),
    *("idle_cpu", "idle_wakeups", "idle_rss_mb", "idle_pss_mb", "agreed_s"),
)


class _Host:
    """One process with the nodes `numbers`: a new interpreter, or the forked process behind `spare`."""

    def __init__(
        self, folder: Path, numbers: range, seed: str, options: argparse.Namespace, spare: socket.socket | None = None
    ) -> None:
        self.numbers = numbers
        self._report = folder / f"n{numbers[0]}.jsonl"
        self.log = self._report.with_suffix(".log")
        nodes = [_settings(folder, number, seed, options) for number in numbers]
        plan = {"features": options.features, "nodes": nodes}
        plan |= {"serves": options.use and numbers[0] < _STORING, "timeout_s": options.timeout}
        environment = _environment(folder)
        command = [sys.executable, "-m", cluster_nodes.__name__, json.dumps(plan)]
        with self.log.open("w") as log, self._report.open("w") as views:
            if spare is None:
                streams = {"stdin": subprocess.DEVNULL, "stdout": views, "stderr": log}
                self.process = psutil.Popen(command, env=environment, cwd=folder, **streams)
            else:
                self.process = psutil.Process(int(spare.recv(32)))
                order = json.dumps([command, environment, [1, 2]]).encode()
                socket.send_fds(spare, [order[:1]], [views.fileno(), log.fileno()])
                spare.sendall(order[1:])
                spare.close()

    def runs(self) -> bool:
        """Whether the process lives."""
        with contextlib.suppress(psutil.NoSuchProcess):
            return bool(self.process.status() != psutil.STATUS_ZOMBIE)
        return False

    def check_runs(self) -> None:
        """Raise `AssertionError` with the end of the log, if the process has ended."""
        assert self.runs(), f"n{self.numbers[0]} has ended: {self.log.read_text()[-1000:]}"

    def report(self) -> dict[str, Any]:
        """Return what the nodes see; nothing until they have started."""
        lines = self._report.read_text().split("\n")[:-1]
        return dict(json.loads(lines[-1])) if lines else {}

    def sees(self, count: int) -> bool:
        """Whether each node sees exactly `count` members, all reachable.

        Raises:
            AssertionError: The process has ended.
        """
        self.check_runs()
        view = self.report()
        return bool(view) and view["whole"] and set(view["seen"]) == {count}


def _environment(folder: Path) -> dict[str, str]:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("FDN_")}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)  # otherwise every process compiles fdn
    return environment | {"HOME": str(folder), "XDG_STATE_HOME": str(folder), "PYTHONPATH": str(_ROOT)}


@contextlib.contextmanager
def _spares(folder: Path, count: int) -> Iterator[list[socket.socket]]:
    """Fork processes from one import, as `fdn up` does. An unused one ends with the block."""
    with contextlib.ExitStack() as stack:
        pairs = [tuple(map(stack.enter_context, socket.socketpair())) for _ in range(count)]
        numbers = [theirs.fileno() for _, theirs in pairs]
        command = [sys.executable, "-m", prefork.__name__, *map(str, numbers)]
        streams: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL, "pass_fds": numbers}
        subprocess.run(command, env=_environment(folder), cwd=folder, check=True, **streams)
        yield [ours for ours, _ in pairs]


def _settings(folder: Path, number: int, seed: str, options: argparse.Namespace) -> dict[str, Any]:
    settings: dict[str, Any] = {"name": f"n{number}", "bind": "tcp://127.0.0.1:0", "join": [seed] * bool(seed)}
    settings |= {"preset": options.preset, "topology": options.topology, "join_timeout_s": options.join_timeout}
    if options.workers or options.use:
        settings["expect"] = _STORING
    if options.features or options.workers or options.use:
        settings |= {"data_dir": str(folder / f"n{number}")} if number < _STORING else {"stateless": True}
    if options.features and not number:
        settings["parts"] = {"dashboard": {"listen": "127.0.0.1:0"}}
    return settings


_FORMED: Final = {"failure": NONE, "formed_s": MEASURED, "idle_cpu": MEASURED, "false_deaths": NONE}
verdict: Final = Targets(_FORMED | {"killed": SOME, "agreed_s": MEASURED})
_verdict_without_kill: Final = Targets(_FORMED)


def run(arguments: Sequence[str]) -> int:
    """Print the result. Returns 1 if a time limit was missed, a feature failed, or a living node was declared dead."""
    options = _parse(arguments)
    result = {key: getattr(options, key) for key in ("nodes", "per_process", "fork", "topology", "preset")}
    result |= {"killed": options.kill, "load_average": round(psutil.getloadavg()[0], 1)}
    result |= {"workers": options.workers} if options.workers else dict.fromkeys(_FIGURES)
    hosts: list[_Host] = []
    former = signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    with tempfile.TemporaryDirectory(prefix="fdn-crowd-") as scratch:
        (folder := (options.folder or Path(scratch)).absolute()).mkdir(parents=True, exist_ok=True)
        try:
            (_measure_clients if options.workers else _measure)(folder, hosts, options, result)
            result["failure"] = "living nodes were declared dead" if result["false_deaths"] else ""
        except (AssertionError, OSError, Error, psutil.NoSuchProcess) as error:
            result["failure"] = str(error) or type(error).__name__
        finally:
            _kill(hosts)
            signal.signal(signal.SIGTERM, former)
    of_members = verdict if options.kill else _verdict_without_kill
    return report(options.json, result, (cluster_clients.verdict if options.workers else of_members)(result))


def _measure_clients(folder: Path, hosts: list[_Host], options: argparse.Namespace, result: dict[str, Any]) -> None:
    hosts.append(seed := _Host(folder, range(1), "", options))
    _wait("the first node's start", lambda: seed.sees(1), 60.0)
    hosts.extend(_Host(folder, range(it, it + 1), seed.report()["endpoint"], options) for it in range(1, _STORING))
    _wait_agreed("formation", hosts, options.timeout)
    nodes = {host.report()["endpoint"]: host.process for host in hosts}
    asyncio.run(cluster_clients.measure(nodes, folder, _environment(folder), options, result))
    result["false_deaths"] = sum(host.report().get("dead", 0) for host in hosts)


def _measure(folder: Path, hosts: list[_Host], options: argparse.Namespace, result: dict[str, Any]) -> None:
    hosts.append(seed := _Host(folder, range(1), "", options))
    _wait("the first node's start", lambda: seed.sees(1), 60.0)
    if options.use:
        hosts.extend(_Host(folder, range(it, it + 1), seed.report()["endpoint"], options) for it in range(1, _STORING))
        _wait("the first election", lambda: all(it.sees(_STORING) and it.report()["has_leader"] for it in hosts), 60.0)
    spared = _spared_count(options)
    firsts = [*range(len(hosts), spared), *range(spared, options.nodes, options.per_process)]
    result["start_cpu_s"] = None if options.fork else round(_cpu_s([seed]) * (len(firsts) + len(hosts)), 1)
    _say(f"starting {options.nodes - len(hosts)} nodes in {len(firsts)} processes at once")
    began, endpoint = time.monotonic(), seed.report()["endpoint"]
    groups = itertools.starmap(range, itertools.pairwise([*firsts, options.nodes]))
    with _spares(folder, len(firsts)) if options.fork else contextlib.nullcontext([None] * len(firsts)) as spares:
        hosts.extend(_Host(folder, it, endpoint, options, spare) for it, spare in zip(groups, spares, strict=True))
    try:
        _wait_agreed("formation", hosts, options.timeout - (time.monotonic() - began))
        result |= {"formed_s": round(time.monotonic() - began, 1), "formed_cpu_s": round(_cpu_s(hosts), 1)}
        _say(f"formed after {result['formed_s']} s, and {result['formed_cpu_s']} s of processor time")
        if options.use:
            result |= _announced(_use(hosts, options.timeout))
        _say(f"settling for {options.settle:g} s, idle for {options.idle:g} s")
        time.sleep(options.settle)
        result |= _announced(_idle_costs(hosts, options.idle, options.nodes))
        if options.features:
            asyncio.run(_try_features(seed, options.nodes, result))
    finally:
        result["false_suspicions"] = sum(host.report().get("suspect", 0) for host in hosts)
        result["false_deaths"] = sum(host.report().get("dead", 0) for host in hosts)
        _announced({name: result[name] for name in ("false_suspicions", "false_deaths")})
    if not options.kill:
        return
    count = max(1, options.kill // options.per_process)
    victims = [hosts[spared + number * (len(hosts) - spared) // count] for number in range(count)]
    result["killed"] = sum(len(host.numbers) for host in victims)

    def kill() -> None:
        _say(f"killing {result['killed']} nodes")
        began = time.monotonic()
        _kill(victims)
        _wait_agreed("agreement", [host for host in hosts if host not in victims], options.agree_timeout)
        result["agreed_s"] = round(time.monotonic() - began, 1)

    if options.features:
        asyncio.run(run_tasks(seed.report()["endpoint"], kill, options, result))
    else:
        kill()


def _spared_count(options: argparse.Namespace) -> int:
    """Return how many of the first nodes have a process of their own, and are never killed."""
    return _STORING if options.features or options.use else 1


def _use(hosts: Sequence[_Host], timeout_s: float) -> dict[str, float]:
    """Have every node make a call and take a lock.

    Raises:
        AssertionError: A call or a lock has failed.
    """
    began, before_s = time.monotonic(), _cpu_s(hosts)
    for host in hosts:
        host.process.send_signal(cluster_nodes.USE_SIGNAL)
    _wait("the calls and locks", lambda: all("uses" in it.report() or not it.runs() for it in hosts), 3 * timeout_s)
    uses = [use for host in hosts for use in host.report().get("uses", ())]
    errors = [use["error"] for use in uses if "error" in use]
    assert not errors, f"{len(errors)} nodes have failed to call or lock; the first: {errors[0]}"
    assert len(uses) == sum(len(host.numbers) for host in hosts), "a process has ended during the calls and locks"
    return {
        "used_s": round(time.monotonic() - began, 1),
        "used_cpu_s": round(_cpu_s(hosts) - before_s, 1),
        "call_s_max": round(max(use["call_s"] for use in uses), 1),
        "lock_s_max": round(max(use["lock_s"] for use in uses), 1),
    }


async def _try_features(seed: _Host, count: int, result: dict[str, Any]) -> None:
    """Use each feature through a client, and note the seconds that it took."""

    async def streams() -> None:
        await client.streams.create("crowd", ["crowd.>"])
        for number in range(_EVENTS):
            await client.publish("crowd.number", number)
        stored = [event.payload async for event in client.replay("crowd.>", since="1h")]
        assert stored == list(range(_EVENTS)), f"the stream holds {stored}"

    async def config() -> None:
        await client.call("level@n0")  # declares the section
        await client.config(Crowd).set(level=7, why="soak")
        for number in range(count):
            while await client.call(f"level@n{number}") != 7:  # noqa: ASYNC110
                await asyncio.sleep(_POLL_S)

    async def dashboard() -> None:
        url = re.search(r"serves the dashboard at (http://[^/\s]+)", seed.log.read_text())
        assert url, "n0 serves no dashboard"
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"{url[1]}/api/feed/overview", timeout=_FEATURE_S) as answer:
            assert f'"n{count - 1}"' in answer.read().decode(), "the dashboard's overview lacks the last node"

    async with fdn.Client(seed.report()["endpoint"], timeout=_FEATURE_S) as client:
        for feature in (streams, config, dashboard):
            _say(f"trying {feature.__name__}")
            began = time.monotonic()
            async with asyncio.timeout(_FEATURE_S):
                await feature()
            result[f"{feature.__name__}_s"] = round(time.monotonic() - began, 1)


def _kill(hosts: Sequence[_Host]) -> None:
    for host in hosts:
        with contextlib.suppress(psutil.NoSuchProcess):
            host.process.kill()
    for host in hosts:
        if isinstance(host.process, psutil.Popen):  # a forked process is no child
            host.process.wait()


def _wait(what: str, is_done: Callable[[], bool], limit_s: float) -> None:
    ends_at = time.monotonic() + limit_s
    while not is_done():
        if time.monotonic() >= ends_at:
            raise TimeoutError(f"{what} has exceeded its time limit")
        time.sleep(_POLL_S)


def _wait_agreed(what: str, hosts: Sequence[_Host], limit_s: float) -> None:
    count = sum(len(host.numbers) for host in hosts)

    def is_agreed() -> bool:
        for host in hosts:
            host.check_runs()
        return all(host.sees(count) for host in hosts)

    try:
        _wait(what, is_agreed, limit_s)
    except TimeoutError as error:
        seen = sorted(each for host in hosts for each in host.report().get("seen", [0]))
        raise TimeoutError(f"{error}: the nodes see {seen[0]} to {seen[-1]} of {count} members") from None


def _cpu_s(hosts: Sequence[_Host]) -> float:
    return float(sum(sum(host.process.cpu_times()[:2]) for host in hosts))


def _wakeups(hosts: Sequence[_Host]) -> int:
    """Return the voluntary context switches of all living threads so far. Only Linux counts them for each thread."""
    total = 0
    for status in (it for host in hosts for it in Path(f"/proc/{host.process.pid}/task").glob("*/status")):
        with contextlib.suppress(OSError):  # the thread has just ended
            total += sum(map(int, re.findall(r"\nvoluntary_ctxt_switches:\s+(\d+)", status.read_text())))
    return total


def _idle_costs(hosts: Sequence[_Host], idle_s: float, count: int) -> dict[str, float]:
    wakeups = -_wakeups(hosts)
    began, before_s = time.monotonic(), _cpu_s(hosts)
    time.sleep(idle_s)
    took_s, after_s = time.monotonic() - began, _cpu_s(hosts)
    wakeups += _wakeups(hosts)
    memory = [host.process.memory_full_info() for host in hosts]
    return {
        "idle_cpu": round(100 * (after_s - before_s) / took_s / count, 3),
        "idle_wakeups": round(wakeups / took_s / count, 1),
        "idle_rss_mb": round(sum(each.rss for each in memory) / count / 1e6, 1),
        "idle_pss_mb": round(sum(getattr(each, "pss", each.uss) for each in memory) / count / 1e6, 1),
    }


def _announced(figures: dict[str, Any]) -> dict[str, Any]:
    """Print figures at once, because a later stage may fail, and return them."""
    _say(", ".join(f"{name} {value}" for name, value in figures.items()))
    return figures


def _say(text: str) -> None:
    say(f"soak cluster: {text}")


def _parse(arguments: Sequence[str]) -> argparse.Namespace:
    def duration(text: str) -> float:
        return to_seconds("the duration", text, error=ValueError, required=True)

    parser = RunParser("soak cluster", __doc__)
    parser.option("--nodes", 200, "number of nodes")
    parser.option("--workers", 0, "run this many client workers on three nodes, in place of --nodes", least=0)
    parser.add_argument("--per-process", type=int, metavar="N", help="nodes (1) or workers (50) in each process")
    victims = "nodes (a quarter) or workers (a tenth) to kill, in whole processes; 0 kills no node"
    parser.add_argument("--kill", type=int, metavar="N", help=victims)
    parser.option("--topology", "auto", "of the cluster", choices=("auto", "hyparview", "full-mesh"))
    parser.option("--preset", "lan", "of the failure detector", choices=("local", "lan", "wan"))
    parser.option("--fork", False, "fork the processes from one import, as `fdn up` does")
    parser.option("--features", False, "try tasks, streams, configuration and the dashboard")
    parser.option("--use", False, "after the formation, every node makes a call and takes a lock")
    parser.option("--tasks", 20_000, "tasks that run during the kill, with --features or --workers", least=1)
    parser.option("--settle", "10s", "pause before the idle measurement", type=duration)
    parser.option("--idle", "10s", "length of the idle measurement", type=duration)
    parser.option("--timeout", "100s", "limit for the formation, the tasks, a call, and a lock", type=duration)
    parser.option("--agree-timeout", "10s", "limit for agreeing on the deaths", type=duration)
    parser.option("--join-timeout", "100s", "the nodes' join_timeout_s", type=duration)
    parser.new_folder()
    options = parser.parse_args(arguments)
    if options.per_process is None:
        options.per_process = max(1, min(_WORKERS_PER_PROCESS, options.workers // 2))
    if options.per_process < 1:
        parser.error(f"--per-process {options.per_process} is too small; expected at least 1")
    (_plan_workers if options.workers else _plan_nodes)(parser, options)
    return options


def _plan_workers(parser: RunParser, options: argparse.Namespace) -> None:
    options.nodes = _STORING
    if options.kill is None:
        options.kill = max(1, options.workers // 10)
    if options.tasks < 2 * WAVE:
        parser.error(f"--tasks {options.tasks} is too small for --workers; expected at least {2 * WAVE}")
    if options.features or options.fork or options.use:
        parser.error("--features, --fork and --use concern members; omit them with --workers")
    if options.kill < 1 or max(options.kill, options.per_process) >= options.workers:
        parser.error(f"cannot kill {options.kill} of {options.workers} workers: one process must die, and one survive")
    needed = options.workers * (_PROCESS_BYTES / options.per_process + _WORKER_BYTES)
    if needed > psutil.virtual_memory().available:
        parser.error(f"{options.workers} workers need {needed / 1e9:.1f} GB of free memory")


def _plan_nodes(parser: RunParser, options: argparse.Namespace) -> None:
    if options.kill is None:
        options.kill = max(1, options.nodes // 4)
    spared = _spared_count(options)
    if options.features and not options.kill:
        parser.error("--features runs its tasks during a kill; give --kill at least 1")
    if not 0 <= options.kill <= options.nodes - spared or options.nodes <= spared:
        parser.error(f"cannot kill {options.kill} of {options.nodes} nodes: {spared} must survive, and one more start")
    needed = options.nodes * (_PROCESS_BYTES / options.per_process + _NODE_BYTES * (options.per_process > 1))
    if needed > psutil.virtual_memory().available:
        parser.error(f"{options.nodes} nodes need {needed / 1e9:.1f} GB of free memory")
