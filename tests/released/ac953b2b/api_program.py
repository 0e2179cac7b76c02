"""A program for what ac953b2b added, as its docs show it; exit status 0 or 1, the last line says which."""

import datetime
import json
import logging
import os
import sys
import tempfile
import traceback
import urllib.request
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any

import pydantic
from earlier import cluster as tools
from earlier import load

import fdn
import fdn.sync
import fdn.testing
from fdn.testing import Cluster, virtual

kit = load("api_program")
same, raises = kit.same, kit.raises
app = fdn.App("shop")
logged: list[bool] = []


@app.workflow
async def session(user: str, flow: fdn.Flow) -> list[Any]:
    if not flow.is_replaying:
        logged.append(flow.is_rehearsal)
    begun = await flow.now()
    await flow.sleep_until(begun + datetime.timedelta(seconds=20))
    return [user, round((await flow.now() - begun).total_seconds()), await flow.signal("item")]


@app.task(unique=["header:tenant", "tags"])
async def index(tags: set[int], count: pydantic.PositiveInt = 1) -> int:
    return count


@virtual
async def workflows() -> None:
    async with Cluster(1, app=app) as cluster:
        run = cluster.client().tasks.run(session, "one")
        await run.signal("item", "tea", start=("ann",), reopen=True)
        same(((await run.info()).unread, await run.result(60)), ({"signal item": 1}, ["ann", 20, "tea"]))
        await run.signal("item", "cups", start=("bob",), reopen=True)
        same((await run.result(60), logged), (["bob", 20, "cups"], [False, False]))


@virtual
async def keys_and_switches() -> None:
    class Payments(fdn.Config):
        is_on: Annotated[bool, fdn.option(never_take_back=True)] = True

    async with Cluster(1, app=app) as cluster:
        node, merged = cluster[0], []
        await (await node.submit(index, {0})).result(30)
        for tenant, tags in (("acme", [1, 2]), ("acme", [2, 1]), ("other", [1, 2])):
            with fdn.headers({"tenant": tenant}):
                merged.append((await node.submit("index", tags, after="1h")).is_merged)
        same(merged, [False, True, False])
        await raises(fdn.BadRequest, node.submit(index, {1}, 0))
        same((await node.config(Payments).set(is_on=False, never_take_back=True)).never_take_back, True)


@virtual
async def faults_by_hand() -> None:
    async with Cluster(3, app=app, seed=1) as cluster:
        client = cluster.client(name="web")
        run = await client.submit(index, {1}, after="1h")
        await cluster.advance(20)
        cluster.set_clock("n1", ahead="2d")
        cluster.slow("n1", "n2", "20ms")
        cluster.lossy("n2", "n3", 0.05)
        cluster.slow_disk("n2", "10ms")
        await cluster.advance(10)
        cluster.pause("n2")
        cluster.cut("n1", "n2", one_way=True)
        cluster.crash("n3")
        same([cluster.is_up(name) for name in ("n2", "n3")], [True, False])
        await cluster.recover()
        await cluster.advance(20)
        same(await run.status(), "scheduled")


def faults_by_seed() -> None:
    ends = []

    @fdn.testing.under_faults(seeds=2, kinds=("crash", "cut"), duration=10)
    @virtual
    async def test() -> None:
        async with Cluster(3, app=app) as cluster:
            await cluster.advance(10)
            await cluster.recover()
            ends.append(await (await cluster.client(timeout=60).submit(index, {1})).result(60))

    test()
    same(ends, [1, 1])


def http_workers() -> None:
    port, http = tools.free_ports(2)
    opener, web = urllib.request.build_opener(urllib.request.ProxyHandler({})), fdn.App("web")
    web.stream("orders", "orders.>")

    @web.service("exact")
    async def exact(price: Decimal, places: dict[tuple[int, int], bytes]) -> str:
        return f"{price} {places}"

    def post(path: str, body: Any = None) -> Any:
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        request = urllib.request.Request(
            f"http://127.0.0.1:{http}/v1/{path}", data, {"Content-Type": "application/json"}
        )
        with opener.open(request, timeout=40) as answer:
            return json.loads(answer.read() or "null")

    parts = {"gateway": {"listen": f"127.0.0.1:{http}"}, "streaming": {"reserve_bytes": "1MiB"}}
    with fdn.sync.Node(web, bind=f"tcp://127.0.0.1:{port}", data_dir=str(Path.home() / "data"), parts=parts) as node:
        run, options = node.submit("count", "to be", id="first"), {"parameters": ["text"], "retries": 3}
        for attempt, verb, body in ((1, "error", {"message": "busy", "retry_after_s": 0.1}), (2, "result", 2)):
            job = post("workers/tasks/count?wait_s=30&lease_s=20", options)
            same(
                [job[name] for name in ("id", "attempt", "kwargs", "lease_s")],
                ["first", attempt, {"text": "to be"}, 20],
            )
            same(post(f"runs/{job['run']}/lease", {"done": 1, "total": 2, "message": "half"})["cancelled"], False)
            post(f"runs/{job['run']}/{verb}", body)
        same((run.result(30), post("workers/tasks/count?wait_s=0.1", options)), (2, None))
        node.publish("orders.new", 7, durable=True)
        job = post("workers/events/mail", {"pattern": "orders.>"})
        same(
            [job[name] for name in ("subject", "payload", "stream", "sequence", "attempt")],
            ["orders.new", 7, "orders", 1, 1],
        )
        same(post(f"runs/{job['run']}/result")["cancelled"], False)
        same(post("calls/exact", b'{"price": 19.90, "places": {"[1,2]": "aGk="}}'), "19.90 {(1, 2): b'hi'}")


if __name__ == "__main__":
    failed = 0
    logging.disable(logging.ERROR)  # the failures on purpose
    with tempfile.TemporaryDirectory() as scratch:
        clean = tools.environment(Path(scratch))
        os.environ.clear()
        os.environ.update(clean)
        for part in (workflows, keys_and_switches, faults_by_hand, faults_by_seed, http_workers):
            try:
                part()
            except Exception:  # the other parts may tell more
                failed += 1
                traceback.print_exc()
    print(f"{'BROKEN' if failed else 'ok'}: a program of ac953b2b, {failed} parts failed")
    sys.exit(bool(failed))
