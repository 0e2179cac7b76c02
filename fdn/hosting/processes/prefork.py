"""A prefork server: it imports fdn once, forks a spare process for each socket that it is given, and exits.

A spare process waits for a command line on its socket, and then runs it as a new interpreter would. Nothing of the
user's app is imported before the fork. `fdn.hosting.processes.node_spawner` is the parent's side.
"""

import fcntl
import gc
import importlib
import json
import os
import runpy
import socket
import sys
from typing import Final

from fdn.hosting.process_tuning import START_MODULES
from fdn.values.collector_pause import collector_paused

__all__ = ("MODULES",)

# With their imports, these are all modules that a plain member loads at its start, or for its `Lazy` components.
MODULES: Final = (
    *START_MODULES,
    "fdn.assembly.builder",
    "fdn.assembly.client_gateways",
    "fdn.cli.log_setup",
    "fdn.cli.node",
    "fdn.cli.root",
    "fdn.cli.run",
    "fdn.consensus.storage.files",
    "fdn.events.delivery.acked_delivery",
    "fdn.events.handler_subscriptions",
    "fdn.hosting.app_loader",
    "fdn.hosting.node_main",
    "fdn.metrics.settings",
    "fdn.messages.record_acks",
    "fdn.node",
    "fdn.registry.resilience.resilient_caller",
    "fdn.services.blackbox.part",
    "fdn.services.debug.settings",
    "fdn.services.traces.settings",
)
_DESCRIPTORS_MAX: Final = 8


def _fork_spares(sockets: list[socket.socket]) -> socket.socket:
    """Fork one spare for each socket, and send its pid on that socket. Only the spares return, each with its socket."""
    with collector_paused():
        for name in MODULES:
            importlib.import_module(name)
        gc.freeze()  # otherwise a node's collector would write to the copy-on-write pages
    while sockets:
        own = sockets.pop()
        if not (pid := os.fork()):
            os.setsid()
            for other in sockets:
                other.close()
            return own
        with own:
            own.sendall(b"%d" % pid)
    os._exit(0)


def _receive_and_run(own: socket.socket) -> None:
    """Receive descriptors, an environment and a command line from the parent, and run that command."""
    with own, own.makefile("rb") as rest:
        first, received, _, _ = socket.recv_fds(own, 1, _DESCRIPTORS_MAX)
        if not first:  # the parent needs no further node
            os._exit(0)
        command, environment, numbers = json.loads(first + rest.read())
    moved = [fcntl.fcntl(it, fcntl.F_DUPFD, max(numbers) + 1) for it in received]  # above every target in `numbers`
    for descriptor in received:
        os.close(descriptor)
    for descriptor, number in zip(moved, numbers, strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)
    os.environ.clear()
    os.environ.update(environment)
    sys.orig_argv = command
    sys.argv = command[2:]  # after `python -m`
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    _receive_and_run(_fork_spares([socket.socket(fileno=int(it)) for it in sys.argv[1:]]))
