"""Finds the blocking `Port` through which `task.delay()` sends its requests.

The port belongs to the process's node, to a worker process's parent node, or else to a client that the process shares.
The module is in `fdn.cli` because that client finds its cluster as the commands do.
"""

import os
from typing import cast

import fdn.sync
from fdn.cli.options import Invocation, default_target
from fdn.errors import DeadlineExceeded, Unreachable
from fdn.runner.current_node import current_node
from fdn.system_requests.typed import Port
from fdn.values.imported_modules import imported

__all__ = ("process_node", "process_port")

# By process id. A forked child neither uses nor closes its parent's client, and inherits no lock that could be held.
_clients: dict[int, "fdn.sync.Client"] = {}


def process_node(node_id: str = "") -> "fdn.sync.Node | None":
    """Return the blocking form of this process's node, or of a worker process's parent node, or None."""
    if (node := current_node(node_id)) is not None:
        return cast("fdn.sync.Node", node._injected[fdn.sync.Node])
    worker = imported("fdn.workers.child")
    return None if worker is None else cast("fdn.sync.Node | None", worker.parent_node())


def process_port(node_id: str = "") -> Port:
    """Return a port whose requests block the calling thread. Among several nodes, prefer `node_id`.

    Raises:
        Unreachable: The process has no node, and no node answers its client.
    """
    if (node := process_node(node_id)) is not None:
        return node._port
    if os.getpid() not in _clients:
        client = _connect()
        if _clients.setdefault(os.getpid(), client) is not client:  # another thread won the race
            client.close()
    return _clients[os.getpid()]._port


def _connect() -> "fdn.sync.Client":
    settings = Invocation().load().settings
    client = fdn.sync.Client(
        *settings.join or (default_target(),),
        cluster=settings.cluster,
        timeout=settings.calls.timeout_s,
        key_file=settings.key_file,
    )
    try:
        client.connect()
    except (Unreachable, DeadlineExceeded) as error:
        client.close()
        error.hint = "start a node, and name it in FDN_JOIN or fdn.toml; in a test, use fdn.testing.eager_tasks"
        raise
    return client
