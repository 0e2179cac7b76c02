"""NATS JetStream as a peer of `fdn bench streams`: three servers on loopback that sync every write, and nats-py.

This file also runs as the publisher's script in the peers' environment, so it imports only the standard library.
"""

import asyncio
import contextlib
import importlib
import json
import os
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any, Final

__all__ = ("MISSING", "find", "servers", "timed_publishing")

MISSING: Final = "put nats-server 2.10 or newer on PATH, and install nats-py"
_START_S: Final = 60.0
_INSTALL: Final = "import pathlib, tools.benches.peers.environment as it; it.ensure(pathlib.Path.cwd(), 'nats')"


def find() -> tuple[str, str] | None:
    """Return the paths of a Python that has nats-py and of nats-server, or None if either is missing.

    In a source checkout, missing programs are first installed into `.venv/peers`.
    """
    root = Path(__file__).parents[2]
    found = _installed(Path(sys.executable))
    if found is None and (root / "tools" / "benches" / "peers").is_dir():
        subprocess.run([sys.executable, "-c", _INSTALL], cwd=root, stdout=subprocess.DEVNULL, check=False)
        found = _installed(root / ".venv" / "peers" / "bin" / "python")
    return found


@contextlib.contextmanager
def servers(program: str, folder: Path) -> Iterator[dict[str, str]]:
    """Run a cluster of three servers, and yield their URLs by name."""
    # Imported here, because the peers' environment lacks fdn.
    from fdn.hosting.processes.launcher import launch
    from fdn.hosting.processes.ports import free_port

    ports = [free_port() for _ in range(6)]
    routes = [f"nats://127.0.0.1:{port}" for port in ports[3:]]
    with contextlib.ExitStack() as stack:
        for number in range(3):
            config = {
                "server_name": f"s{number}",
                "listen": f"127.0.0.1:{ports[number]}",
                "jetstream": {"store_dir": str(folder / f"s{number}"), "sync_interval": "always"},
                "cluster": {"name": "bench", "listen": f"127.0.0.1:{ports[3 + number]}", "routes": routes},
            }
            (path := folder / f"s{number}.conf").write_text(json.dumps(config, indent=1), encoding="utf-8")
            command = [program, "--config", str(path), "--log", str(path.with_suffix(".log"))]
            stack.enter_context(launch(command, stdout=subprocess.DEVNULL))
        yield {f"s{number}": f"nats://127.0.0.1:{ports[number]}" for number in range(3)}


async def timed_publishing(
    publish: Callable[[str, bytes], Awaitable[object]], subject: str, size: int, in_flight: int, seconds: float
) -> dict[str, float]:
    """Publish from `in_flight` tasks, each of which awaits every acknowledgement. Both systems run this loop."""
    data, clock = bytes(size), time.perf_counter
    durations_s: list[float] = []
    started = clock()

    async def work() -> None:
        while (began := clock()) - started < seconds or not durations_s:
            await publish(subject, data)
            durations_s.append(clock() - began)

    await asyncio.gather(*(work() for _ in range(in_flight)))
    return {"per_s": len(durations_s) / (clock() - started), "p50_ms": statistics.median(durations_s) * 1e3}


def _installed(python: Path) -> tuple[str, str] | None:
    program = shutil.which("nats-server", path=os.pathsep.join([str(python.parent), *os.get_exec_path()]))
    if program is None or not python.exists():
        return None
    imported = subprocess.run([python, "-c", "import nats"], capture_output=True, check=False)
    return None if imported.returncode else (str(python), program)


async def _ignore(error: Exception) -> None:
    """Keep nats-py from logging the refused connections of a server that starts."""


async def _publisher(urls: dict[str, str]) -> None:
    """Create the streams, and execute publish commands with the line protocol of `fdn.bench.worker`."""
    nats = importlib.import_module("nats")
    async with asyncio.timeout(_START_S):
        clients = {name: await nats.connect(url, error_cb=_ignore) for name, url in urls.items()}
        leaders: dict[str, Any] = {}  # each stream is used through its leader, which saves a hop
        for name, copies in (("r1", 1), ("r3", 3)):
            while name not in leaders:
                await asyncio.sleep(0.2)
                with contextlib.suppress(nats.errors.Error, KeyError):  # the servers are still electing
                    info = await clients["s0"].jetstream().add_stream(name=name, subjects=[name], num_replicas=copies)
                    leaders[name] = clients[info.cluster.leader].jetstream(timeout=_START_S)
    version = clients["s0"].connected_server_version
    reply: dict[str, Any] = {"version": f"{version.major}.{version.minor}.{version.patch}"}
    while True:
        sys.stdout.write(json.dumps(reply) + "\n")
        sys.stdout.flush()
        if not (line := await asyncio.to_thread(sys.stdin.readline)):
            break
        command = json.loads(line)
        # The key "order" holds the name of the command, which is always "publish".
        del command["order"]
        reply = await timed_publishing(leaders[command["subject"]].publish, **command)
    for client in clients.values():
        await client.close()


if __name__ == "__main__":
    asyncio.run(_publisher(**json.loads(sys.argv[2])))
