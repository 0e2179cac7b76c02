"""`bench bridge --against COMMIT`: the typed sockets beside those of an earlier commit, in turns.

Each side has a node, and one bridge with both sockets of each load. A figure is the processor time of that bridge or
node for one message of 64 bytes, in microseconds. So a ratio above 1 is slower, and a busy machine changes little.
"""

import contextlib
import json
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import zmq

from fdn.bench.plan import rotated
from fdn.hosting.processes.ports import free_port
from fdn.testing import ProcessCluster
from fdn.testing.node_process import first_line
from tools.benches.against import compare, unpacked
from tools.runs import announce

__all__ = ("LOADS", "measure_typed")

_BODY: Final = bytes(64)
_STALL_S: Final = 120
_PROBE_MS: Final = 500


class _Load(NamedTuple):
    """The lines of two sockets, the messages in flight, and the messages for each of `--calls`."""

    sender: str
    receiver: str
    window: int
    share: float
    frames: tuple[bytes, ...] = (_BODY,)


LOADS: Final = {
    "rep": _Load("dealer call=rep", "rep serve=rep", 64, 0.2),
    "router_with_ids": _Load("dealer call=ids", "router serve=ids envelope=id", 64, 0.2),
    "router": _Load("dealer call=router", "router serve=router", 1, 0.02),
    "topics": _Load("pub", "sub subscribe=topic", 500, 1, (b"topic", _BODY)),
    "publish": _Load("pub publish=whole", "sub subscribe=whole", 500, 1),
    "push": _Load("push publish=jobs", "pull subscribe=jobs queue=workers", 500, 1),
}


def measure_typed(root: Path, commit: str, names: Sequence[str], calls: int, rounds: int) -> dict[str, Any]:
    """Return the comparison of each load's bridge, node, and both together."""
    with unpacked(root, commit) as earlier, contextlib.ExitStack() as stack:
        context = zmq.Context()
        stack.callback(context.destroy, 0)
        sides = {side: _Side(stack, context, tree, names) for side, tree in (("old", earlier), ("new", root))}
        sides["old_again"] = sides["old"]
        figures = {}
        for name in names:
            count = max(LOADS[name].window, int(calls * LOADS[name].share))
            turns = [{side: sides[side].turn(name, count) for side in rotated(sides, it)} for it in range(rounds)]
            for part in ("bridge", "node", "both"):
                comparison = compare([{side: it[part] for side, it in turn.items()} for turn in turns])
                figures[f"{name}_{part}"] = announce(f"{name}_{part}", comparison)
    return figures


class _Side:
    """A node and a bridge of one source tree, with the programs of all loads."""

    def __init__(self, stack: contextlib.ExitStack, context: "zmq.Context[Any]", tree: Path, names: Sequence[str]):
        cluster = stack.enter_context(ProcessCluster())
        environment = {"PYTHONPATH": str(tree), "PYTHONDONTWRITEBYTECODE": ""}
        endpoint = f"tcp://127.0.0.1:{free_port()}"
        place = "--bind", endpoint, "--data-dir", "node.data"  # the default differs between releases
        node = cluster.spawn("node", "run", "--json", "--alone", *place, environment=environment)
        first_line(node, _STALL_S)
        self._programs: dict[str, list[zmq.Socket[bytes]]] = {}
        words = []
        for name in names:
            for line in (LOADS[name].sender, LOADS[name].receiver):
                kind, _, options = line.partition(" ")
                program = context.socket(zmq.SocketType[kind.upper()])
                program.rcvtimeo = program.sndtimeo = _STALL_S * 1000
                if kind == "sub":
                    program.subscribe(b"")
                self._programs.setdefault(name, []).append(program)
                words += [f"--{kind}", f"connect={program.bind_to_random_port('tcp://127.0.0.1')} {options}"]
        bridge = cluster.spawn("bridge", "--json", "--join", endpoint, *words, environment=environment)
        json.loads(first_line(bridge, _STALL_S))
        self._processes = {"bridge": bridge.pid, "node": node.pid}

    def turn(self, name: str, count: int) -> dict[str, float]:
        """Pass `count` messages, and return the microseconds of each process for one message."""
        load = LOADS[name]
        sender, receiver = self._programs[name]
        is_call = sender.type == zmq.DEALER
        self._warm_up(load, sender, receiver)
        before = {part: _processor_ns(pid) for part, pid in self._processes.items()}
        for _ in range(count // load.window):
            for _ in range(load.window):
                sender.send_multipart(load.frames)
            for _ in range(load.window):
                frames = receiver.recv_multipart()
                if is_call:
                    receiver.send_multipart(frames)
            if frames[-1] != _BODY or (is_call and any(sender.recv() != _BODY for _ in range(load.window))):
                raise SystemExit(f"a message of {name} has changed")
        passed = count // load.window * load.window
        used = {part: (_processor_ns(pid) - before[part]) / passed / 1000 for part, pid in self._processes.items()}
        return {**used, "both": sum(used.values())}

    def _warm_up(self, load: _Load, sender: "zmq.Socket[bytes]", receiver: "zmq.Socket[bytes]") -> None:
        """Send numbered probes until one arrives, and take all of them."""
        is_call = sender.type == zmq.DEALER
        ends_at = time.monotonic() + _STALL_S
        while time.monotonic() < ends_at:
            probe = b"%d" % time.monotonic_ns()
            sender.send_multipart([*load.frames[:-1], probe])
            while ready := zmq.select([receiver, sender], [], [], _STALL_S if is_call else _PROBE_MS / 1000)[0]:
                frames = ready[0].recv_multipart()
                if is_call and ready[0] is receiver:
                    receiver.send_multipart(frames)
                elif frames[-1] == probe:
                    return
                elif is_call:  # the name is not offered yet
                    time.sleep(_PROBE_MS / 1000)
                    break
        raise SystemExit(f"no message passes from {load.sender} to {load.receiver}")


def _processor_ns(pid: int) -> int:
    return sum(int(it.read_text().split()[0]) for it in Path(f"/proc/{pid}/task").glob("*/schedstat"))
