"""The workers of `fdn bench blob`: a node that holds a blob, and a node that fetches it."""

import asyncio
import contextlib
import os
import socket
import stat
import time
from pathlib import Path
from typing import Any, Final

import blake3

import fdn
from fdn.app import App
from fdn.bench.node_routines import serve
from fdn.bench.nodes import CLUSTER
from fdn.bench.worker import serve_commands_async
from fdn.node import Node
from fdn.settings import Settings, SharedSettings

__all__ = ("holder", "taker")

_MIB: Final = 1024 * 1024
_TIMEOUT_S: Final = 300.0


def holder(endpoint: str, folder: str, shared: bool) -> None:
    """Serve `bench.make`, which creates a blob of random bytes in a file or in shared memory."""
    app = App("bench")

    @app.service("bench.make")
    async def make(size: int, node: Node) -> fdn.Blob:
        if shared:
            buffer = await asyncio.to_thread(node.shared_buffer, size)
            await asyncio.to_thread(_fill, buffer)
            return await node.blob(buffer)
        path = Path(folder, "original")
        await asyncio.to_thread(_write, path, size)
        return await node.blob(path)

    serve(app, settings=_settings("holder", endpoint, shared))


def _fill(buffer: memoryview) -> None:
    chunk = os.urandom(_MIB)
    for start in range(0, len(buffer), _MIB):
        buffer[start : start + _MIB] = chunk[: len(buffer) - start]


def _write(path: Path, size: int) -> None:
    chunk = os.urandom(_MIB)
    with open(path, "wb") as file:
        file.writelines(chunk[: size - start] for start in range(0, size, _MIB))


async def taker(endpoint: str, join: str, shared: bool) -> None:
    """Join the holder, and execute commands: `make` requests a blob, and `take` fetches it."""
    made: list[fdn.Blob] = []

    async with Node(settings=_settings("taker", endpoint, shared, join)) as node:

        async def carry_out(command: dict[str, Any]) -> dict[str, Any]:
            if command["order"] == "make":
                made.append(await node.call("bench.make", command["size"], returns=fdn.Blob, timeout=_TIMEOUT_S))
                return {"size": made[-1].size}
            return await _fetch(made[-1], command["cuts"])

        await serve_commands_async({}, carry_out)


async def _fetch(blob: fdn.Blob, cuts: int) -> dict[str, Any]:
    """Fetch and verify the whole blob, but store nothing, so that the disk's speed is not measured.

    All connections are cut `cuts` times, evenly spread over the transfer. With cuts, the digest of all received bytes
    is also compared with the blob's id.
    """
    received, started = 0, time.perf_counter()
    cut: list[int] = []
    hasher = blake3.blake3()
    async for chunk in blob.pieces():
        received += len(chunk)
        if cuts:
            hasher.update(chunk)
            if len(cut) < cuts and received * (cuts + 1) >= blob.size * (len(cut) + 1):
                cut.append(_cut_connections())
    elapsed_s = time.perf_counter() - started
    return {
        "received": received,
        "elapsed_s": elapsed_s,
        "cut": cut,
        "whole": not cuts or hasher.hexdigest() == blob.id,
    }


def _cut_connections() -> int:
    """Shut down every TCP connection of this process, as a failing network does. Return their number.

    Data in flight is lost.
    """
    count = 0
    for descriptor in map(int, os.listdir("/dev/fd")):
        with contextlib.suppress(OSError):  # closed meanwhile, not a socket, or a listener without a peer
            if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                with socket.socket(fileno=os.dup(descriptor)) as connection:
                    if connection.family in (socket.AF_INET, socket.AF_INET6) and connection.getpeername():
                        connection.shutdown(socket.SHUT_RDWR)
                        count += 1
    return count


def _settings(name: str, endpoint: str, shared: bool, *join: str) -> Settings:
    return Settings(name=name, cluster=CLUSTER, bind=endpoint, join=join, shared=SharedSettings(enabled=shared))
