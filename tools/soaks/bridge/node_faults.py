"""Drains, kills and freezes nodes under open tunnels. Connected directly, the programs would notice nothing."""

import concurrent.futures
import contextlib
import itertools
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, Final

import zmq

from fdn.hosting.processes.ports import free_port
from fdn.testing import ProcessCluster
from fdn.testing.node_process import first_line
from tools.runs import say

__all__ = ("FAULTS", "disturb_nodes")

FAULTS: Final = ("drain", "kill", "freeze")
_SIDES: Final = ("calling", "serving")
_STALL_S: Final = 40.0
_PAUSE_S: Final = 0.005
_PASSED: Final = 50  # messages that prove that a connection works
# By name: the connecting and the binding socket, the messages in flight, and the bytes of a message.
_PAIRS: Final = {
    "pipeline": (zmq.PUSH, zmq.PULL, 200, 30_000),
    "ventilator": (zmq.PULL, zmq.PUSH, 200, 100),
    "request_reply": (zmq.REQ, zmq.REP, 1, 100),
    "named_dealer": (zmq.DEALER, zmq.ROUTER, 50, 10_000),
}


class _Conversation:
    """Numbered messages on one connection. A REP or ROUTER returns them.

    Attributes:
        damage: What has gone wrong, or empty.
    """

    def __init__(self, name: str, context: "zmq.Context[zmq.Socket[bytes]]") -> None:
        connecting, binding, self._window, self._size = _PAIRS[name]
        self.name = name
        self.port = free_port(2)  # of the calling bridge; the program binds the next one
        self.sent = self.arrived = 0
        self.damage = ""
        self._near = context.socket(connecting)
        self._far = context.socket(binding)
        self._near.routing_id = name.encode()
        self._disconnections = self._near.get_monitor_socket(zmq.EVENT_DISCONNECTED)
        self._far.bind(f"tcp://127.0.0.1:{self.port + 1}")
        self._near.connect(f"tcp://127.0.0.1:{self.port}")
        self._sender = self._far if binding == zmq.PUSH else self._near
        self._receiver = self._far if binding == zmq.PULL else self._near

    def step(self) -> None:
        """Send one message, and check those that have arrived."""
        if self.sent - self.arrived < self._window and self._sender.poll(0, zmq.POLLOUT):
            self._sender.send(self._message(self.sent))
            self.sent += 1
        while self._sender is self._receiver and self._far.poll(0):
            self._far.send_multipart(self._far.recv_multipart())
        while not self.damage and self._receiver.poll(0):
            if self._receiver.recv() != self._message(self.arrived):
                self.damage = f"another message has arrived in place of number {self.arrived}"
            self.arrived += 1
        if self._disconnections.poll(0):
            self._disconnections.recv_multipart()
            self.damage = self.damage or "the connection has ended" * bool(self.arrived)

    def _message(self, number: int) -> bytes:
        return b"%10d" % number * (self._size // 10)


def disturb_nodes(faults: Iterable[str], tree: Path, folder: Path | None) -> list[dict[str, Any]]:
    """Return one row for each fault at each bridge's node. Nodes and bridges run the product of the checkout `tree`."""
    with ProcessCluster(folder, environment={"PYTHONPATH": str(tree)}) as cluster:
        cluster.start(3, "--bind", f"tcp://127.0.0.1:{free_port(12)}+")  # a restarted node finds its former ports free
        return [_disturb(cluster, fault, side) for fault, side in itertools.product(faults, _SIDES)]


def _disturb(cluster: ProcessCluster, fault: str, side: str) -> dict[str, Any]:
    node = cluster[_SIDES.index(side)]
    causes: dict[str, Callable[[], object]] = {"drain": node.stop, "kill": node.kill, "freeze": node.pause}
    with contextlib.ExitStack() as stack:
        context = zmq.Context()
        stack.callback(context.destroy, 0)
        conversations = [_Conversation(name, context) for name in _PAIRS]
        for each in reversed(_SIDES):
            _start_bridge(cluster, f"{fault}-{side}", each, conversations, stack)
        _talk(conversations, lambda: None)
        if damaged := [it.name for it in conversations if it.damage]:
            raise SystemExit(f"the tunnels do not work before the fault: {damaged}")
        begun_at = time.monotonic()
        _talk(conversations, causes[fault])
        seconds = time.monotonic() - begun_at
        # A thawed node delivers old bytes, which must do no harm.
        _talk(conversations, node.resume if fault == "freeze" else node.start)
        _talk(conversations, cluster.settle)
    damages = {it.name: it.damage for it in conversations if it.damage}
    say(f"{fault} the {side} bridge's node: {damages or 'ok'}")
    arrived = sum(it.arrived for it in conversations)
    return {"fault": fault, "side": side, "arrived": arrived, "broken": len(damages), "seconds": round(seconds, 1)}


def _start_bridge(
    cluster: ProcessCluster, case: str, side: str, conversations: Sequence[_Conversation], stack: contextlib.ExitStack
) -> None:
    words = ["bridge", "--json", "--join", cluster[_SIDES.index(side)].endpoint]
    for each in conversations:
        use = f"bind={each.port} call" if side == "calling" else f"connect={each.port + 1} serve"
        words += "--tunnel", f"{use}={case}-{each.name}"
    log = cluster.folder / f"{case}.{side}.log"
    bridge = cluster.spawn(*words, errors=log, environment={"FDN_CLUSTER": cluster.name})
    stack.callback(bridge.wait)
    stack.callback(bridge.kill)
    if not first_line(bridge):
        raise SystemExit(f"the bridge did not start:\n{log.read_text()}")


def _talk(conversations: Sequence[_Conversation], action: Callable[[], object]) -> None:
    """Talk during an action, and then until each connection has carried new messages."""

    def step() -> None:
        for each in conversations:
            each.step()
        time.sleep(_PAUSE_S)

    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        acting = pool.submit(action)
        while not acting.done():
            step()
        acting.result()
    goals = {it: it.sent + _PASSED for it in conversations}
    ends_at = time.monotonic() + _STALL_S
    while behind := [it for it, goal in goals.items() if it.arrived < goal and not it.damage]:
        step()
        for each in behind if time.monotonic() > ends_at else ():
            each.damage = f"message {each.arrived} has not arrived"
