"""Runs two nodes of Distributed Erlang for a comparison benchmark, if Erlang is installed.

The nodes get their own name server (epmd) and cookie. They therefore neither meet nor disturb other Erlang nodes on
this machine, and nothing is left running.
"""

import contextlib
import secrets
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from fdn.bench.worker import BenchProcess
from fdn.errors import Error
from fdn.hosting.processes.launcher import launch
from fdn.hosting.processes.ports import free_port

__all__ = ("SCRIPT", "pair", "skip_reason")

SCRIPT: Final = Path(__file__).with_name("erlang_peer.escript")
_PROGRAMS: Final = ("escript", "epmd")
_HOST: Final = "127.0.0.1"
_START_TIMEOUT_S: Final = 10.0
_POLL_S: Final = 0.02


def skip_reason() -> str:
    """Return the reason why Erlang cannot be measured on this machine, or "" if it can."""
    lacking = [name for name in _PROGRAMS if shutil.which(name) is None]
    return f"not installed: {', '.join(lacking)} (Debian: erlang-base)" if lacking else ""


@contextlib.contextmanager
def pair() -> Iterator[tuple[BenchProcess, BenchProcess]]:
    """Start a receiver and a sender that is connected to it. Yield both, and stop them on exit.

    Raises:
        Error: Erlang is not installed, or does not start.
    """
    if reason := skip_reason():
        raise Error(f"Distributed Erlang cannot be measured: {reason}")
    cookie = secrets.token_hex(16)
    with contextlib.ExitStack() as stack:
        port = stack.enter_context(_name_server())
        receiver = stack.enter_context(BenchProcess("receiver", _program(port, cookie)))
        peer = receiver.ready["node"]
        sender = BenchProcess("sender", _program(port, cookie), peer=peer, python=sys.executable)
        yield receiver, stack.enter_context(sender)


def _program(port: int, cookie: str) -> tuple[str, ...]:
    return (
        "env",
        "ERL_CRASH_DUMP_BYTES=0",
        f"ERL_EPMD_PORT={port}",
        f"ERL_FLAGS=-setcookie {cookie}",
        "escript",
        str(SCRIPT),
    )


@contextlib.contextmanager
def _name_server() -> Iterator[int]:
    """Run a private epmd, and yield its port."""
    port = free_port()
    command = ["epmd", "-port", str(port), "-address", _HOST]
    # epmd complains on stderr about the connections that only check whether it listens.
    with launch(command, stderr=subprocess.DEVNULL) as process:
        _wait_listening(process, port)
        yield port


def _wait_listening(process: "subprocess.Popen[bytes]", port: int) -> None:
    give_up_at = time.monotonic() + _START_TIMEOUT_S
    while time.monotonic() < give_up_at and process.poll() is None:
        with contextlib.suppress(OSError), socket.create_connection((_HOST, port), _START_TIMEOUT_S):
            return
        time.sleep(_POLL_S)
    raise Error(f"epmd does not listen on port {port} within {_START_TIMEOUT_S:g} s", hint="run it by hand to see why")
