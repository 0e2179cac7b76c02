"""Runs one plan of `soak flows` with real processes, and returns their record.

Every wait ends with an event, or when the flows have stood still for a long time. So a busy machine only slows a run.
"""

import asyncio
import contextlib
import dataclasses
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, TypeVar

from fdn.hosting.processes.launcher import launch
from tools.clients import typescript_build
from tools.soaks.flows.hosts import THIS_HOST, Hosts
from tools.soaks.flows.judge import is_named
from tools.soaks.flows.plan import CUT_NODE, DELAYS, FIRST_HUB, MEMBERS, SECOND_HUB, TROUBLED, Flow, Peer, Plan
from tools.soaks.flows.record import Record

__all__ = ("Programs", "build", "for_tree", "perform")

_Plan = TypeVar("_Plan")
_HERE: Final = Path(__file__).parent
_POLL_S: Final = 0.05
_ANSWER_S: Final = 130.0  # for a start or a command; above the peers' own time limit
_STALL_S: Final = 20.0  # without any progress, after which a flow counts as held up
_FORMER_NODE_S: Final = 2.5  # two probes of a serving client
_FULL_S: Final = 1.5  # without any progress, after which a flood has filled every queue
_LATE_S: Final = 3.0  # for a message that a probe has overtaken
_RETURN_S: Final = 5.0  # of further traffic, while the receivers rejoin or reconnect
_PROBLEM_S: Final = 60.0  # for a problem to name a hung handler
_ASK_S: Final = 2.0  # between two requests for the list of problems

Programs = Mapping[str, Sequence[str]]  # the command of `python`, `typescript` and `c`


class _StuckError(Exception):
    """The seed cannot go on."""


def build(tree: Path, folder: Path, kinds: set[str], *, peers: Path = _HERE, c_options: Sequence[str] = ()) -> Programs:
    """Build the peers of `kinds` in `folder`, with the product of the checkout `tree`. `peers` has their sources."""
    programs = {"python": ["env", f"PYTHONPATH={tree}", sys.executable, "-P", str(peers / "peer.py")]}
    if "typescript" in kinds:
        programs["typescript"] = ["node", *map(str, typescript_build.build(folder, peers / "peer.mjs", tree=tree))]
    if "c" in kinds:
        library = tree / "tools" / "clients" / "c"
        sources = [peers / "peer.c", *sorted(library.glob("src/*.c"))]
        options = ["-O1", "-Wall", "-D_GNU_SOURCE", f"-I{library}/include/fdn", "-lzmq", "-o", f"{folder}/peer"]
        subprocess.run(["cc", *sources, *c_options, *options], check=True, timeout=300)
        programs["c"] = [str(folder / "peer")]
    return programs


def for_tree(plans: Sequence[_Plan], tree: Path) -> list[_Plan]:
    """Return the plans, without their new flows if the product of the checkout `tree` cannot run them."""
    if (tree / "fdn" / "forwarding").is_dir():
        return list(plans)
    untyped: Sequence[Any] = plans
    return [dataclasses.replace(it, flows=tuple(each for each in it.flows if not each.is_new)) for it in untyped]


async def perform(plan: Plan, programs: Programs, folder: Path) -> Record:
    """Run the plan in the new `folder`, which keeps each peer's record and log."""
    with contextlib.ExitStack() as stack:
        stage = _Stage(plan, programs, folder, stack)
        try:
            await stage.run()
        except (_StuckError, OSError) as error:
            stage.record.errors.append(str(error))
        return stage.record


class _Process:
    """One peer's process, with the unread part of its record."""

    def __init__(self, name: str, command: Sequence[str], folder: Path, stack: contextlib.ExitStack) -> None:
        path = folder / f"{name}.record"
        environment = {key: value for key, value in os.environ.items() if not key.startswith("FDN_")}
        environment |= {"XDG_CONFIG_HOME": str(folder), "OPENBLAS_NUM_THREADS": "1"}
        with path.open("ab") as output:
            options = {"stdin": subprocess.PIPE, "stdout": output, "cwd": folder, "env": environment}
            self.process = stack.enter_context(launch(command, log=folder / f"{name}.log", **options))
        self.log = folder / f"{name}.log"
        self.asked = 0
        self.start_mb = 0
        self._record = stack.enter_context(path.open())
        self._rest = ""

    def new_lines(self) -> list[str]:
        *lines, self._rest = (self._rest + self._record.read()).split("\n")
        return lines

    async def tell(self, *words: object) -> None:
        assert self.process.stdin is not None
        line = f"{' '.join(map(str, words))}\n".encode()
        with contextlib.suppress(BrokenPipeError):  # the next wait reports the exit
            await asyncio.to_thread(os.write, self.process.stdin.fileno(), line)

    def peak_mb(self) -> int:
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return sum(int(line.split()[1]) for line in status.splitlines() if line.startswith("VmHWM:")) // 1000


