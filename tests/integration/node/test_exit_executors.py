"""The handlers that run during the interpreter's exit can use executors, as in any other drain."""

import subprocess
import sys

import pytest

PROGRAM = """
import asyncio, atexit, concurrent.futures, sys, threading
import fdn, fdn.sync, fdn.transports.offload

form = sys.argv[1]
app, pool, is_ending = fdn.App("rows"), concurrent.futures.ThreadPoolExecutor(), threading.Event()
settings = {"bind": "tcp://127.0.0.1:0", "drain_timeout_s": 40}

def store(row: int) -> None:
    is_ending.wait()
    pool.submit(print, row).result()

async def store_async(row: int) -> None:
    await asyncio.to_thread(is_ending.wait)
    await asyncio.get_running_loop().getaddrinfo("127.0.0.1", 80)
    await (asyncio.to_thread(print, row) if form == "thread" else asyncio.wrap_future(pool.submit(print, row)))

def send():
    for row in range(10):
        sender.publish("rows", row)

app.subscribe("rows")(store_async)
if form == "idle_loop":
    loop, node = asyncio.new_event_loop(), fdn.Node(app, **settings)
    loop.run_until_complete(node.start())
    for row in range(10):
        loop.run_until_complete(node.publish("rows", row))
else:
    sender = fdn.sync.Node(**settings) if "client" in form else fdn.sync.Node(app, **settings)
    sender.start()
    if form == "client":
        client = fdn.sync.Client(sender.endpoint)
        client.subscribe("rows", store)
    elif form == "client_app":
        client = fdn.sync.Client(sender.endpoint, app=app)
        client.connect()
    if form == "thread":  # it outlives the main thread, and so the executors
        threading.Thread(target=lambda: (threading.main_thread().join(), send())).start()
    else:
        send()
    if form == "atexit":
        sender.subscribe("last", lambda event: print(event.payload))
        atexit.register(sender.publish, "last", "bye")
if form == "offload":  # fdn's own job, such as the write of a file, lasts until the executors have ended
    fdn.transports.offload.EXECUTOR.submit(threading.main_thread().join)
is_ending.set()
"""


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("form", ["node", "idle_loop", "client", "client_app", "thread", "atexit", "offload"])
def test_handlers_use_executors_during_the_exit(form):
    done = subprocess.run([sys.executable, "-c", PROGRAM, form], capture_output=True, text=True, timeout=120)
    expected = [*map(str, range(10)), *["bye"] * (form == "atexit")]
    assert (done.returncode, done.stdout.split()) == (0, expected), done.stderr
