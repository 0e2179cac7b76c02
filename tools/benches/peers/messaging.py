"""`bench nats`: calls, casts and events of fdn beside nats-py with nats-server, in alternating turns.

The routes are `clients` (client, node, client), `mixed` (client, node, member), `local` (a client, and its node with
the handlers) and `members` (member, member). NATS always has client, server, client. It has no casts, so fdn's casts
are compared with its events. In `fanout`, each event goes to eight subscribers in two processes.
Each figure is printed as it is measured, with the processor time of each process for one message.
"""

import contextlib
import statistics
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
from tools.runs import SOME, RunParser, Targets, report, say, with_range

__all__ = ("lay_out", "run", "summary", "verdict")

_ROOT: Final = Path(__file__).parents[3]
_WORKER: Final = ("-m", "tools.benches.peers.messaging_worker")
_NATS: Final = "nats"
_ROUTES: Final = ("clients", "mixed", "local", "members")
_EARLIER: Final = "{} before"  # the name of a route that runs the commit of `--against`
_UNITS: Final = {
    "calls": "calls/s",
    "casts": "casts/s",
    "events": "events/s",
    "fanout": "fan-outs/s",
    "lone": "ms, lone call",
}
_WARM_UP_S: Final = 0.3
_TIMEOUT_S: Final = 60.0  # beyond the duration of a figure
_ANY_PORT: Final = "127.0.0.1:0"

_Turns = Mapping[str, Mapping[str, Sequence[Mapping[str, Any]]]]  # each turn's figures, by load and contestant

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
    parser.option("--turns", 5, "turns of each figure", least=1)
    parser.option("--seconds", 1.0, "seconds of each turn", least=0.1)
    parser.add_argument("--against", metavar="COMMIT", help="also run each route with the fdn of that commit")
    options = parser.parse_args(arguments)
    python = environment.ensure(_ROOT, _NATS)
    with machine.watched() as conditions, contextlib.ExitStack() as stack:
        stack.enter_context(contextlib.chdir(_ROOT))  # the workers import `tools`
        has_listener = "fanout" in options.loads
        contestants = {route: stack.enter_context(_fdn(route, _ROOT, has_listener)) for route in options.routes}
        if options.against is not None:
            earlier = stack.enter_context(against.unpacked(_ROOT, options.against))
            for route in options.routes:
                contestants[_EARLIER.format(route)] = stack.enter_context(_fdn(route, earlier, has_listener))
        contestants[_NATS] = stack.enter_context(_nats(python))
        turns = _take_turns(contestants, options.loads, options.turns, options.seconds)
    peers = {name: version for name, version in environment.versions(python).items() if _NATS in name}
    result = {
        "measured_at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "machine": conditions,
        "versions": {"fdn": fdn.__version__, **peers},
        "against": options.against,
        "rows": summary(turns),
    }
    return report(options.json, result, verdict(result), lay_out)


def summary(turns: _Turns) -> list[dict[str, Any]]:
    """Return one row for each load and route, with its median figures and each turn's ratios.

    `ratios` compares fdn with NATS, `to_earlier` with an earlier commit, and `to_casts` events with the route's casts.
    """

    def ratios(own: Sequence[Mapping[str, Any]], other: Sequence[Mapping[str, Any]]) -> list[float]:
        return [round(ours["figure"] / theirs["figure"], 3) for ours, theirs in zip(own, other, strict=True)]

    rows = []
    for load, by_name in turns.items():
        for route in (name for name in by_name if name in _ROUTES):
            own = by_name[route]
            row = {
                "load": load,
                "route": route,
                "fdn": statistics.median(turn["figure"] for turn in own),
                "nats": statistics.median(turn["figure"] for turn in by_name[_NATS]),
                "ratios": ratios(own, by_name[_NATS]),
            }
            if earlier := by_name.get(_EARLIER.format(route)):
                row["to_earlier"] = ratios(own, earlier)
            if load == "events" and "casts" in turns:
                row["to_casts"] = ratios(own, turns["casts"][route])
            rows.append(row)
    return rows


def lay_out(result: Mapping[str, Any]) -> list[str]:
    """Format the rows as a table, with the median and the range of each ratio."""
    titles = {"ratios": "to NATS", "to_earlier": f"to {result['against']}", "to_casts": "to casts"}
    shown = [key for key in titles if any(key in row for row in result["rows"])]
    lines = [f"{'':<15}{'route':<9}{'fdn':>10}{'NATS':>10}" + "".join(f"  {titles[key]:<21}" for key in shown)]
    for row in result["rows"]:
        figures = f"{_figure(row['fdn']):>10}{_figure(row['nats']):>10}"
        compared = "".join(f"  {with_range(row[key]) if key in row else '':<21}" for key in shown)
        lines.append(f"{_UNITS[row['load']]:<15}{row['route']:<9}{figures}{compared}")
    return [*map(str.rstrip, lines), ", ".join(f"{name} {version}" for name, version in result["versions"].items())]


def _take_turns(contestants: Mapping[str, _RouteProcesses], loads: Sequence[str], count: int, seconds: float) -> _Turns:
    """Run every load of every contestant in each turn, so that a ratio's two figures are close in time."""
    turns: dict[str, dict[str, list[dict[str, Any]]]] = {load: {name: [] for name in contestants} for load in loads}
    for turn in range(count):
        for load in loads:
            for name in rotated(contestants, turn):
                measured = _measure(contestants[name], name, load, seconds, is_first=not turn)
                turns[load][name].append(measured)
                used = ", ".join(f"{role} {us:.1f}" for role, us in measured["processor_us"].items())
                say(f"{name:<15}{_figure(measured['figure']):>10} {_UNITS[load]}; processor us each: {used}")
    return turns


@contextlib.contextmanager
def _fdn(route: str, tree: Path, has_listener: bool) -> Iterator[_RouteProcesses]:
    """Run the processes of one route, with the fdn in `tree`. A worker without an address to bind is a client."""
    program = (*against.interpreter(tree), str(Path(__file__).with_name("messaging_worker.py")))
    with contextlib.ExitStack() as stack:
        processes: dict[str, BenchProcess] = {}

        def start(role: str, join: str, is_member: bool, is_tuned: bool = False) -> BenchProcess:
            process = BenchProcess(role, program, join=join, bind=_ANY_PORT if is_member else "", is_tuned=is_tuned)
            processes[role] = stack.enter_context(process)
            return process

        has_hub = route in ("clients", "mixed")
        first = start("hub" if has_hub else "receiver", "", is_member=True, is_tuned=route != "members")
        endpoint = first.ready["endpoint"]
        if has_hub:
            start("receiver", endpoint, is_member=route == "mixed")
        if has_listener:
            start("listener", endpoint, is_member=route != "clients")
        sender = start("sender", endpoint, is_member=route == "members")
        yield _RouteProcesses(sender, {role: process.pid for role, process in processes.items()})


@contextlib.contextmanager
def _nats(python: Path) -> Iterator[_RouteProcesses]:
    """Run nats-server on loopback, and its three clients."""
    program = (str(python), *_WORKER)
    with (
        servers.nats(python.with_name("nats-server")) as server,
        BenchProcess("receiver", program, server=server) as receiver,
        BenchProcess("listener", program, server=server) as listener,
        BenchProcess("sender", program, server=server) as sender,
    ):
        (hub,) = (child.pid for child in psutil.Process().children() if child.name() == "nats-server")
        pids = {"hub": hub, "receiver": receiver.pid, "listener": listener.pid, "sender": sender.pid}
        yield _RouteProcesses(sender, pids)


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
