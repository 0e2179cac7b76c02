"""The one finder of free ports, for a server that cannot bind port 0 and report its choice.

A port stays unbound between the search and its use. Three rules keep it free meanwhile: it lies below the system's
ephemeral ports, a process repeats a port only after its whole range, and each pytest worker has a range of its own.
"""

import itertools
import os
import socket
import threading
from typing import Final

from fdn.errors import Error

__all__ = ("free_port",)

_PORTS: Final = range(10_000, 22_800)
_WORKERS: Final = 8
_PROCESS_STRIDE: Final = 997  # keeps processes with neighbouring ids apart
_tried = itertools.count()
_searching = threading.Lock()


def free_port(count: int = 1, host: str = "127.0.0.1") -> int:
    """Return the first of `count` consecutive ports that are free for TCP and UDP. A node needs four."""
    ports = _PORTS
    if worker := os.environ.get("PYTEST_XDIST_WORKER", "").removeprefix("gw"):
        share = len(ports) // _WORKERS
        ports = ports[int(worker) % _WORKERS * share :][:share]
    in_a_row = 0
    with _searching:
        for _ in ports:
            port = ports[(os.getpid() * _PROCESS_STRIDE + next(_tried)) % len(ports)]
            # The range's first port does not follow its last one.
            in_a_row = in_a_row + 1 if port != ports[0] and _is_free(host, port) else 0
            if in_a_row == count:
                return port - count + 1
    raise Error(f"{host} has no {count} free ports in a row from {ports[0]} to {ports[-1]}", hint="end some servers")


def _is_free(host: str, port: int) -> bool:
    try:
        for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
            with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, kind) as probe:
                probe.bind((host, port))
    except OSError:
        return False
    return True
