"""A program for what ae4fae5b added, as its docs show it; exit status 0 or 1, the last line says which."""

import asyncio
import contextlib
import datetime
import json
import logging
import os
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pydantic
import zmq
from earlier import cluster as tools
from earlier import load

import fdn
import fdn.sync
import fdn.testing
from fdn.testing import Cluster, virtual

kit = load("api_program")
same, raises = kit.same, kit.raises
hooked: list[Any] = []
warned: list[str] = []
received: list[Any] = []


class Hook(fdn.Interceptor):
    def on_run(self, run: fdn.FunctionRun) -> Iterator[None]:
        yield
        if run.name == "add":
            hooked.append((dict(run.arguments), run.result, run.is_last_attempt))


class Warnings(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        warned.append(record.getMessage().rpartition("[fdn warning ")[2].rstrip("]"))


class Patch(pydantic.BaseModel):
    name: str | None = None
    note: str | None = None


app = fdn.App("shop", interceptors=[Hook()])
app.stream("orders", "orders.>")


@app.task(retries=0)
def add(x: int, y: int) -> int:
    return x + y


@app.task(retries=0)
def fail() -> None:
    raise ValueError("on purpose")


@app.task
async def double(x: int) -> int:
    return await add.delay(x, x).aget(30)


@app.service("shop")
class Shop:
    async def note(self, value: Any) -> None:
        received.append(value)

    async def price(self, item: str, count: int = 1) -> int:
        return 3 * count

    async def patch(self, value: Patch, file: Path) -> list[Any]:
        return [value.model_dump(exclude_unset=True), file.suffix]

    async def caller(self, context: fdn.Context) -> str:
        return context.caller


def eager() -> None:
    with fdn.testing.eager_tasks() as tasks:
        handle = add.apply_async((2,), {"y": 3}, countdown=60, expires=90, priority=2, task_id="one")
        same(
            (handle.id, handle.get(), handle.state, handle.ready(), handle.successful()),
            ("one", 5, "SUCCESS", True, True),
        )
        same((fail.delay().failed(), type(fail.delay().get(propagate=False))), (True, ValueError))
    same([(it.name, it.args, it.after_s, it.priority, it.result) for it in tasks[:1]], [("add", (2,), 60.0, 2, 5)])
    same(hooked, [({"x": 2, "y": 3}, 5, True)])
    with fdn.testing.eager_tasks(propagate=True), contextlib.suppress(ValueError):
        fail.delay()
        raise AssertionError("no ValueError")


@virtual
async def strict_and_warnings() -> None:
    wrong = {"item": "tea", "cuont": 2}
    async with Cluster(1, app=app) as cluster:
        warned.clear()
        same((await cluster[0].call("shop.price", wrong), warned), (3, ["unknown_argument"]))
        same(
            await cluster.client().call("shop.patch", {"value": Patch(note=None), "file": Path("a.txt")}),
            [{"note": None}, ".txt"],
        )
        await cluster[0].submit(add, 1, 1, id="one", after="1h")
        error = await raises(fdn.Error, cluster.client(strict=True).submit(add, 1, 1, id="one", after="1h", priority=5))
        same(error.facts["warning"], "task_id_reused")
        await cluster.client(strict=True, warnings_off=["task_id_reused"]).submit(
            add, 1, 1, id="one", after="1h", priority=5
        )
    async with Cluster(1, app=app, strict=True) as cluster:
        same((await raises(fdn.BadRequest, cluster[0].call("shop.price", wrong))).facts["warning"], "unknown_argument")
    async with Cluster(1, app=app, strict=True, warnings_off=["unknown_argument"]) as cluster:
        warned.clear()
        same((await cluster[0].call("shop.price", wrong), warned), (3, []))


@virtual
async def clients() -> None:
    async with Cluster(1) as cluster:
        await cluster.start("n2", app)
        node, client = cluster[0], cluster.client("n1")
        for kv in (node.kv, client.kv):
            await kv.put("price/tea", "4")
            rows, typed = await kv.list("price/"), await kv.list("price/", returns=int)
            deleted = await kv.delete("price/", prefix=True)
            same((len(rows), typed, typed.revision, deleted.count), (1, {"price/tea": 4}, rows.revision, 1))
            async with contextlib.aclosing(kv.watch("price/", since=rows.revision + 1)) as changes:
                same((await anext(changes)).revision, deleted.revision)
        await client.cast_many("shop.note", list(range(100)))
        await cluster.advance(1)
        same(received, list(range(100)))

        async def slowly(event: Any) -> None:
            await asyncio.sleep(event.payload["wait"])
            order.append(event.payload["wait"])

        order: list[int] = []
        news = await client.subscribe("news", slowly, concurrency=4, ordered_by="user")
        for user, wait in (("ann", 3), ("ann", 1), ("bob", 2)):
            await node.publish("news", {"user": user, "wait": wait})
        await news.drain()
        same((order, news.pending, news.dropped), ([2, 3, 1], 0, 0))

        revision = await client.kv.put("here/web", "1", ephemeral=True)
        await client.kv.cas("here/web", "2", revision=revision, ephemeral=True)
        same(await client.kv.update("here/web", int, lambda count: count + 1), 3)
        await client.close()
        same(await node.kv.get("here/web"), None)

        direct = cluster.client("n1", direct=True)
        for _ in range(30):  # the second connection opens in the background
            caller = await direct.call("shop.caller")
            await cluster.advance(1)
        same((await cluster.client("n1").call("shop.caller"), caller), (node.node_id, cluster["n2"].node_id))


def delay(node: Any, join: str) -> None:
    eta = datetime.datetime.now(datetime.UTC) + datetime.timedelta(hours=1)
    same((add.delay(2, y=3).get(30), double.delay(4).get(30)), (5, 8))
    later = add.apply_async((1, 1), eta=eta, task_id="later")
    same((later.state, later.ready(), node.tasks.run(add, "later").info().scheduled_at > 0), ("PENDING", False, True))
    script = "from api_program import add; print(add.delay(20, 22).get(30))"  # a process without a node
    done = subprocess.run(
        [sys.executable, "-c", script], env=os.environ | {"FDN_JOIN": join}, capture_output=True, timeout=90
    )
    same(done.stdout + done.stderr, b"42\n")


def commands(node: Any, join: str) -> None:
    def run(*words: str) -> str:
        return tools.run(Path.home(), *words, FDN_JOIN=join)

    run("quorum", "put", "carts", "4711", "apples", "--replicas", "n1", "-w", "1")
    same(run("quorum", "get", "carts", "4711", "--replicas", "n1", "--raw"), "apples")
    report = json.loads(
        run("soak", "--duration", "2s", "--rate", "10", "--bind", f"tcp://127.0.0.1:{tools.free_ports(1)[0]}", "--json")
    )
    same([report[name] for name in ("lost", "doubled", "unfinished")], [0, 0, 0])


def bridge(node: Any, join: str) -> None:
    uses = {
        "req": "req",
        "caller": "req call=greet body=text",
        "dealer": "dealer call=shop.price body=json",
        "rep": "rep serve=greet body=text",
        "router": "router work=count envelope=id body=json",
        "pub": "pub body=json",
        "sub": "sub subscribe=news.> body=json",
        "push": "push publish=orders.new durable=true",
        "pull": "pull subscribe=orders.new queue=packers durable=true",
    }
    Path.home().joinpath("bridge.conf").write_text(
        "".join(f"{use} bind=ipc://{name}.ipc\n" for name, use in uses.items())
    )
    words = [*tools.FDN, "bridge", "--file", "bridge.conf", "--join", join, "--timeout", "30", "--json"]
    with contextlib.ExitStack() as stack:
        process = stack.enter_context(
            subprocess.Popen(words, cwd=Path.home(), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        )
        stack.callback(process.kill)
        same(len(json.loads(process.stdout.readline())["sockets"]), len(uses))
        context, own = zmq.Context(), {}
        stack.callback(context.destroy, 0)
        for name, use in uses.items():
            own[name] = context.socket(getattr(zmq, use.split()[0].upper()))
            own[name].rcvtimeo = own[name].sndtimeo = 30_000
            own[name].connect(f"ipc://{Path.home()}/{name}.ipc")
        own["sub"].subscribe("news.")

        def ask(request: str) -> list[str]:
            own["req"].send_string(request)
            return own["req"].recv_string().split()

        revision = ask("fdn.kv.put color red")[1]
        same(ask("fdn.kv.get color"), ["ok", revision, "red"])
        same((ask("fdn.kv.cas color 0 blue")[:2], ask("fdn.kv.del color")), (["fdn.error", "conflict"], ["ok", "1"]))
        token = ask("fdn.lock.acquire report")[1]
        for request in (
            *(
                f"fdn.lock.{verb} report {token} {rest}".strip()
                for verb, rest in (("check", ""), ("put", "state half"), ("release", ""))
            ),
            *(
                "fdn.barrier.wait start 1",
                "fdn.quorum.put carts n1 one pears",
                "fdn.task.submit nobody 1",
                "fdn.stream.publish orders.old 1",
            ),
        ):
            same((request, ask(request)[0]), (request, "ok"))
        same((ask("fdn.quorum.get carts n1 one"), node.kv.get("state").value), (["ok", "pears"], b"half"))

        own["caller"].send(b"Ada")
        own["rep"].send(b"Hello, " + own["rep"].recv())
        same(own["caller"].recv(), b"Hello, Ada")
        own["dealer"].send_multipart([b"7", b"", b'{"item": "tea", "count": 2}'])
        same(own["dealer"].recv_multipart(), [b"7", b"", b"6"])
        run = node.submit("count", "to be")
        *envelope, body = own["router"].recv_multipart()
        own["router"].send_multipart([*envelope, b"2"])
        same((body, run.result(30)), (b'"to be"', 2))
        own["push"].send(b"parcel")
        same(own["pull"].recv(), b"parcel")
        tools.wait_for("an event", lambda: own["pub"].send_multipart([b"news.eu", b"[1]"]) or own["sub"].poll(200), 30)
        same(own["sub"].recv_multipart(), [b"news.eu", b"[1]"])
        process.terminate()
        same(
            (
                sorted(json.loads(process.stdout.readline())["sockets"][0].keys() & {"received", "sent", "dropped"}),
                process.wait(60),
            ),
            (["dropped", "received", "sent"], 0),
        )


if __name__ == "__main__":
    failed = 0
    logging.getLogger().addHandler(logging.NullHandler())  # the failures on purpose
    logging.getLogger("fdn.warnings").addHandler(Warnings())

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
        for part in (eager, strict_and_warnings, clients):
            attempt(part)
        address = f"tcp://127.0.0.1:{tools.free_ports(1)[0]}"
        os.environ["FDN_JOIN"] = address
        with fdn.sync.Node(
            app, name="n1", bind=address, data_dir=f"{scratch}/data", parts={"streaming": {"reserve_bytes": "1MiB"}}
        ) as node:
            for part in (delay, commands, bridge):
                attempt(part, node, address)
    print(f"{'BROKEN' if failed else 'ok'}: a program of ae4fae5b, {failed} parts failed")
    sys.exit(bool(failed))
