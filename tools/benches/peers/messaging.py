"""`bench nats`: calls, casts and events of fdn beside nats-py with nats-server, in alternating turns.

The routes are `clients` (client, node, client), `mixed` (client, node, member) and `members` (member, member).
NATS always has client, server, client. It has no casts, so fdn's casts are compared with its events.
Each figure is printed as it is measured, with the processor time of each process for one message.
"""

import contextlib
import statistics
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil

from fdn.bench.plan import rotated
from fdn.bench.worker import BenchProcess
from tools.benches.peers import environment, servers
from tools.runs import SOME, RunParser, Targets, report, say

__all__ = ("lay_out", "run", "summary", "verdict")

_ROOT: Final = Path(__file__).parents[3]
_WORKER: Final = ("-m", "tools.benches.peers.messaging_worker")
_NATS: Final = "nats"
_ROUTES: Final = ("clients", "mixed", "members")
_UNITS: Final = {"calls": "calls/s", "casts": "casts/s", "events": "events/s", "lone": "ms, lone call"}
_WARM_UP_S: Final = 0.3
_TIMEOUT_S: Final = 60.0  # beyond the duration of a figure
_ANY_PORT: Final = "127.0.0.1:0"

verdict: Final = Targets({"rows.*.fdn": SOME, "rows.*.nats": SOME})


class _RouteProcesses(NamedTuple):
    """The running processes of one route, or of NATS.

    Attributes:
        pids: The id of each process, by its role.
    """

    sender: BenchProcess
    pids: Mapping[str, int]


def run(arguments: Sequence[str]) -> int:
    """Measure, print each figure and then the table, and return the exit status."""
    parser = RunParser("bench nats", __doc__, json_file=True)
    parser.names("--routes", _ROUTES, "fdn's routes", _ROUTES)
    parser.names("--loads", _UNITS, "the figures", tuple(_UNITS))
    parser.option("--turns", 3, "turns of each figure", least=1)
    parser.option("--seconds", 1.5, "seconds of each turn", least=0.1)
    options = parser.parse_args(arguments)
    python = environment.ensure(_ROOT, _NATS)
    turns: dict[str, dict[str, list[dict[str, Any]]]] = {}
    with contextlib.ExitStack() as stack:
        stack.enter_context(contextlib.chdir(_ROOT))  # the workers import `tools`
        contestants = {route: stack.enter_context(_fdn(route)) for route in options.routes}
        contestants[_NATS] = stack.enter_context(_nats(python))
        for load in options.loads:
            turns[load] = {name: [] for name in contestants}
            for turn in range(options.turns):
                for name in rotated(contestants, turn):
                    measured = _measure(contestants[name], name, load, options.seconds, is_first=not turn)
                    turns[load][name].append(measured)
                    used = ", ".join(f"{role} {us:.1f}" for role, us in measured["processor_us"].items())
                    say(f"{name:<8}{_figure(measured['figure']):>10} {_UNITS[load]}; processor us each: {used}")
    result = {"versions": environment.versions(python), "rows": summary(turns), "turns": turns}
    return report(options.json, result, verdict(result), lay_out)


def summary(turns: Mapping[str, Mapping[str, Sequence[Mapping[str, Any]]]]) -> list[dict[str, Any]]:
    """Return one row for each load and route: the median figures, and each turn's ratio of fdn to NATS."""
    rows = []
    for load, by_name in turns.items():
        figures = {name: [turn["figure"] for turn in measured] for name, measured in by_name.items()}
        peer = figures.pop(_NATS)
        for route, own in figures.items():
            ratios = [ours / theirs for ours, theirs in zip(own, peer, strict=True)]
            medians = {"fdn": statistics.median(own), "nats": statistics.median(peer)}
            rows.append({"load": load, "route": route, **medians, "ratios": ratios})
    return rows


def lay_out(result: Mapping[str, Any]) -> list[str]:
    """Format the rows as a table, with the median and the range of the ratios."""
    lines = [f"{'':<15}{'route':<9}{'fdn':>10}{'NATS':>10}  fdn to NATS"]
    for row in result["rows"]:
        ratios = row["ratios"]
        figures = f"{_figure(row['fdn']):>10}{_figure(row['nats']):>10}"
        compared = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        lines.append(f"{_UNITS[row['load']]:<15}{row['route']:<9}{figures}  {compared}")
    return [*lines, ", ".join(f"{name} {version}" for name, version in result["versions"].items() if _NATS in name)]


@contextlib.contextmanager
def _fdn(route: str) -> Iterator[_RouteProcesses]:
    """Run the processes of one of fdn's routes. A worker without an address to bind is a client."""
    with contextlib.ExitStack() as stack:
        processes: dict[str, BenchProcess] = {}

        def start(role: str, join: str, is_member: bool) -> BenchProcess:
            process = BenchProcess(role, (sys.executable, *_WORKER), join=join, bind=_ANY_PORT if is_member else "")
            processes[role] = stack.enter_context(process)
            return process

        hub = "" if route == "members" else start("hub", "", is_member=True).ready["endpoint"]
        receiver = start("receiver", hub, is_member=route != "clients")
        sender = start("sender", hub or receiver.ready["endpoint"], is_member=route == "members")
        yield _RouteProcesses(sender, {role: process.pid for role, process in processes.items()})


@contextlib.contextmanager
def _nats(python: Path) -> Iterator[_RouteProcesses]:
    """Run nats-server on loopback, and its two clients."""
    program = (str(python), *_WORKER)
    with (
        servers.nats(python.with_name("nats-server")) as server,
        BenchProcess("receiver", program, server=server) as receiver,
        BenchProcess("sender", program, server=server) as sender,
    ):
        (hub,) = (child.pid for child in psutil.Process().children() if child.name() == "nats-server")
        yield _RouteProcesses(sender, {"hub": hub, "receiver": receiver.pid, "sender": sender.pid})


def _measure(contestant: _RouteProcesses, name: str, load: str, seconds: float, is_first: bool) -> dict[str, Any]:
    """Run one turn. Return its figure, and each process's processor time for one message."""
    command = "events" if (name, load) == (_NATS, "casts") else load
    if is_first:
        contestant.sender.request(command, _TIMEOUT_S, seconds=_WARM_UP_S)
    before_s = {role: _processor_s(pid) for role, pid in contestant.pids.items()}
    reply = contestant.sender.request(command, seconds + _TIMEOUT_S, seconds=seconds)
    used_s = {role: _processor_s(pid) - before_s[role] for role, pid in contestant.pids.items()}
    return {**reply, "processor_us": {role: 1e6 * used / reply["messages"] for role, used in used_s.items()}}


def _processor_s(pid: int) -> float:
    times = psutil.Process(pid).cpu_times()
    return float(times.user + times.system)


def _figure(value: float) -> str:
    return f"{value:.3f}" if value < 100 else f"{value:,.0f}"
