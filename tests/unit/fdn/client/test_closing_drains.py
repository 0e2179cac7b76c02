"""A client's close drains its handlers, within a bound."""

import asyncio
import os
import signal
import subprocess
import sys

import pytest

from fdn.client.client_stops import DRAIN_S
from fdn.testing import Cluster, until, virtual

pytestmark = pytest.mark.timeout(120)
BACKLOG = list(range(100))


async def hang(number: int) -> None:
    await asyncio.Event().wait()


async def receive(client, kind, handler):
    if kind == "cast":
        return await client.serve("work", handler, concurrency=1)
    if kind == "shared":
        await client.subscribe("work")
    return await client.subscribe("work", handler, queue="workers" * (kind == "group"))


async def send(node, kind):
    for number in BACKLOG:
        await (node.cast if kind == "cast" else node.publish)("work", number)


@pytest.mark.parametrize("closer", ["program", "handler", "each run"])
@pytest.mark.parametrize("kind", ["cast", "event", "group", "shared"])
@virtual
async def test_close_finishes_the_backlog(kind, closer, caplog):
    async with Cluster(2) as cluster:
        seen, client, clock = [], cluster.client("n1"), asyncio.get_running_loop().time

        async def handle(number: int) -> None:
            await asyncio.sleep(0.02)
            if closer == "each run" or (closer == "handler" and number == 2):
                await client.close()
            seen.append(number)

        await receive(client, kind, handle)
        await send(cluster["n2"], kind)
        began = clock()
        if closer == "program":
            await client.close()
            assert seen == BACKLOG
        await until(lambda: "idle" in repr(client))
        assert (seen, caplog.text) == (BACKLOG, "")
        assert clock() - began < 4


@virtual
async def test_close_answers_a_running_call_and_finishes_a_withdrawn_service():
    async with Cluster(1) as cluster:
        seen = []

        async def handle(number: int) -> int:
            await asyncio.sleep(0.03 if number >= 0 else 5)
            seen.append(number)
            return number

        async with cluster.client() as client, await client.serve("work", handle, concurrency=1):
            await client.serve("slow", handle)
            call = asyncio.create_task(cluster[0].call("slow", -1, timeout=20))
            await send(cluster[0], "cast")
            await cluster.advance(0.1)
        assert (await call, seen) == (-1, [*BACKLOG, -1])


@pytest.mark.parametrize("run_s", [3, 30])
@virtual
async def test_close_lets_a_durable_handler_finish_within_the_bound(run_s):
    async with Cluster(1) as cluster:
        await cluster[0].streams.create("work", ["work"])
        await cluster[0].publish("work", 1)
        began = asyncio.Event()

        async def handle(number: int) -> None:
            began.set()
            await asyncio.sleep(run_s)

        async with cluster.client() as client:
            await client.subscribe("work", handle, durable="workers")
            await began.wait()
        async with await cluster[0].subscribe("work", durable="workers") as events:
            assert (await events.next(2) is None) == (run_s < DRAIN_S)


@pytest.mark.parametrize(
    ("state", "expected_s"),
    [
        ("hung", DRAIN_S),
        ("unread", 0),
        ("closed first", 0),
        ("cancelled", 0),
        ("dead", 0),
        ("frozen", 2),
        ("frozen member", 1.2),
    ],
)
@pytest.mark.parametrize("kind", ["event", "group"])
@virtual
async def test_how_long_a_close_takes(kind, state, expected_s):
    async with Cluster(2) as cluster:
        client, clock = cluster.client("n1", timeout=2), asyncio.get_running_loop().time
        await client.connect()
        tasks = asyncio.all_tasks()
        is_lost = state in ("dead", "frozen", "frozen member")
        events = await receive(client, kind, None if state == "unread" else bool if is_lost else hang)
        if is_lost:
            await client.serve("idle", hang)
        await send(cluster["n2"], kind)
        await cluster.advance(0.1)
        if state == "closed first":
            await events.close()
        elif state == "cancelled":
            for task in asyncio.all_tasks() - tasks:
                if task.get_name().startswith("fdn-client"):
                    task.cancel()
        elif state == "dead":
            cluster.kill("n1")
        elif is_lost:
            cluster.pause("n1" if state == "frozen" else "n2")
        began = clock()
        await client.close()
        assert clock() - began == pytest.approx(expected_s, abs=0.3)


PROGRAM = """
import asyncio, os, signal, sys, time, fdn, fdn.sync
signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job ignores it
endpoint, kind, how = sys.argv[1:]
run_s = 60 if how == "second ctrl-c" else 0.01

def report(number: int):
    os.write(1, b" %d " % number)

def blocking(number: int):
    time.sleep(run_s)
    report(number)
    if how == "handler" and number == 2:
        client.close()

async def suspending(number: int):
    await asyncio.sleep(run_s)
    report(number)

async def main():
    client = fdn.Client(endpoint)
    await client.subscribe("work", suspending)
    await client.serve("work", suspending, concurrency=1)
    for number in range(50):
        await client.publish("work", number)
        await client.cast("work", 50 + number)
    if "ctrl-c" in how:
        async with client:
            print("ready", flush=True)
            await asyncio.Event().wait()

if kind == "Client" and how == "open loop":
    asyncio.new_event_loop().run_until_complete(main())
elif kind == "Client":
    asyncio.run(main())
else:
    client = fdn.sync.Client(endpoint)
    client.subscribe("work", blocking)
    service = client.serve("work", blocking, concurrency=1)
    for number in range(50):
        client.publish("work", number)
        client.cast("work", 50 + number)
    signal.signal(signal.SIGTERM, lambda *_: (client.close(), os._exit(0)))
    if how == "handler":
        service.wait()
    elif how != "exit":
        print("ready", flush=True)
        while True:  # Python misses a signal that arrives just before an endless wait
            client.publish("other", 0) if how == "sigterm" else time.sleep(0.01)
"""


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize(
    ("kind", "how"),
    [
        *(("Client", how) for how in ("exit", "open loop", "ctrl-c", "second ctrl-c")),
        *(("sync.Client", how) for how in ("exit", "handler", "sigterm", "ctrl-c", "second ctrl-c")),
    ],
)
def test_the_end_of_a_program_drains_until_a_second_ctrl_c(agreeing, kind, how):
    command = [sys.executable, "-c", PROGRAM, agreeing.endpoint, kind, how]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as program:
        try:
            printed = ""
            if how == "sigterm" or "ctrl-c" in how:
                while "ready" not in printed:
                    printed += os.read(program.stdout.fileno(), 4096).decode() or pytest.fail(program.stderr.read())
                program.send_signal(signal.SIGTERM if how == "sigterm" else signal.SIGINT)
            if how == "second ctrl-c":
                with pytest.raises(subprocess.TimeoutExpired):
                    program.wait(1)
                program.send_signal(signal.SIGINT)
            rest, errors = program.communicate(timeout=DRAIN_S - 3)
        finally:
            program.kill()
    numbers = (printed + rest).replace("ready", "").split()
    if how == "second ctrl-c":
        assert "dropped 49 event(s)" in errors
    else:
        assert sorted(map(int, numbers)) == BACKLOG
        assert "dropped" not in errors
        assert "ctrl-c" in how or not errors
