"""A program for what 44a80b53 added, as its docs show it; exit status 0 or 1, the last line says which."""

import asyncio
import contextlib
import json
import logging
import os
import subprocess
import sys
import tempfile
import traceback
from pathlib import Path
from typing import Any

import numpy
import zmq
from earlier import cluster as tools
from earlier import load

import fdn
import fdn.config_file
import fdn.settings
import fdn.sync
import fdn.testing
from fdn.testing import Cluster, virtual

kit = load("api_program")
same, raises = kit.same, kit.raises
runs: list[Any] = []
delivered: list[int] = []

app = fdn.App("shop")


@app.task
def add(x: int, y: int) -> int:
    return x + y


@fdn.shared_task(name="mailer.send")
def send(address: str, name: str = None) -> str:
    return f"sent to {address}"


@app.task(retries=3, retry_on=OSError, backoff="1s")
async def fetch(cursor: int, label: str) -> None:
    runs.append((cursor, label))
    if cursor == 0:
        raise fdn.RetryAfter("1s", args=(1,), kwargs={"label": "new"})
    raise ConnectionError if len(runs) == 2 else KeyError


async def page(cursor: int) -> int:
    if cursor < 2:
        raise fdn.RetryAfter("1s", args=(cursor + 1,))
    return cursor


@app.workflow
async def pages(flow: fdn.Flow) -> int:
    return await flow.step(page, 0, retries=2, no_retry=Exception)


async def deliver(number: int) -> None:
    if number == 2:
        await asyncio.Event().wait()
    delivered.append(number)


@app.service("hooks", handler_timeout="10s")
class Hooks:
    async def deliver(self, number: int) -> None:
        await deliver(number)


@app.service("echo")
async def echo(value: Any) -> Any:
    return value


def eager() -> None:
    Path.home().joinpath("fdn.toml").write_text("strict = true\n")
    with fdn.testing.eager_tasks():
        handle = add.delay(2, 3)
        same(
            (
                handle.task_id,
                add.AsyncResult(handle.id).get(interval=0.5, no_ack=True),
                fdn.AsyncResult(handle.id).status,
            ),
            (handle.id, 5, "SUCCESS"),
        )
        same((isinstance(handle, fdn.AsyncResult), send.delay("ann", None).get()), (True, "sent to ann"))

    @virtual
    async def expect_strict(wanted: bool) -> None:
        async with Cluster(1, app=app) as cluster:
            same(cluster[0].settings.strict, wanted)

    fdn.testing.follow_project(Path.home() / "fdn.toml")
    try:
        expect_strict(True)
    finally:
        fdn.testing.follow_project(None)
        Path.home().joinpath("fdn.toml").unlink()
    expect_strict(False)


@virtual
async def retries() -> None:
    async with Cluster(1, app=app) as cluster:
        error = await raises(fdn.RemoteError, (await cluster[0].submit(fetch, 0, "old")).result())
        same((error.remote_type, runs), ("KeyError", [(0, "old"), (1, "new"), (1, "new")]))
        same(await (await cluster[0].submit(pages)).result(), 2)
        same(await (await cluster.client().submit("mailer.send", "bob")).result(), "sent to bob")


@virtual
async def slow_handlers() -> None:
    async with Cluster(1, app=app) as cluster:
        node, client = cluster[0], cluster.client()
        await raises(fdn.WorkerTimeout, client.call("hooks.deliver", 2, timeout=60))
        await client.serve("hook", deliver, handler_timeout="10s")
        await raises(fdn.WorkerTimeout, node.call("hook", 2, timeout=60))

        async def on_event(event: Any) -> None:
            await deliver(event.payload)

        await node.subscribe("due.node", deliver, handler_timeout="10s")
        await client.subscribe("due.client", on_event, handler_timeout="10s")
        await node.subscribe("due.stuck", deliver)
        for subject, wanted in (("due.node", [1, 3]), ("due.client", [1, 3]), ("due.stuck", [1])):
            delivered.clear()
            for number in (1, 2, 3):
                await node.publish(subject, number)
            await cluster.advance(11)
            same((subject, delivered), (subject, wanted))
        await cluster.advance(45)
        same([it.kind for it in await node.problems.ls() if it.kind == "handler_stuck"], ["handler_stuck"])


