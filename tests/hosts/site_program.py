"""The program of one site: a node or a client that runs each step on its standard input, and prints the result."""

import asyncio
import contextlib
import json
import logging
import os
import socket
import sys
import threading
import time
from collections.abc import AsyncIterator

import fdn

PATIENCE_S = 120
_PLAIN_PORT = 7500
_MEDIUM_BYTES = 200_000
_LARGE_BYTES = 2_000_000
_stops = []


async def timed(work):
    began = time.monotonic()
    await work
    return time.monotonic() - began


async def serve(node):
    def size(data: memoryview) -> int:
        return len(data)

    async def total(parts: AsyncIterator[bytes]) -> int:
        return sum([len(part) async for part in parts])

    node.serve("size", size)
    node.serve("total", total)
    node.serve("echo", lambda value: value)
    node.serve("noise", lambda size: os.urandom(size))
    listener = socket.create_server(("", _PLAIN_PORT))
    threading.Thread(target=_discard, args=(listener,), daemon=True).start()


def _discard(listener):
    while True:
        with listener.accept()[0] as connection:
            while connection.recv(1 << 20):
                pass


async def find(node):
    while not all(it.raft_status and it.reachable for it in node.members()):  # noqa: ASYNC110
        await asyncio.sleep(0.1)


async def voters(node):
    return sum(bool(it.raft_status) and it.raft_status.role in ("leader", "voter") for it in node.members())


async def lead(node):
    """Ask for the leadership, and return whether this node has it."""
    with contextlib.suppress(fdn.Error):
        await node.ask(node.id, "fdn.raft.transfer", {"target": node.id})
    return any(it.me and it.raft_status.role == "leader" for it in node.members())


async def write(node):
    while True:
        with contextlib.suppress(fdn.Error):
            return await node.kv.put("key", "value")
        await asyncio.sleep(0.1)


async def call(node):
    return await timed(node.call("echo", 1, timeout=PATIENCE_S))


async def upload(node, size):
    return await timed(node.call("size", os.urandom(size), timeout=PATIENCE_S))


async def upload_plainly(node, host, size):
    reader, writer = await asyncio.open_connection(host, _PLAIN_PORT)
    with contextlib.closing(writer):
        writer.write(bytes(size))
        writer.write_eof()
        return await timed(reader.read())


async def download(node, size):
    return await timed(node.call("noise", size, timeout=PATIENCE_S))


async def upload_burst(node, size):
    return await timed(asyncio.gather(*(upload(node, _MEDIUM_BYTES) for _ in range(size // _MEDIUM_BYTES))))


async def download_burst(node, size):
    return await timed(asyncio.gather(*(download(node, _MEDIUM_BYTES) for _ in range(size // _MEDIUM_BYTES))))


async def upload_casts(node, size):
    began = time.monotonic()
    for _ in range(size // _LARGE_BYTES):
        await node.cast("size", os.urandom(_LARGE_BYTES))
    await upload(node, 1)  # it follows the casts
    return time.monotonic() - began


async def upload_stream(node, size):
    parts = [os.urandom(_LARGE_BYTES) for _ in range(size // _LARGE_BYTES)]
    began = time.monotonic()
    assert await node.call("total", items=parts, timeout=PATIENCE_S) == size
    return time.monotonic() - began


async def call_beside(node, step, size):
    """Return the duration of a large transfer, and those of the calls that have followed one another meanwhile."""
    transfer, calls_s = asyncio.create_task(globals()[step](node, size)), []
    while not transfer.done():
        calls_s.append(await call(node))
    return await transfer, calls_s


async def echo_noise(node, sizes):
    """Return whether concurrent calls with random bodies get their own bodies back."""
    bodies = [os.urandom(size) for size in sizes]
    return await asyncio.gather(*(node.call("echo", body, timeout=PATIENCE_S) for body in bodies)) == bodies


async def serve_and_stop(node):
    """Serve a call that begins the node's stop, and gets its large reply meanwhile."""

    async def last(size: int) -> bytes:
        _stops.append(asyncio.create_task(node.stop()))
        return os.urandom(size)

    node.serve("last", last)


async def call_last(node, size):
    return len(await node.call("last", size, timeout=PATIENCE_S))


async def problems(node):
    return [it.id for it in await node.problems.ls()]


async def obey(node):
    while line := await asyncio.to_thread(sys.stdin.readline):
        step, *arguments = json.loads(line)
        print(json.dumps(await asyncio.wait_for(globals()[step](node, *arguments), PATIENCE_S)), flush=True)


async def main(settings):
    logging.basicConfig(level=logging.INFO)
    with contextlib.suppress(PermissionError):
        os.nice(-5)  # a real host does not wait for a processor behind other tests
    if "bind" in settings:
        async with fdn.Node(**settings) as node:
            await obey(node)
    else:
        await obey(fdn.Client(*settings.pop("join"), **settings))


if __name__ == "__main__":
    asyncio.run(main(json.loads(sys.argv[1])))
