"""Runs one plan of `soak stops` with real processes, which leave their record and logs in a folder.

Each seed is a process of its own, `python -m tools.soaks.stops.stage FOLDER`, so it can have a network namespace.
Every wait ends with an event, or when the flows have stood still for a long time. No wait precedes or follows a stop.
"""

import contextlib
import datetime
import json
import os
import pickle
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, Final

import fdn
import fdn.sync
from fdn.hosting.processes.launcher import LaunchedProcess, launch
from fdn.hosting.processes.ports import free_port
from tools.soaks.flows.stage import Programs
from tools.soaks.stops.judge import bridge_of, missing
from tools.soaks.stops.plan import (
    CLIENTS,
    FORMER_NODE,
    MEMBERS,
    NEW_VERBS,
    NODES,
    PLAIN,
    RECEIVER,
    REPLACEMENT,
    SENDER,
    SERVICES,
    Flow,
    Plan,
)
from tools.soaks.stops.record import Record

__all__ = ("can_cut_a_node", "can_shape_a_link", "read", "start")

_ROOT: Final = Path(__file__).parents[3]
_POLL_S: Final = 0.05
_ANSWER_S: Final = 60.0  # for a start or an exit; above the peers' own time limits
_CROWD_EXIT_S: Final = 300.0  # a node's time limit pauses while its clients move
_STALL_S: Final = 25.0  # without progress, after which a flow has stopped for good; above the peers' time limit
_LATE_S: Final = 3.0  # without progress, after which the last processes stop, and finish what they still hold
_PASSED: Final = 3  # messages that prove that a flow runs
_BACKLOG: Final = 500  # messages that a sender can send without waiting for their handler
_PORTS: Final = 4  # of one node
_CROWD_PROCESSES: Final = 4

_UNSHARE: Final = ("unshare", "--net", *["--map-root-user"] * (os.geteuid() != 0))
_LOOPBACK: Final = "ip link set lo up"
_SLOW_LOOPBACK: Final = "ip link set lo up mtu 1500 && tc qdisc add dev lo root tbf rate 40mbit burst 64kb latency 50ms"
_LOCAL_ROUTES_LAST: Final = "ip rule add pref 100 lookup local && ip rule delete pref 0"  # so that a rule can cut
_CUT: Final = "ip rule {0} pref 10 dport {1}-{2} blackhole && ip rule {0} pref 11 sport {1}-{2} blackhole"

# By verb: the type of a plain program's socket, and the bridge's options for it.
_SENDING_SOCKETS: Final = {
    "call": ("req", "call={} timeout=20"),
    "cast": ("push", "cast={}"),
    "event": ("pub", "publish={}"),
    "group": ("push", "publish={}"),
    "durable": ("push", "publish={} durable=true"),
    "task": ("push", "submit={} spread=true"),
}
_RECEIVING_SOCKETS: Final = {
    "call": ("rep", "serve={}"),
    "cast": ("rep", "serve={} concurrency=1"),
    "event": ("sub", "subscribe={}"),
    "group": ("pull", "subscribe={} queue=workers"),
    "durable": ("rep", "subscribe={0} queue={0} durable=true"),
    "task": ("rep", "work={}"),
}


class _StuckError(Exception):
    """The seed cannot go on."""


def can_shape_a_link() -> bool:
    """Whether this user can make a network namespace with a slow link."""
    return _runs_in_a_namespace(_SLOW_LOOPBACK)


def can_cut_a_node() -> bool:
    """Whether this user can make a network namespace in which a rule discards the packets of some ports."""
    return _runs_in_a_namespace(f"{_LOCAL_ROUTES_LAST} && {_CUT.format('add', 1, 2)}")


def _runs_in_a_namespace(script: str) -> bool:
    try:
        return not subprocess.run([*_UNSHARE, "sh", "-c", script], capture_output=True, timeout=30).returncode
    except OSError:
        return False


def start(plan: Plan, programs: Programs, tree: Path, folder: Path) -> LaunchedProcess:
    """Begin the plan in the new `folder`, with the product of the checkout `tree`."""
    folder.mkdir()
    (folder / "plan").write_bytes(pickle.dumps((plan, programs, tree)))
    (folder / "record").touch()
    command = [sys.executable, "-m", __name__, str(folder)]
    steps = [_SLOW_LOOPBACK] * plan.is_slow + [_LOCAL_ROUTES_LAST] * (plan.former_node == "cut_off")
    if steps:
        command = [*_UNSHARE, "sh", "-c", " && ".join([_LOOPBACK, *steps, 'exec "$@"']), "sh", *command]
    return launch(command, log=folder / "stage.txt", cwd=_ROOT)