class _Stage:
    """The processes of one seed."""

    def __init__(self, plan: Plan, programs: Programs, folder: Path, stack: contextlib.ExitStack) -> None:
        self.record = Record()
        self._plan = plan
        self._programs = programs
        self._folder = folder
        folder.mkdir()
        self._stack = stack
        self._processes: dict[str, _Process] = {}
        self._members: list[str] = []
        self._hosts: Hosts | None = None

    async def run(self) -> None:
        plan = self._plan
        far_names = [it.name for it in plan.peers if it.name.startswith(TROUBLED) and it.hub != TROUBLED]
        if plan.fault in ("cut", CUT_NODE):
            self._hosts = Hosts(far_names if plan.fault == "cut" else [FIRST_HUB], self._stack)
        await self._start(Peer(name=SECOND_HUB, kind="node"))
        await self._start(Peer(name=FIRST_HUB, kind="node"), *(it for it in plan.peers if it.kind in MEMBERS))
        await self._start(*(it for it in plan.peers if it.kind not in MEMBERS))
        offered = [flow for flow in plan.flows if flow.has_own_target]
        for flow in offered:
            await self._ask([flow.server.name], "offer", *_words(flow, flow.handler), waits=False)
            await self._ask([it.name for it in flow.others], "offer", *_words(flow, "async"), waits=False)
        await self._find(offered)
        if plan.fault in DELAYS:
            await self._delay()
        elif plan.of_role("flood"):
            await self._block_a_receiver()
        elif plan.of_role("moving"):
            await self._break_a_node()
        else:
            await self._disturb()
        (self._folder / "over").touch()
        await self._drain(plan.of_role("steady", "flood", "moving", "following", "newest"))
        await self._await_delayed()
        await self._recover()
        await self._ask(self._members, "count")
        self.record.growth_mb = {name: it.peak_mb() - it.start_mb for name, it in self._processes.items()}

    # -- the faults

    async def _disturb(self) -> None:
        """Send while the links open, or while other processes take every core."""
        flows = self._plan.of_role("steady", "newest")
        with contextlib.ExitStack() as load:
            if self._plan.fault == "saturated":
                for _ in range(2 * len(os.sched_getaffinity(0))):
                    load.enter_context(launch([sys.executable, "-c", "while True: pass"]))
                await self._send(flows)
            else:
                self._signal(signal.SIGSTOP, SECOND_HUB, TROUBLED)
                await self._send(flows)
                await asyncio.sleep(self._plan.opening_s)
                self._signal(signal.SIGCONT, SECOND_HUB, TROUBLED)
            await self._watch(flows, lambda: self._are_complete(flows), _STALL_S)

    async def _delay(self) -> None:
        """Send while the receivers are overloaded, blocked, paused or cut off. Their handlers cause the first two."""
        fault = self._plan.fault
        flows = self._plan.of_role("acked", "paced")
        paused = {flow.server.name for flow in flows if fault == "paused"}
        await self._send(flows)
        if paused or self._hosts:
            await self._until("the flows begin", lambda: all(len(self.record.flows[it.name].got) > 10 for it in flows))
        self._signal(signal.SIGSTOP, *paused)
        if self._hosts:
            self._hosts.cut()
        await asyncio.sleep(DELAYS[fault])
        self._signal(signal.SIGCONT, *paused)
        if self._hosts:
            self._hosts.heal()
        if paused or self._hosts:
            await asyncio.sleep(_RETURN_S)

    async def _await_delayed(self) -> None:
        """Wait for the delayed flows without errors. A deadlocked cycle would pass one message for each timeout."""
        flows = self._plan.of_role("acked", "paced")
        records = self.record.flows
        await self._watch(
            flows, lambda: self._are_complete([it for it in flows if not records[it.name].failed]), _STALL_S
        )

    async def _block_a_receiver(self) -> None:
        """Fill every queue before a slow, hung or frozen receiver, and then use the other receivers."""
        [flood] = self._plan.of_role("flood")
        seen = self.record.flows[flood.name]
        if self._plan.fault == "frozen":
            await self._probe([flood])  # the link is open
            self._signal(signal.SIGSTOP, TROUBLED)
        await self._send([flood])
        await self._until("the flood begins", lambda: bool(seen.sent or seen.failed))
        await self._watch([flood], lambda: seen.is_done or len(seen.got) > 25, _FULL_S)
        await self._pass_steady_flows()
        for _ in range(int(_PROBLEM_S / _ASK_S)) if self._plan.fault == "hung_for_long" else ():
            await self._ask([SECOND_HUB], "problems")
            if is_named(flood, self.record.problems):
                break
            await asyncio.sleep(_ASK_S)
        self._signal(signal.SIGCONT, TROUBLED)

    async def _break_a_node(self) -> None:
        """Freeze, cut off, kill or stop the node in between, until its client has moved."""
        flows = self._plan.of_role("moving", "following")
        posts = [self.record.flows[flow.name] for flow in flows if not flow.is_stream]
        await self._send(flows)
        await self._until("the flows begin", lambda: all(len(it.got) > 20 for it in posts))
        if self._plan.fault == "stopped_node":
            await self._ask([FIRST_HUB], "stop")
        if self._hosts:
            self._hosts.cut()
        elif self._plan.fault != "frozen_node":
            self._members.remove(FIRST_HUB)
            self._processes.pop(FIRST_HUB).process.kill()
        else:
            self._signal(signal.SIGSTOP, FIRST_HUB)
        await self._pass_steady_flows()
        await asyncio.sleep(_FULL_S)
        self._read()
        # A sender may still wait for the frozen node, so the thaw does not depend on every flow.
        last_sent = [(it, max(it.sent)) for it in posts]
        await self._until("a flow passes the other node", lambda: any(it.got[-1] > last for it, last in last_sent))
        await self._watch([], lambda: all(it.got[-1] > last for it, last in last_sent), _LATE_S)
        if self._plan.fault == "frozen_node":
            self._signal(signal.SIGCONT, FIRST_HUB)
            await asyncio.sleep(_FULL_S)
        elif self._hosts:
            self._hosts.heal()
            await asyncio.sleep(_RETURN_S)

    async def _pass_steady_flows(self) -> None:
        flows = self._plan.of_role("steady", "newest")

        def has_passed(flow: Flow) -> bool:
            return self.record.flows[flow.name].is_done if flow.role == "newest" else self._are_complete([flow])

        await self._send(flows)
        await self._watch(flows, lambda: all(map(has_passed, flows)), _STALL_S)
        stuck = [flow for flow in flows if not has_passed(flow)]
        self.record.held_up = {flow.name: len(self.record.flows[flow.name].got) for flow in stuck}

    async def _drain(self, flows: Sequence[Flow]) -> None:
        """Wait for the flows' messages. A probe shows the end of a flow that has lost some, and carries `missed`."""
        records = self.record.flows
        await self._watch(flows, lambda: all(records[flow.name].is_done for flow in flows), 2 * _STALL_S)
        await self._ask(sorted({flow.caller.name for flow in flows}), "flush")
        posts = [flow for flow in flows if flow.verb in ("cast", "publish")]
        await self._probe([flow for flow in posts if not self._are_complete([flow])])
        newest = [flow for flow in flows if flow.role == "newest"]
        await self._watch(newest, lambda: self._are_complete(newest), _STALL_S)
        owed = [flow for flow in flows if flow.role == "following"]
        await self._watch(owed, lambda: self._are_complete(owed), _STALL_S)
        await self._watch(flows, lambda: self._are_complete(flows), _LATE_S)

    async def _recover(self) -> None:
        """Once the troubled receiver is reachable again, new flows must pass whole."""
        flows = self._plan.of_role("after")
        if self._plan.fault == "frozen":
            # A thawed client may move. Its former node drops and counts casts, until its probe finds the client gone.
            await self._ask([TROUBLED], "flush")
            await asyncio.sleep(_FORMER_NODE_S)
        await self._probe(flows)
        await self._send(flows)
        await self._watch(flows, lambda: self._are_complete(flows), _STALL_S)

    # -- the peers

    async def _start(self, *peers: Peer) -> None:
        known = self.record.endpoints
        for peer in peers:
            endpoints = [known[hub] for hub in dict.fromkeys((peer.hub, SECOND_HUB)) if hub in known]
            host = THIS_HOST
            if self._hosts:
                shares_host = peer.hub == TROUBLED
                host = self._hosts.far.get(peer.hub if shares_host else peer.name, self._hosts.near)
            times = "default" if self._plan.fault in DELAYS else "patient"
            python = [*self._programs["python"], peer.kind, peer.name, self._plan.path, times, host.address]
            command = [*host.prefix, *self._programs.get(peer.kind, python), *endpoints]
            self._processes[peer.name] = _Process(peer.name, command, self._folder, self._stack)
            self._members += [peer.name] * (peer.kind in MEMBERS)
        await self._until("the peers start", lambda: all(peer.name in known for peer in peers))
        for peer in peers:
            self._processes[peer.name].start_mb = self._processes[peer.name].peak_mb()
        if peers:  # a subscription waits only for the members that its node knows
            await self._ask(self._members, "meet", len(self._members))

    async def _find(self, flows: Sequence[Flow]) -> None:
        services = [flow for flow in flows if flow.verb not in ("publish", "latest")]
        await self._ask(self._members, "find", *(f"{flow.name}:{1 + len(flow.others)}" for flow in services))

    async def _ask(self, names: Sequence[str], *words: object, waits: bool = True) -> None:
        """Give a command, and wait for the answers to all commands so far."""
        for name in names:
            self._processes[name].asked += 1
            await self._processes[name].tell(*words)
        if waits:
            everyone = self._processes.items()
            answers = self.record.answers
            await self._until(f"`{words[0]}` ends", lambda: all(answers[name] == it.asked for name, it in everyone))

    async def _send(self, flows: Sequence[Flow]) -> None:
        for flow in flows:
            await self._processes[flow.caller.name].tell("send", *_words(flow, flow.role))

    async def _probe(self, flows: Sequence[Flow]) -> None:
        """Send probes until one has arrived behind each flow."""
        records = self.record.flows
        for flow in flows:
            records[flow.name].has_mark = False
        for _ in range(int(_ANSWER_S / 2)):
            for flow in (flows := [flow for flow in flows if not records[flow.name].has_mark]):
                await self._processes[flow.caller.name].tell("mark", flow.name, flow.verb)
            if await self._watch(flows, lambda: all(records[flow.name].has_mark for flow in flows), 1.0):
                return
        raise _StuckError(f"no message passes although the fault is over; {flows[0]}")

    def _signal(self, number: int, *names: str) -> None:
        for name in names:
            self._processes[name].process.send_signal(number)

    # -- waiting

    def _are_complete(self, flows: Sequence[Flow]) -> bool:
        return all(self.record.flows[flow.name].is_complete(flow) for flow in flows)

    def _read(self) -> None:
        for name, peer in self._processes.items():
            for line in peer.new_lines():
                self.record.add(name, line)
            if (status := peer.process.poll()) is not None:
                raise _StuckError(f"{name} has exited with {status}: {peer.log.read_text(errors='replace')[-600:]}")

    async def _watch(self, flows: Sequence[Flow], is_reached: Callable[[], bool], stall_s: float) -> bool:
        """Wait for a condition. Return False when no flow has made progress for `stall_s`."""
        progress = -1
        polls_left = 0  # a count, unlike a clock, does not run while this process is starved
        while True:
            self._read()
            if is_reached():
                return True
            if (now := sum(self.record.progress[flow.name] for flow in flows)) != progress:
                progress = now
                polls_left = int(stall_s / _POLL_S)
            if (polls_left := polls_left - 1) < 0:
                return False
            await asyncio.sleep(_POLL_S)

    async def _until(self, what: str, is_reached: Callable[[], bool]) -> None:
        if not await self._watch([], is_reached, _ANSWER_S):
            raise _StuckError(f"not within {_ANSWER_S:g} s: {what}")


def _words(flow: Flow, mode: str) -> tuple[object, ...]:
    return flow.name, flow.verb, flow.buffer, mode, flow.pace_ms, flow.steps