@virtual
async def messages() -> None:
    async with Cluster(1, data=fdn.settings.DataSettings(client_window_bytes=1 << 20)) as cluster:
        await cluster.start("n2", app)
        node, client = cluster[0], cluster.client("n1")
        for sender, receiver in ((node, cluster["n2"]), (client, cluster.client("n2"))):
            async with await receiver.subscribe("price") as prices:
                for price in range(5):
                    await sender.publish("price", price, latest="tea")
                    await cluster.advance(0.1)
                same(((await anext(prices)).payload, prices.superseded, client.superseded), (4, 4, 0))
        await client.cast("echo", 1, latest="tea", copy=False)

        frame, frames = numpy.zeros(100_000, "uint8"), await cluster["n2"].subscribe("camera")
        for number, copy in ((1, True), (2, False), (3, True)):
            frame[:] = number
            await node.publish("camera", frame, copy=copy)
            if not copy:
                await node.flush()
        frame[:] = 4
        same([set((await anext(frames)).payload.tolist()) for _ in range(3)], [{1}, {2}, {3}])

        trades = numpy.rec.array([("ACME", 19.5), ("ZED", 7.25)], dtype=[("symbol", "U4"), ("price", "f8")])
        for sender in (node, client):
            back, text = await sender.call("echo", trades), await sender.call("echo", numpy.array(["tea", "maté"]))
            same((back.symbol.tolist(), back.price.sum(), text.tolist()), (["ACME", "ZED"], 26.75, ["tea", "maté"]))
        same(len(await client.call("echo", bytes(20 << 20), timeout=60)), 20 << 20)


@virtual
async def visitors() -> None:
    """The deaths of scripts end neither the keys nor the locks of a server."""
    async with Cluster() as cluster:
        server = await cluster.start("server", app)
        async with server.lock("report") as lock:
            for name in ("script1", "script2"):
                await (await cluster.start(name, data_dir="")).kv.put(name, "was here")
            await cluster.advance(60)
            for name in ("script1", "script2"):
                cluster.kill(name)
            await cluster.advance(60)
            await server.kv.put("report", "done", guard=lock)


def settings() -> None:
    Path.home().joinpath("new.toml").write_text('[replicas]\nbytes_max = 4096\n[actors]\nactive_bytes_max = "1MiB"\n')
    same(tools.shown(Path.home() / "new.toml").keys(), {"replicas.bytes_max", "actors.active_bytes_max"})
    same(fdn.config_file.load({"name": "n7"}).settings.name, "n7")
    script = "import fdn.cli, fdn.own_process; fdn.own_process.settle_process(); fdn.cli.main()"
    done = subprocess.run([sys.executable, "-c", script, "version"], capture_output=True, text=True, timeout=90)
    same((done.returncode, fdn.__version__ in done.stdout), (0, True))


def handles(node: Any, join: str) -> None:
    same(fdn.AsyncResult(add.delay(2, 3).task_id).get(30), 5)
    later = add.AsyncResult(add.apply_async((1, 1), countdown=3600).id)
    later.revoke()
    same(later.state, "REVOKED")
    with contextlib.suppress(fdn.NotFound):
        raise AssertionError(fdn.AsyncResult("unknown").state)
    Path.home().joinpath("calls.txt").write_text('"Zoë"\n"Åke"\n', encoding="utf-16")
    tools.run(Path.home(), "task", "submit-many", "nobody", "names", "calls.txt", FDN_JOIN=join)
    same(sorted(node.tasks.get(it.id, "nobody").args for it in node.tasks.list("nobody")), [["Zoë"], ["Åke"]])