def read(folder: Path) -> Record:
    """Return the record and the logs of a seed that has ended."""
    record = Record(logs={log.stem: log.read_text(errors="replace") for log in sorted(folder.glob("*.log"))})
    for line in (folder / "record").read_text().splitlines():
        record.add(line)
    if not record.seconds and not record.errors:
        record.errors.append(f"the stage has crashed: {(folder / 'stage.txt').read_text()[-600:]}")
    return record


class _Stage:
    """The processes of one seed."""

    def __init__(self, folder: Path, stack: contextlib.ExitStack) -> None:
        self._plan: Plan
        self._programs: Programs
        self._plan, self._programs, tree = pickle.loads((folder / "plan").read_bytes())  # noqa: S301  # from `start`
        self._python = ["env", f"PYTHONPATH={tree}", sys.executable, "-P"]
        self._folder = folder
        self._stack = stack
        self._output = stack.enter_context((folder / "record").open("ab", buffering=0))
        self._input = stack.enter_context((folder / "record").open())
        self._rest = ""
        self._record = Record()
        self._processes: dict[str, LaunchedProcess] = {}
        self._leaving: set[str] = set()
        self._sockets: dict[str, dict[str, str]] = {}  # by plain program and flow, the address at its bridge
        names = (*NODES, FORMER_NODE)
        first_port = free_port(_PORTS * len(names))
        self._ports = {name: first_port + _PORTS * at for at, name in enumerate(names)}
        self._endpoints = {name: f"tcp://127.0.0.1:{port}" for name, port in self._ports.items()}
        self._order = list(NODES)  # the node that stops first leads this list
        self._steady = [flow for flow in self._plan.flows if not flow.count]
        self._last = [flow for flow in self._plan.flows if flow.count and flow.role != "script"]

    def run(self) -> None:
        try:
            self._start_cluster()
            self._write("stage", "seconds", self._play_crowd() if self._plan.crowd else self._play())
        except _StuckError as error:
            self._write("stage", "error", " ".join(str(error).split()))

    def _play(self) -> float:
        """Return the seconds for which the steady flows have run."""
        plan = self._plan
        self._start_programs()
        if plan.former_node:
            self._leave_the_former_node()
        began_at = time.monotonic()
        self._tell(SENDER, "send", self._steady)
        if not self._pass(self._steady):
            raise _StuckError("the flows do not begin")
        time.sleep(plan.steady_s)
        if plan.has_replacement:
            self._replace_for_steady_flows()
        self._load()
        if plan.has_replacement:  # only now, so that the receiver has got the load
            self._offer(REPLACEMENT, self._last)
        self._stop_as_planned()
        for flow in plan.flows:
            if flow.role == "script":
                self._run_scripts(flow)
        self._pass(self._steady if SENDER in self._processes else [flow for flow in self._steady if _is_lock(flow)])
        time.sleep(plan.steady_s)
        seconds = time.monotonic() - began_at
        self._finish()
        return seconds

    def _play_crowd(self) -> float:
        """Restart the nodes in turn until the streams have ended. Return the seconds for which the flows have run."""
        flows = self._plan.flows
        marks = self._record.marks
        names = self._start_crowd()
        # Each process sends to its neighbour.
        senders = {flow: names[(at + 1) % len(names)] for at, flow in enumerate(flows)}
        began_at = time.monotonic()
        for name in names:
            self._tell(name, "send", [flow for flow in flows if senders[flow] == name])
        if not self._pass(self._last):
            raise _StuckError("the streams do not begin")

        def are_done(flows: Iterable[Flow]) -> bool:
            return all((senders[flow], f"done {flow.name}") in marks for flow in flows)

        ends_at = began_at + _ANSWER_S + 2 * max(flow.count * flow.pace_ms for flow in self._last) / 1000
        self._stop_as_planned()
        while not are_done(self._last) and time.monotonic() < ends_at:
            self._stop_as_planned()
        seconds = time.monotonic() - began_at
        for name in names:
            self._tell(name, "end")
        self._until("the flows end", lambda: are_done(flows))
        self._watch(lambda: not any(map(self._lacks, flows)), _STALL_S, flows)
        self._stop(names, "close")
        self._stop(NODES, "sigterm")
        return seconds

    # -- the start

    def _start_cluster(self) -> None:
        for name in NODES:
            self._start_node(name)
        self._until("the nodes elect a leader", lambda: all(self._has_voters(name) for name in NODES))
        with fdn.sync.Client(self._endpoints[NODES[0]], timeout=_ANSWER_S) as client:
            if subjects := [flow.name for flow in self._plan.flows if flow.verb == "durable"]:
                client.streams.create("stops", subjects)
        roles = self._roles(NODES[0])
        self._order.sort(key=lambda name: (roles.get(name) == "leader") != (self._plan.who == "leader"))

    def _start_node(self, name: str) -> None:
        joins = [word for node in NODES for word in ("--join", self._endpoints[node])]
        own = ["--name", name, "--bind", self._endpoints[name]]
        own += ["--data-dir", name, "--expect", str(len(NODES))] if name in NODES else ["--stateless"]
        if self._plan.crowd:  # the failure detector of separate hosts; that of loopback takes a starved node for dead
            own += ["--preset", "lan"]
        self._launch(name, [*self._python, "-m", "fdn", "node", "run", *own, *joins], writes_record=False)

    def _start_programs(self) -> None:
        plan = self._plan
        names = [SENDER, RECEIVER, *[REPLACEMENT] * plan.has_replacement]
        if plan.former_node:
            self._start_node(FORMER_NODE)
            self._until(f"{FORMER_NODE} joins", self._has_former_node)
        for name in names:
            self._start_program(name)
        plain = [name for name in names if self._kind(name) == PLAIN]
        for name in plain:
            self._start_bridge(name)
        self._until("the bridges start", lambda: all('"sockets"' in self._output_of(bridge_of(it)) for it in plain))
        self._until("the programs start", lambda: all((name, "ready") in self._record.marks for name in names))
        members = {*NODES, *(name for name in names if self._kind(name) in MEMBERS)}
        self._until("the members meet", lambda: all(members <= self._roles(name).keys() for name in NODES))
        self._offer(RECEIVER, plan.flows)

    def _start_crowd(self) -> list[str]:
        """Start the processes of a crowd, let their clients offer all flows, and return their names."""
        plan = self._plan
        marks = self._record.marks
        names = [f"crowd{it}" for it in range(_CROWD_PROCESSES)]
        program = [*self._python, str(Path(__file__).with_name("crowd_peer.py"))]
        for at, name in enumerate(names):
            count = len(range(at, plan.crowd, len(names)))
            self._launch(name, [*program, name, str(count), *self._endpoints_of(name)])
        self._until("the clients connect", lambda: all((name, "ready") in marks for name in names))
        for at, name in enumerate(names):
            flows = plan.flows[at :: len(names)]
            self._tell(name, "offer", flows)
            self._until(f"{name} offers", lambda: all((name, f"offered {it.name}") in marks for it in flows))  # noqa: B023
        return names

    def _leave_the_former_node(self) -> None:
        """Freeze or cut off the node of the Python clients until they have moved. It then returns, with stale state."""
        names = [it for it in (SENDER, RECEIVER) if self._kind(it) in CLIENTS]
        self._set_fault(is_on=True)
        for name in names:
            self._tell(name, f"move {FORMER_NODE}")
        self._until("the clients move", lambda: all((name, "moved") in self._record.marks for name in names))
        self._set_fault(is_on=False)
        self._until(f"{FORMER_NODE} returns", self._has_former_node)
        self._until_listed(RECEIVER, self._plan.flows)

    def _set_fault(self, *, is_on: bool) -> None:
        if self._plan.former_node == "frozen":
            self._processes[FORMER_NODE].send_signal(signal.SIGSTOP if is_on else signal.SIGCONT)
        else:  # `start` has given this seed a network namespace
            port = self._ports[FORMER_NODE]
            script = _CUT.format("add" if is_on else "delete", port, port + _PORTS - 1)
            subprocess.run(["sh", "-c", script], check=True, timeout=30)

    def _has_former_node(self) -> bool:
        names = {*NODES, FORMER_NODE}
        return all(names <= self._roles(name).keys() for name in names)

    def _start_program(self, name: str) -> None:
        plan = self._plan
        kind = self._kind(name)
        how = plan.how if name == plan.who else "drain"
        is_at_former = bool(plan.former_node) and kind in CLIENTS and name != REPLACEMENT
        arguments = [name, how, *[self._endpoints[FORMER_NODE]] * is_at_former, *self._endpoints_of(name)]
        if kind == PLAIN:
            first_port = free_port(len(plan.flows))
            self._sockets[name] = {
                flow.name: f"ipc://{name}-{at}" if plan.is_ipc else f"tcp://127.0.0.1:{first_port + at}"
                for at, flow in enumerate(plan.flows)
            }
            sockets = [f"{flow}={address}" for flow, address in self._sockets[name].items()]
            command = [sys.executable, "-P", str(Path(__file__).with_name("plain_peer.py")), name, *sockets]
        elif kind in self._programs:
            command = [*self._programs[kind], *arguments]
        else:
            command = [*self._programs["python"], kind, *arguments]
        tasks = [flow for flow in plan.flows if flow.verb == "task" and name != SENDER]
        self._launch(name, command, TASKS=",".join(" ".join(map(str, flow.words)) for flow in tasks))

    def _start_bridge(self, program: str) -> None:
        name = bridge_of(program)
        words = [word for endpoint in self._endpoints_of(program) for word in ("--join", endpoint)]
        for flow in self._plan.flows:
            kind, options = (_SENDING_SOCKETS if program == SENDER else _RECEIVING_SOCKETS)[flow.verb]
            address = self._sockets[program][flow.name]
            if self._plan.is_tunnel:
                line = "bind={} call={}" if program == SENDER else "connect={} serve={}"
                words += ["--tunnel", line.format(address, flow.name)]
            else:
                words += [f"--{kind}", f"bind={address} body=msgpack {options.format(flow.name)}"]
            self._write(name, "socket", flow.name, address)
        self._launch(name, [*self._python, "-m", "fdn", "bridge", "--json", *words], writes_record=False)

    def _output_of(self, name: str) -> str:
        return (self._folder / f"{name}.out").read_text()

    def _offer(self, name: str, flows: Sequence[Flow]) -> None:
        """Let a receiver take work, and wait until every node lists its services, as a readiness probe would."""
        self._tell(name, "offer", flows)
        self._until(f"{name} offers", lambda: all((name, f"offered {it.name}") in self._record.marks for it in flows))
        if self._kind(name) == PLAIN and not self._plan.is_tunnel:
            self._until_subscribed(name, flows)
        self._until_listed(name, flows)

    def _until_subscribed(self, name: str, flows: Sequence[Flow]) -> None:
        """Wait for the subscriptions of a plain program's bridge. They follow the program's connections."""
        log = self._folder / f"{bridge_of(name)}.log"
        for flow in flows:
            if words := {"event": "has subscribed", "group": "has joined"}.get(flow.verb):
                line = f"{self._sockets[name][flow.name]} {words}"
                self._until(f"the bridge has {flow.name}", lambda: line in log.read_text())  # noqa: B023
                self._write(name, "offered", flow.name)

    def _until_listed(self, name: str, flows: Sequence[Flow]) -> None:
        services = [flow.name for flow in flows if flow.verb in SERVICES or self._plan.is_tunnel]

        def is_listed_at(node: str) -> bool:
            listed = [row["service"] for row in self._request(node, "fdn.node.services") if row["ready"]]
            return all(listed.count(service) >= (2 if name == REPLACEMENT else 1) for service in services)

        self._until(f"the nodes list the services of {name}", lambda: all(map(is_listed_at, NODES)))

    def _kind(self, name: str) -> str:
        return self._plan.sender if name == SENDER else self._plan.receiver

    def _endpoints_of(self, name: str) -> list[str]:
        """Return all nodes, with the program's own node first. Each program has another one."""
        place = 0 if name == self._plan.first_at else 2 if name == REPLACEMENT else 1
        return [self._endpoints[node] for node in (*self._order[place:], *self._order[:place])]

    def _launch(self, name: str, command: Sequence[str], *, writes_record: bool = True, **variables: str) -> None:
        environment = {key: value for key, value in os.environ.items() if not key.startswith("FDN_")}
        environment |= {"XDG_CONFIG_HOME": str(self._folder), "SLOW_LINK": "1" * self._plan.is_slow, **variables}
        environment["TUNNELS"] = "1" * self._plan.is_tunnel
        with (self._folder / ("record" if writes_record else f"{name}.out")).open("ab") as output:
            options = {"stdin": subprocess.PIPE, "stdout": output, "cwd": self._folder, "env": environment}
            process = launch(command, log=self._folder / f"{name}.log", **options)
        self._processes[name] = self._stack.enter_context(process)

    # -- the stop

    def _replace_for_steady_flows(self) -> None:
        self._offer(REPLACEMENT, self._steady)
        verbs = ("event", "watch", *NEW_VERBS)
        if not self._pass([flow for flow in self._steady if flow.verb in verbs], REPLACEMENT):
            raise _StuckError("the replacement gets no events")

    def _load(self) -> None:
        """Bring the long call, the backlog and the large message under way."""
        if self._plan.who == SENDER:
            self._tell(SENDER, "last", self._last)
            return
        self._tell(SENDER, "send", self._last)
        entries = self._record.entries

        def is_under_way(flow: Flow) -> bool:
            if flow.verb == "call":  # a call's line follows its reply
                return flow.role != "long_call" or bool(entries["began", flow.name])
            return len(entries["sent", flow.name]) >= min(flow.count, _BACKLOG)

        self._watch(lambda: all(map(is_under_way, self._last)), _STALL_S, self._last)

    def _stop_as_planned(self) -> None:
        plan = self._plan
        bridges = {"sending_bridge": bridge_of(SENDER), "receiving_bridge": bridge_of(RECEIVER)}
        nodes = {"node": self._order[:1], "leader": self._order[:1], "every_node": self._order}
        for name in nodes.get(plan.who) or [bridges.get(plan.who, plan.who)]:
            self._write(name, "stopping")
            self._stop([name], plan.how)
            if plan.who == "every_node":
                self._start_node(name)
                self._until(f"{name} returns", lambda: all(self._has_voters(node) for node in NODES))
        if plan.who == "sending_bridge":
            self._note_what_was_read()
            self._stop([SENDER], "abandon")

    def _run_scripts(self, flow: Flow) -> None:
        script = [*self._python, str(Path(__file__).with_name("script.py")), flow.name]
        for number in range(flow.count):
            name = f"script{number}"
            self._launch(name, [*script, str(number), str(flow.size), self._endpoints_of(SENDER)[0]])
            self._stop([name], "exit")
            self._write(name, "sent", flow.name, number)

    def _note_what_was_read(self) -> None:
        name = bridge_of(SENDER)
        for socket in json.loads(self._output_of(name).splitlines()[-1])["sockets"]:
            if "received" in socket:
                self._write(name, "read", self._record.flows_at[socket["socket"].split()[-1]], socket["received"])

    def _finish(self) -> None:
        """Let the last messages arrive, and stop each process in order, so that it logs all of its discards."""
        plan = self._plan
        marks = self._record.marks
        if SENDER in self._processes:
            self._tell(SENDER, "end")
            self._watch(
                lambda: all((SENDER, f"done {flow.name}") in marks for flow in plan.flows), _STALL_S, plan.flows
            )
        flows = [flow for flow in plan.flows if not _is_lock(flow)]
        stall_s = _STALL_S if any(flow.verb in ("durable", "task") and self._lacks(flow) for flow in flows) else _LATE_S
        self._watch(lambda: not any(self._lacks(it) for it in flows if it.verb in ("durable", "task")), stall_s, flows)
        self._watch(lambda: not any(map(self._lacks, flows)), _LATE_S, flows)
        self._stop([SENDER], "close")
        self._stop(map(bridge_of, (SENDER, RECEIVER, REPLACEMENT)), "sigterm")
        self._stop([RECEIVER, REPLACEMENT], "close")
        self._stop([FORMER_NODE], "sigterm")
        self._stop(NODES, "sigterm")

    def _lacks(self, flow: Flow) -> bool:
        return bool(missing(self._plan, flow, self._record))

    def _stop(self, names: Iterable[str], how: str) -> None:
        """Stop those of the processes that run, and wait for their exits."""
        self._leaving = {name for name in names if name in self._processes}
        for name in self._leaving:
            if how in ("ctrl_c", "sigterm"):
                self._processes[name].send_signal(signal.SIGINT if how == "ctrl_c" else signal.SIGTERM)
            else:
                self._tell(name, "abandon" if how == "abandon" else "stop")
        self._watch(lambda: not self._leaving, _CROWD_EXIT_S if self._plan.crowd else _ANSWER_S, self._last)
        for name in self._leaving:
            self._write(name, "exited", "hung")
            self._processes.pop(name).close()

    # -- talking and waiting

    def _write(self, *words: object) -> None:
        self._output.write(f"{' '.join(map(str, words))}\n".encode())
        _log(*words)

    def _tell(self, name: str, command: str, flows: Sequence[Flow] | None = None) -> None:
        stdin = self._processes[name].stdin
        assert stdin is not None
        for words in [()] if flows is None else [flow.words for flow in flows]:
            if name == REPLACEMENT and words:
                words = (*words[:-1], 0)  # its handlers take no time, so it has no backlog of its own
            with contextlib.suppress(BrokenPipeError):  # the next wait reports the exit
                os.write(stdin.fileno(), f"{' '.join(map(str, (command, *words)))}\n".encode())

    def _request(self, node: str, name: str) -> list[dict[str, Any]]:
        """Return the rows of a system request, or none if the node does not answer yet."""
        time.sleep(_POLL_S)
        with contextlib.suppress(fdn.Error), fdn.sync.Client(self._endpoints[node], reconnect=False) as client:
            return list(client.call(name, channel="coordination"))
        return []

    def _roles(self, node: str) -> dict[str, str]:
        """Return the role of each member that `node` can reach."""
        rows = [row for row in self._request(node, "fdn.node.members") if row["status"] == "alive" and row["reachable"]]
        return {row["name"]: (row["standing"] or {}).get("role", "") for row in rows if row["state"] == "serving"}

    def _has_voters(self, node: str) -> bool:
        roles = self._roles(node)
        return sorted(roles.get(name, "") for name in NODES) == ["leader", "voter", "voter"]

    def _pass(self, flows: Sequence[Flow], receiver: str = "") -> bool:
        """Wait until further messages of each flow have arrived."""

        def count(flow: Flow) -> int:
            return len(self._record.numbers("got", flow.name, receiver))

        wanted = {flow: count(flow) + (1 if receiver else _PASSED) for flow in flows}
        lacking = list(flows)

        def have_passed() -> bool:
            lacking[:] = [flow for flow in lacking if count(flow) < wanted[flow]]
            return not lacking

        return self._watch(have_passed, _STALL_S, lacking)

    def _read(self) -> None:
        for name, process in list(self._processes.items()):
            if (status := process.poll()) is None:
                continue
            self._write(name, "exited", status)
            self._processes.pop(name).close()
            if name not in self._leaving:
                log = (self._folder / f"{name}.log").read_text(errors="replace")
                raise _StuckError(f"{name} has exited unasked with {status}: {log[-600:]}")
            self._leaving.remove(name)
        *lines, self._rest = (self._rest + self._input.read()).split("\n")
        for line in lines:
            self._record.add(line)

    def _watch(self, is_reached: Callable[[], bool], stall_s: float, flows: Sequence[Flow] = ()) -> bool:
        """Wait for a condition. Return False when none of `flows` has made progress for `stall_s`."""
        progress = -1
        ends_at = 0.0
        while True:
            self._read()
            if is_reached():
                return True
            if (now := sum(len(self._record.entries["got", it.name]) for it in flows if not _is_lock(it))) != progress:
                progress = now
                ends_at = time.monotonic() + stall_s
            if time.monotonic() > ends_at:
                return False
            time.sleep(_POLL_S)

    def _until(self, what: str, is_reached: Callable[[], bool]) -> None:
        if not self._watch(is_reached, _ANSWER_S):
            raise _StuckError(f"not within {_ANSWER_S:g} s: {what}")
        _log(what)


def _log(*words: object) -> None:
    """Write a step with its time, which matches the times in the logs."""
    print(datetime.datetime.now(datetime.UTC).isoformat(), *words, flush=True)


def _is_lock(flow: Flow) -> bool:
    """A receiver takes its lock again and again, also without the sender."""
    return flow.verb == "lock"


if __name__ == "__main__":
    # A handler, unlike an ignored signal, is not inherited. So each process gets Ctrl-C, also in a background job.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    with contextlib.ExitStack() as processes:
        _Stage(Path(sys.argv[1]), processes).run()
