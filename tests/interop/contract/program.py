"""The contract's program for the Python client. `stage.py` describes its commands."""

import asyncio
import contextlib
import os
import sys

import fdn


def read_line():
    return sys.stdin.readline()


async def main(timeout_ms, *endpoints):
    client = fdn.Client(*endpoints, cluster=os.environ["FDN_CLUSTER"], **limit(timeout_ms))
    holds = contextlib.AsyncExitStack()
    begun = lock = None

    async def relay():
        return await client.call("tenant", 0)

    async def run(verb, name, number, options):
        nonlocal begun, lock
        match verb:
            case "call" | "float":
                return await client.call(name, number, **options)
            case "begin":
                begun = asyncio.ensure_future(client.call(name, number, **options))
            case "finish":
                return await begun
            case "stream":
                return len([item async for item in client.stream(name, number, **options)])
            case "publish":
                await client.publish(name, number)
            case "flood":
                for _ in range(1000):
                    await client.cast(name, bytes(number))
            case "flush":
                await client.flush()
            case "relay":
                await client.serve(name, relay)
            case "lock":
                lock = await holds.enter_async_context(client.lock(name, ttl=number))
            case "held":
                return "no" if lock.state == "expired" else "yes"
            case "release":
                await holds.aclose()
            case "add":
                for _ in range(number):
                    await client.kv.txn(then=[{"op": "add", "key": name}])
                return int((await client.kv.get(name)).value)
            case "connections":
                return client.connections
            case "block":
                print("ok", flush=True)
                read_line()
        return "ok"

    while line := await asyncio.to_thread(read_line):
        for command in line.split(";"):
            verb, name, number, milliseconds = command.split()
            try:
                print(await run(verb, name, int(number), limit(milliseconds)), flush=True)
            except fdn.Error as error:
                print(error, file=sys.stderr, flush=True)
                print(error.wire_code, flush=True)
    await client.close()


def limit(milliseconds):
    return {"timeout": int(milliseconds) / 1000} if int(milliseconds) else {}


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
