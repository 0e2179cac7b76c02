"""A member for `test_exits.py`: `exit_peer.py ROLE OPTIONS`, with the options as JSON. It never calls `stop`."""

import asyncio
import contextlib
import json
import logging
import signal
import sys
import threading
import time

import fdn
import fdn.sync
from fdn.settings import LinkSettings, SharedSettings

role, options = sys.argv[1], json.loads(sys.argv[2])
logging.basicConfig(level=logging.INFO, format="%(levelname)s %(message)s")
logging.getLogger("fdn.assembly.remaining_work").setLevel(logging.DEBUG)
settings = options.get("settings", {})
if "idle_close_s" in options:
    settings["links"] = LinkSettings(idle_close_s=options["idle_close_s"])
if options.get("is_remote"):
    settings["shared"] = SharedSettings(enabled=False)
pause_s = options.get("pause_s", 0)


def say(*words):
    sys.stdout.write(" ".join(map(str, words)) + "\n")
    sys.stdout.flush()


def messages():
    return (b"%09d " % number + bytes(options["size"] - 10) for number in range(options["count"]))


app = fdn.App("receiver")


@app.lifespan
@contextlib.asynccontextmanager
async def lifespan(node):
    yield
    say("lifespan ended")


async def take(payload: bytes) -> None:
    if pause_s and payload[:1] != b"-":
        say("begun")
        await asyncio.sleep(pause_s)
    say("handled", int(payload[:9]))


def take_blocking(payload: bytes) -> None:
    if payload[:1] != b"-":
        say("begun")
        time.sleep(pause_s)
    say("handled", int(payload[:9]))


async def receive():
    node = fdn.Node(app, **settings)
    await node.start()
    node.serve("take", take, concurrency=1)
    await node.subscribe("take", take)
    say("ready", node.endpoint)
    told = asyncio.Event()
    asyncio.get_running_loop().add_reader(sys.stdin, told.set)
    await told.wait()
    asyncio.get_running_loop().remove_reader(sys.stdin)


def receive_blocking():
    node = fdn.sync.Node(app, **settings)
    node.start()
    node.serve("take", take_blocking, concurrency=1)
    node.subscribe("take", lambda event: take_blocking(event.payload), payload=bytes)
    say("ready", node.endpoint)
    sys.stdin.readline()


async def send():
    node = fdn.Node(**settings)
    await node.start()
    await node.call("take", b"-00000001")
    await node.publish("take", b"-00000001")
    say("ready", node.name)
    sys.stdin.readline()
    for payload in messages():
        await getattr(node, options["verb"])("take", payload)
    say("sent")
    if options.get("waits"):
        await asyncio.Event().wait()


def send_blocking():
    node = fdn.sync.Node(**settings)
    node.start()
    node.call("take", b"-00000001")
    node.publish("take", b"-00000001")
    say("ready", node.name)
    sys.stdin.readline()
    for payload in messages():
        getattr(node, options["verb"])("take", payload)
    say("sent")
    if options.get("waits"):
        threading.Event().wait()


signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job inherits SIGINT as ignored
main, main_blocking = (send, send_blocking) if role == "sender" else (receive, receive_blocking)
how = options.get("how", "run")
try:
    if how == "run":
        asyncio.run(main())
    elif how == "sync":
        main_blocking()
    elif how == "thread":
        loop = asyncio.new_event_loop()
        threading.Thread(target=loop.run_forever, daemon=True).start()
        asyncio.run_coroutine_threadsafe(main(), loop).result()
    else:
        loop = asyncio.new_event_loop()
        loop.run_until_complete(main())
        if how == "closed_loop":
            loop.close()
except KeyboardInterrupt:
    say("interrupted")
