"""NATS as a contestant in `bench events`: connected clients, each a process."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from fdn.bench.events import EventContestant
from fdn.bench.worker import BenchProcess
from tools.benches.peers import servers

__all__ = ("contestant",)

_WORKER: Final = Path(__file__).with_name("nats_worker.py")


@contextlib.contextmanager
def contestant(python: Path, processes: int) -> Iterator[EventContestant]:
    """Run a server, one publishing client and the subscribing clients. They end with the block."""
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(servers.nats(python.with_name("nats-server")))
        program = (str(python), str(_WORKER))
        publisher = stack.enter_context(BenchProcess("publisher", program, server=server))
        subscribers = [
            stack.enter_context(BenchProcess("subscriber", program, server=server)) for _ in range(processes)
        ]
        yield EventContestant(publisher, subscribers)