def bridge(node: Any, join: str) -> None:
    uses = (
        *("tunnel bind=ipc://front.ipc call=pair timeout=inf", "tunnel connect=ipc://back.ipc serve=pair"),
        "req bind=ipc://one.ipc,ipc://two.ipc call=late body=json retries=3 timeout=inf",
        *("pub bind=ipc://pub.ipc publish=news", "sub bind=ipc://sub.ipc subscribe=news"),
        *(
            "push bind=ipc://push.ipc publish=jobs timeout=inf",
            "pull bind=ipc://pull.ipc subscribe=jobs queue=workers timeout=inf",
        ),
    )
    Path.home().joinpath("bridge.conf").write_text("\n".join(uses))
    words = [*tools.FDN, "bridge", "--file", "bridge.conf", "--join", join, "--timeout", "30", "--json"]
    with contextlib.ExitStack() as stack:
        context = zmq.Context()
        stack.callback(context.destroy, 0)

        def socket(kind: int, name: str, verb: str = "connect") -> Any:
            made = context.socket(kind)
            made.rcvtimeo = made.sndtimeo = 30_000
            getattr(made, verb)(f"ipc://{Path.home()}/{name}.ipc")
            return made

        back = socket(zmq.PAIR, "back", "bind")
        process = stack.enter_context(
            subprocess.Popen(words, cwd=Path.home(), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        )
        stack.callback(process.kill)
        process.stdout.readline()
        front = socket(zmq.PAIR, "front")
        front.send_multipart([b"", b"\x00\xff"])
        back.send_multipart([*back.recv_multipart(), b"back"])
        same(front.recv_multipart(), [b"", b"\x00\xff", b"back"])

        one, two, push = socket(zmq.REQ, "one"), socket(zmq.REQ, "two"), socket(zmq.PUSH, "push")
        one.send(b"1")  # both messages wait for their receivers
        push.send(b"early")
        same(one.poll(1000), 0)
        node.serve("late", lambda value: value + 1)
        two.send(b"2")
        pull = socket(zmq.PULL, "pull")
        same((one.recv(), two.recv(), pull.recv()), (b"2", b"3", b"early"))

        pub, sub = socket(zmq.PUB, "pub"), socket(zmq.SUB, "sub")
        sub.subscribe(b"")
        tools.wait_for("an event", lambda: pub.send(b"no topic") or sub.poll(200), 30)
        same(sub.recv_multipart(), [b"no topic"])
        process.terminate()
        for counts in json.loads(process.stdout.readline())["sockets"]:
            same(counts["received"], sum(counts[name] for name in ("sent", "dropped", "refused", "unknown")))
        same(process.wait(60), 0)


if __name__ == "__main__":
    failed = 0
    logging.getLogger().addHandler(logging.NullHandler())  # the failures on purpose

    def attempt(part: Any, *arguments: Any) -> None:
        global failed
        try:
            part(*arguments)
        except Exception:  # the other parts may tell more
            failed += 1
            traceback.print_exc()

    with tempfile.TemporaryDirectory() as scratch:
        clean = tools.environment(Path(scratch))
        os.environ.clear()
        os.environ.update(clean)
        for part in (eager, retries, slow_handlers, messages, visitors, settings):
            attempt(part)
        address = f"tcp://127.0.0.1:{tools.free_ports(1)[0]}"
        os.environ["FDN_JOIN"] = address
        with fdn.sync.Node(
            app, name="n1", bind=address, data_dir=f"{scratch}/data", parts={"streaming": {"reserve_bytes": "1MiB"}}
        ) as node:
            for part in (handles, bridge):
                attempt(part, node, address)
    print(f"{'BROKEN' if failed else 'ok'}: a program of 44a80b53, {failed} parts failed")
    sys.exit(bool(failed))
