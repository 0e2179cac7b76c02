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

import fdn

PATIENCE_S = 120
_PLAIN_PORT = 7500


async def timed(work):
    began = time.monotonic()
    await work
    return time.monotonic() - began


async def serve(node):
    def size(data: memoryview) -> int:
        return len(data)

    node.serve("size", size)
    node.serve("echo", lambda value: value)
    listener = socket.create_server(("", _PLAIN_PORT))
    threading.Thread(target=_discard, args=(listener,), daemon=True).start()


def _discard(listener):
    while True:
        with listener.accept()[0] as connection:
            while connection.recv(1 << 20):
                pass


async def find(node):
    while not all(it.standing and it.reachable for it in node.members()):  # noqa: ASYNC110
        await asyncio.sleep(0.1)


async def voters(node):
    return sum(bool(it.standing) and it.standing.role in ("leader", "voter") for it in node.members())


async def lead(node):
    """Ask for the leadership, and return whether this node has it."""
    with contextlib.suppress(fdn.Error):
        await node.ask(node.id, "fdn.raft.transfer", {"target": node.id})
    return any(it.me and it.standing.role == "leader" for it in node.members())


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


async def call_beside_upload(node, size):
    """Return the duration of an upload, and those of the calls that have followed one another meanwhile."""
    uploading, calls_s = asyncio.create_task(upload(node, size)), []
    while not uploading.done():
        calls_s.append(await call(node))
    return await uploading, calls_s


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
