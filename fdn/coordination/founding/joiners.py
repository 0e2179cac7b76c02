"""Finds the processes on this host that join a loopback address, including frozen processes.

A restarted seed must not bootstrap a second group while a member of the first group survives. No timeout can
distinguish a frozen survivor from an empty host, but the operating system can. Each joining node binds a mark: an
abstract Unix socket that never listens. The name lasts as long as the process, and belongs to the network namespace, as
loopback does. Systems other than Linux have no such sockets, and report no joiners.
"""

import contextlib
import os
import re
import socket
import sys
import weakref
import zlib
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from fdn.transports.endpoint import Endpoint

__all__ = ("joiners_of", "mark_joiner", "shows_joiners")

_MARKS_MAX: Final = 8  # descriptors per node; the seed of a cluster comes first in `join`
_ID_CHARACTERS: Final = 16  # the random end of a node id: a whole id may not fit into a socket name
_marks: "weakref.WeakSet[socket.socket]" = weakref.WeakSet()


def mark_joiner(cluster: str, node: str, join: Iterable[str]) -> contextlib.ExitStack:
    """Mark this node as a joiner of each loopback address in `join`, until the result is closed."""
    held = contextlib.ExitStack()
    prefixes = dict.fromkeys(filter(None, (_prefix(cluster, address) for address in join)))
    for prefix in list(prefixes)[:_MARKS_MAX]:
        with contextlib.suppress(OSError):  # a sandbox may forbid Unix sockets; the seed's wait still applies
            mark = held.enter_context(socket.socket(socket.AF_UNIX))
            mark.bind(f"\0{prefix}/{os.getpid()}/{node[-_ID_CHARACTERS:]}")
            _marks.add(mark)
    return held


def joiners_of(cluster: str, address: str, known: Iterable[str]) -> dict[str, int]:
    """Return the process ids of the joiners of `address`, by node id. Ids that are not in `known` are shortened."""
    prefix = _prefix(cluster, address)
    if not prefix:
        return {}
    try:
        table = Path("/proc/net/unix").read_text(errors="replace")
    except OSError:
        return {}
    ids = {node[-_ID_CHARACTERS:]: node for node in known}
    return {ids.get(end, end): int(pid) for pid, end in re.findall(rf" @{prefix}/(\d+)/(\S+)", table)}


def shows_joiners(address: str) -> bool:
    """Return whether `joiners_of` finds every process that can join `address`."""
    return bool(_prefix("", address))


def _prefix(cluster: str, address: str) -> str:
    endpoint = Endpoint.parse(address)
    if sys.platform != "linux" or endpoint.scheme == "memory" or not endpoint.is_loopback:
        return ""
    host = "localhost" if endpoint.host in ("127.0.0.1", "::1") else endpoint.host
    return f"fdn-joiner/{zlib.crc32(f'{cluster} {host}'.encode()):08x}/{endpoint.port}"


def _close_inherited() -> None:
    for mark in list(_marks):
        mark.close()


os.register_at_fork(after_in_child=_close_inherited)  # a forked child is no member, and may outlive its parent
