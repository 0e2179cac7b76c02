"""`bench nats`: typical events and calls of fdn beside NATS, in alternating turns.

The routes are `clients` (client, node, client), `mixed` (client, node, member), `local` (a client, and its node with
the handlers) and `members` (member, member). NATS always has client, server, client, once with nats-py and once with
nats-core. Each figure is printed as it is measured: the rate, and the processor time of each process for one message.
"""

import contextlib
import statistics
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil

import fdn
from fdn.bench.plan import rotated
from fdn.bench.worker import BenchProcess
from tools.benches import against
from tools.benches.peers import environment, machine, servers
from tools.benches.peers.messaging_worker import COUNTS_BYTES, LOADS, RECEIVERS
from tools.runs import SOME, RunParser, Targets, report, say, with_range

__all__ = ("NATS_CLIENTS", "lay_out", "run", "to_nats", "verdict")

NATS_CLIENTS: Final = ("nats-py", "nats-core")
_ROOT: Final = Path(__file__).parents[3]
_WORKER: Final = Path(__file__).with_name("messaging_worker.py")
_ROUTES: Final = ("clients", "mixed", "local", "members")
_EARLIER: Final = "{} before"  # the name of a route that runs the commit of `--against`
_MEASURES: Final = {"per_s": "messages a second", "processor_us": "processor us for each message"}
_WARM_UP_S: Final = 0.2
_TIMEOUT_S: Final = 60.0  # beyond the duration of a figure
_ANY_PORT: Final = "127.0.0.1:0"

_Turns = Mapping[str, Sequence[float]]  # one measure of one load: the figure of each turn, by contestant

verdict: Final = Targets({f"loads.*.{measure}.*.*": SOME for measure in _MEASURES})


class _RouteProcesses(NamedTuple):
    """The running processes of one route, or of NATS.

    Attributes:
        pids: The id of each process, by its role.
    """

    sender: BenchProcess
    pids: Mapping[str, int]


def run(arguments: Sequence[str]) -> int:
    """Measure, print each figure and then the tables, and return the exit status."""
    parser = RunParser("bench nats", __doc__, json_file=True)
    parser.names("--routes", _ROUTES, "fdn's routes", _ROUTES)
    parser.names("--loads", LOADS, "the figures", tuple(LOADS))
    parser.option("--turns", 3, "turns of each figure", least=1)
    parser.option("--seconds", 0.6, "seconds of each turn", least=0.1)
    parser.add_argument("--against", metavar="COMMIT", help="also run each route with the fdn of that commit")
    options = parser.parse_args(arguments)
    pythons = {
        "nats-py": environment.ensure(_ROOT, "nats"),
        "nats-core": environment.ensure(_ROOT, "nats-core", venv="nats-core"),  # both own the package `nats`
    }
    nats_server = pythons["nats-py"].with_name("nats-server")
    with machine.watched() as conditions, contextlib.ExitStack() as stack:
        stack.enter_context(contextlib.chdir(_ROOT))  # the workers import `tools`
        contestants = {route: stack.enter_context(_fdn(route, _ROOT)) for route in options.routes}
        if options.against is not None:
            earlier = stack.enter_context(against.unpacked(_ROOT, options.against))
            for route in options.routes:
                contestants[_EARLIER.format(route)] = stack.enter_context(_fdn(route, earlier))
        for library, python in pythons.items():
            contestants[library] = stack.enter_context(_nats(library, python, nats_server))
        loads = _take_turns(contestants, options.loads, options.turns, options.seconds)
    installed = {name: version for it in pythons.values() for name, version in environment.versions(it).items()}
    result = {
        "measured_at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "machine": conditions,
        "versions": {"fdn": fdn.__version__, **{name: it for name, it in installed.items() if "nats" in name}},
        "against": options.against,
        "turns": options.turns,
        "seconds": options.seconds,
        "loads": loads,
    }
    return report(options.json, result, verdict(result), lay_out)


def to_nats(load: Mapping[str, Any], measure: str, route: str) -> list[float]:
    """Return each turn's ratio of a route to the NATS client that has the better median in this load and measure."""
    turns = load[measure]
    better = max if measure == "per_s" else min
    return _ratios(turns, route, better(NATS_CLIENTS, key=lambda name: statistics.median(turns[name])))


