"""The tunnel's part of `bench bridge`: two pyzmq programs talk directly, through `zmq.proxy`, and through tunnels.

Run as a module, it is one of these programs: `push`, `pull`, `req`, `rep` or `proxy`.
"""

import contextlib
import json
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

import zmq

if TYPE_CHECKING:
    from fdn.testing import ProcessCluster

__all__ = ("measure_tunnel",)

_STALL_S: Final = 120.0
_FIGURES: Final = (
    *("direct_per_s", "proxy_per_s", "tunnel_per_s", "direct_path_per_s"),
    *("proxy_ratio", "ratio", "direct_path_ratio"),
)
# By load: the connecting and the binding program, the bytes of a message, and the messages for each of `--calls`.
_LOADS: Final = {
    "one_way_100_b": ("push", "pull", 100, 10.0),
    "one_way_1_mb": ("push", "pull", 1_000_000, 0.01),
    "round_trip_100_b": ("req", "rep", 100, 0.05),
}


def measure_tunnel(cluster: "ProcessCluster", calls: int, rounds: int) -> dict[str, dict[str, float]]:
    """Return the medians of the messages a second, and of each round's ratios to the direct rate."""
    from fdn.hosting.processes.ports import free_port  # the programs start without fdn
    from fdn.testing.node_process import first_line
    from tools.runs import announce

    first = free_port(4)
    bound, proxied, tunnelled, relayed = (f"tcp://127.0.0.1:{first + it}" for it in range(4))
    with cluster[0].client() as client:
        client.call("fdn.node.register", {"service": "plain", "endpoint": f"127.0.0.1:{first}"}, channel="coordination")
    for line in (f"connect={bound} serve=tunnel", f"bind={tunnelled} call=tunnel", f"bind={relayed} call=plain direct"):
        words = "bridge", "--json", "--join", cluster[0].endpoint, "--tunnel", line
        first_line(cluster.spawn(*words, environment={"FDN_CLUSTER": cluster.name}))
    result = {}
    for name, (sender, receiver, size, share) in _LOADS.items():
        count = max(2, int(calls * share))
        rows = []
        for _ in range(rounds):
            rates = []
            for address in (bound, proxied, tunnelled, relayed):
                with contextlib.ExitStack() as stack:
                    reader = stack.enter_context(_program(receiver, bound, size, count))
                    if address == proxied:
                        stack.enter_context(_program("proxy", proxied, bound, sender))
                    stack.enter_context(_program(sender, address, size, count))
                    rates.append(json.loads(reader.communicate(timeout=_STALL_S)[0]))
            rows.append((*rates, *(rate / rates[0] for rate in rates[1:])))
        medians = (round(statistics.median(it), 2) for it in zip(*rows, strict=True))
        result[name] = announce(f"tunnel, {name}", dict(zip(_FIGURES, medians, strict=True)))
    return result


@contextlib.contextmanager
def _program(*words: object) -> Iterator["subprocess.Popen[bytes]"]:
    with subprocess.Popen([sys.executable, "-P", __file__, *map(str, words)], stdout=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


def _proxy(context: "zmq.Context[Any]", front_address: str, back_address: str, sender: str) -> None:
    front, back = map(context.socket, (zmq.PULL, zmq.PUSH) if sender == "push" else (zmq.ROUTER, zmq.DEALER))
    front.bind(front_address)
    back.connect(back_address)
    zmq.proxy(front, back)


def _talk(socket: "zmq.Socket[bytes]", kind: str, address: str, size: int, count: int) -> None:
    """Send until the end of the process, or print the rate of `count` messages after the first one."""
    body = bytes(size)
    if kind in ("push", "req"):
        socket.connect(address)
        for _ in range(count + 1):
            socket.send(body)
            if kind == "req":
                socket.recv()
        time.sleep(_STALL_S)
    socket.bind(address)
    begun_at = 0.0
    for _ in range(count + 1):
        if socket.recv() != body:
            raise SystemExit("a message has changed")
        begun_at = begun_at or time.perf_counter()
        if kind == "rep":
            socket.send(body)
    print(count / (time.perf_counter() - begun_at))


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["proxy", *words]:
            _proxy(zmq.Context(), *words)
        case [kind, address, size, count]:
            _talk(zmq.Context().socket(zmq.SocketType[kind.upper()]), kind, address, int(size), int(count))
