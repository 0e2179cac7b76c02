"""Starts and stops the servers that peers need, each on a free loopback port, with temporary data."""

import contextlib
import json
import shutil
import socket
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from fdn.hosting.processes.launcher import launch
from fdn.hosting.processes.ports import free_port
from tools.progress import StepFailedError

__all__ = ("NATS_FLAGS", "REDIS_FLAGS", "nats", "redis", "synced_redis")

# The server picks a free loopback port, and writes it to a file. All other options are defaults.
NATS_FLAGS: Final = ("--addr", "127.0.0.1", "--port", "-1")
# No persistence. No output buffer limit, so that a slow subscriber stays connected and loses no message.
REDIS_FLAGS: Final = ("--save", "", "--appendonly", "no", "--client-output-buffer-limit", "pubsub 0 0 0")
_START_S: Final = 15.0
_LOOK_S: Final = 0.02


@contextlib.contextmanager
def nats(program: Path) -> Iterator[str]:
    """Run a NATS server, and yield its URL."""

    def url(folder: Path) -> str:
        for file in folder.glob("*.ports"):
            with contextlib.suppress(ValueError, LookupError):  # it is being written
                return str(json.loads(file.read_text(encoding="utf-8"))["nats"][0])
        return ""

    with _server([str(program), *NATS_FLAGS, "--ports_file_dir"], url) as found:
        yield found


@contextlib.contextmanager
def redis(program: str = "", options: Sequence[str] = REDIS_FLAGS) -> Iterator[int]:
    """Run a Redis server, and yield its port."""
    port = free_port()

    def listening(folder: Path) -> str:
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), _START_S):
            return str(port)
        return ""

    program = program or shutil.which("redis-server") or "redis-server"
    flags = [program, "--bind", "127.0.0.1", "--port", str(port), *options, "--dir"]
    with _server(flags, listening):
        yield port


@contextlib.contextmanager
def synced_redis(program: str) -> Iterator[str]:
    """Run a Redis server that syncs each write before it answers, and yield its URL."""
    with redis(program, ("--save", "", "--appendonly", "yes", "--appendfsync", "always")) as port:
        yield f"redis://127.0.0.1:{port}"


@contextlib.contextmanager
def _server(command: Sequence[str], found: Callable[[Path], str]) -> Iterator[str]:
    """Start a server with a temporary folder as its last argument, and poll until `found` returns its address."""
    with tempfile.TemporaryDirectory(prefix="fdn-peers-") as name:
        folder = Path(name)
        process = launch([*command, name], log=folder / "log")
        try:
            give_up_at = time.monotonic() + _START_S
            while not (where := found(folder)):
                if time.monotonic() > give_up_at or process.poll() is not None:
                    text = (folder / "log").read_text(encoding="utf-8", errors="replace")
                    raise StepFailedError(
                        f"{Path(command[0]).name} did not start within {_START_S:g} s. It said\n{text}"
                    )
                time.sleep(_LOOK_S)
            yield where
        finally:
            process.stop(5)