def lay_out(result: Mapping[str, Any]) -> list[str]:
    """Format one table for each measure, with each median, and its ratios to both NATS clients and to `--against`."""
    lines = []
    for measure, title in _MEASURES.items():
        compared = [*NATS_CLIENTS, *filter(None, [result["against"]])]
        lines.append(f"{title:<38}" + "".join(f"  {f'to {name}':<23}" for name in compared))
        for name, load in result["loads"].items():
            turns = load[measure]
            for who, figures in turns.items():
                others = [it for it in (*NATS_CLIENTS, _EARLIER.format(who)) if who in _ROUTES and it in turns]
                ratios = "".join(f"  {with_range(_ratios(turns, who, other)):<23}" for other in others)
                lines.append(f"{name:<15}{who:<14}{_figure(statistics.median(figures)):>9}{ratios}")
        lines.append("")
    return [*map(str.rstrip, lines), ", ".join(f"{name} {version}" for name, version in result["versions"].items())]


def _ratios(turns: _Turns, who: str, other: str) -> list[float]:
    return [ours / theirs for ours, theirs in zip(turns[who], turns[other], strict=True)]


def _take_turns(
    contestants: Mapping[str, _RouteProcesses], names: Sequence[str], count: int, seconds: float
) -> dict[str, Any]:
    """Run every load of every contestant in each turn, so that a ratio's two figures are close in time."""
    loads: dict[str, Any] = {
        name: {"title": LOADS[name].title, **{measure: {who: [] for who in contestants} for measure in _MEASURES}}
        for name in names
    }
    for turn in range(count):
        for name, load in loads.items():
            for who in rotated(contestants, turn):
                if not turn:
                    _measure(contestants[who], name, min(seconds, _WARM_UP_S))
                per_s, used_us = _measure(contestants[who], name, seconds)
                load["per_s"][who].append(round(per_s))
                load["processor_us"][who].append(round(sum(used_us.values()), 2))
                used = ", ".join(f"{role} {us:.1f}" for role, us in used_us.items())
                say(f"{name:<15}{who:<14}{per_s:>9,.0f}/s; processor us each: {used}")
    return loads


def _measure(contestant: _RouteProcesses, name: str, seconds: float) -> tuple[float, dict[str, float]]:
    """Run one turn. Return its rate, and each process's microseconds of processor time for one message."""
    before_s = {role: _processor_s(pid) for role, pid in contestant.pids.items()}
    reply = contestant.sender.request("turn", seconds + _TIMEOUT_S, name=name, seconds=seconds)
    used_s = {role: _processor_s(pid) - before_s[role] for role, pid in contestant.pids.items()}
    return reply["per_s"], {role: 1e6 * used / reply["messages"] for role, used in used_s.items()}


@contextlib.contextmanager
def _fdn(route: str, tree: Path) -> Iterator[_RouteProcesses]:
    """Run the processes of one route, with the fdn in `tree`. A worker without an address to bind is a client."""
    program = (*against.interpreter(tree), str(_WORKER))
    with _counts_file() as counts, contextlib.ExitStack() as stack:
        processes: dict[str, BenchProcess] = {}

        def start(role: str, join: str, is_member: bool, is_tuned: bool = False) -> BenchProcess:
            bind = _ANY_PORT if is_member else ""
            process = BenchProcess(role, program, counts=counts, join=join, bind=bind, is_tuned=is_tuned)
            processes[role] = stack.enter_context(process)
            return process

        has_hub = route in ("clients", "mixed")
        first = start("hub" if has_hub else "receiver", "", is_member=True, is_tuned=route != "members")
        endpoint = first.ready["endpoint"]
        if has_hub:
            start("receiver", endpoint, is_member=route == "mixed")
        start("listener", endpoint, is_member=route != "clients")
        sender = start("sender", endpoint, is_member=route == "members")
        yield _RouteProcesses(sender, {role: process.pid for role, process in processes.items()})


@contextlib.contextmanager
def _nats(library: str, python: Path, nats_server: Path) -> Iterator[_RouteProcesses]:
    """Run a nats-server on loopback, and its three clients."""
    program = (str(python), "-m", "tools.benches.peers.messaging_worker")
    older = psutil.Process().children()
    with _counts_file() as counts, servers.nats(nats_server) as server, contextlib.ExitStack() as stack:
        (hub,) = (child.pid for child in psutil.Process().children() if child not in older)
        processes = {
            role: stack.enter_context(BenchProcess(role, program, counts=counts, server=server, library=library))
            for role in (*RECEIVERS, "sender")
        }
        yield _RouteProcesses(processes["sender"], {"hub": hub, **{role: it.pid for role, it in processes.items()}})


@contextlib.contextmanager
def _counts_file() -> Iterator[str]:
    with tempfile.NamedTemporaryFile(prefix="fdn-counts-") as file:
        file.truncate(COUNTS_BYTES)
        yield file.name


def _processor_s(pid: int) -> float:
    times = psutil.Process(pid).cpu_times()
    return float(times.user + times.system)


def _figure(value: float) -> str:
    return f"{value:.1f}" if value < 100 else f"{value:,.0f}"
