"""The processes of `bench start`: `seed FOLDER`, or `member ENDPOINT`. It uses only names that every release has."""

import asyncio
import itertools
import sys
import time

import fdn

_ANY_PORT = "tcp://127.0.0.1:0"


async def _seed(folder: str) -> None:
    """Serve, subscribe and hold the locks. Print the endpoint."""
    app = fdn.App()

    @app.service("echo")
    def echo(number: int) -> int:
        return number

    async with fdn.Node(app, bind=_ANY_PORT, preset="lan", data_dir=folder, expect=1) as node:
        await node.subscribe("numbers", lambda event: None)
        await node.kv.put("ready", "yes")
        print(node.endpoint, flush=True)
        await node.wait_stopped()


async def _member(endpoint: str) -> None:
    """Join, use each feature once, and print the costs of each step as JSON."""
    marks = {"": (0.0, time.perf_counter(), 0)}

    def mark(step: str) -> None:
        marks[step] = (time.process_time(), time.perf_counter(), len(sys.modules))

    async with fdn.Node(bind=_ANY_PORT, join=[endpoint], preset="lan", stateless=True) as node:
        mark("start")
        await node.call("echo", 1)
        mark("call")
        await node.cast("echo", 1)
        mark("cast")
        await node.publish("numbers", 1)
        mark("publish")
        async with node.lock(node.name):
            mark("lock")

    import json  # imported late, so that the start does not count it

    costs = {
        step: {"cpu_ms": 1e3 * (end[0] - begin[0]), "ms": 1e3 * (end[1] - begin[1]), "modules": end[2] - begin[2]}
        for (_, begin), (step, end) in itertools.pairwise(marks.items())
    }
    print(json.dumps(costs))


if __name__ == "__main__":
    asyncio.run({"seed": _seed, "member": _member}[sys.argv[1]](sys.argv[2]))
