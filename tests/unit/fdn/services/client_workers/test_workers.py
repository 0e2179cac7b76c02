"""Clients as task workers and durable consumers, in virtual time."""

import asyncio
import contextlib
import datetime

import msgspec
import pytest

import fdn
from fdn.client.handlers import Handler
from fdn.client.serving import ServedName
from fdn.client.streams import ClientService
from fdn.keys.authorized import AuthorizedKey
from fdn.keys.key_files import KeyFolder
from fdn.keys.rules import Rule
from fdn.services.tasks.face.definition import define_task
from fdn.settings import DataSettings
from fdn.testing import Cluster, until, virtual
from fdn.transports.zmq.keypair import new_keypair
from tests.unit.fdn.threads import in_finished_thread

ORDERS = {"orders": {"subjects": "orders.>"}}


class Parcel(msgspec.Struct, rename="camel"):
    sent_at: datetime.datetime


def task(**options):
    return fdn.App("worker").task(**options)


async def thin(client, to, handler, options=None):
    """Subscribe as a client in another language does, with plain values."""
    service = ServedName("thin", client._core.new_number(), handler=Handler("thin", handler))
    service.name, service.offer_body, service.replies_if_cancelled = to, options, True
    return ClientService(client, await client._run_steps(client._operations.offer(service)))


async def vanish(client, channels=("coordination", "data")):
    """End a client without a word, as SIGKILL does."""
    client._core.reconnects = False
    for channel in channels:
        client._sockets._close_socket(channel, None, 0)


@virtual
async def test_a_client_runs_typed_tasks_and_steps_with_progress_and_headers():
    go, app = asyncio.Event(), fdn.App("shop")

    @task()
    async def ship(parcel: Parcel, me: fdn.TaskContext, context: fdn.Context) -> Parcel:
        me.progress(1, 2, f"{me.id} {me.attempt} {context.headers.get('tenant')}")
        await go.wait()
        return Parcel(parcel.sent_at + datetime.timedelta(days=1))

    @app.workflow
    async def order(flow: fdn.Flow, parcel: Parcel) -> Parcel:
        return await flow.child("ship", parcel)

    parcel, later = (Parcel(datetime.datetime(2030, 1, day, tzinfo=datetime.UTC)) for day in (1, 2))
    async with Cluster(3, app=app) as cluster:
        await cluster.client(1).work(ship)
        with fdn.headers({"tenant": "acme"}):
            run = await cluster[0].submit(ship, parcel, id="a")
        await cluster.advance(2)
        info, [counts] = await run.info(), await cluster[0].tasks.counts("ship")
        assert (info.state, info.progress.message, counts.nodes, counts.slots) == ("running", "a 1 acme", ["n2"], 128)
        go.set()
        assert await run.result(10) == later
        assert await (await cluster[0].submit(order, parcel)).result(10) == later


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("worker", ["node", "client"])
@pytest.mark.parametrize("source", ["loop", "thread"])
@pytest.mark.parametrize("state", ["succeeded", "failed"])
@virtual
async def test_the_progress_just_before_a_runs_end_is_stored(worker, source, state):
    app = fdn.App("worker")

    @app.task(retries=0)
    async def count(me: fdn.TaskContext) -> None:
        me.progress(1, 2)
        await asyncio.sleep(1)
        in_finished_thread(me.progress, 2, 2) if source == "thread" else me.progress(2, 2)
        if state == "failed":
            raise ValueError("too many")

    async with Cluster(1, app=app if worker == "node" else ()) as cluster:
        if worker == "client":
            await cluster.client().work(count)
        run = await cluster[0].submit(count)
        await cluster.advance(5)
        info = await run.info()
        assert (info.state, info.progress.done) == (state, 2)


@virtual
async def test_retries_no_retry_validation_errors_and_timeouts_hold_as_on_a_node():
    @task(retries=2, backoff=datetime.timedelta(seconds=1), no_retry=KeyError, timeout="5s")
    async def risky(how: str, me: fdn.TaskContext) -> object:
        if how == "slow":
            await asyncio.sleep(60)
        if how == "final":
            raise KeyError(how)
        if how == "always" or me.attempt < 2:
            raise fdn.Overloaded(how)
        return object() if how == "unsendable" else me.attempt

    async with Cluster(1) as cluster:
        await cluster.client().work(risky)
        assert await (await cluster[0].submit("risky", "once")).result(60) == 2
        for how, kind, attempts in (
            ("always", fdn.Overloaded, 3),
            ("final", fdn.RemoteError, 1),
            ("slow", fdn.DeadlineExceeded, 3),
            ("unsendable", fdn.BadRequest, 2),
            (7, fdn.BadRequest, 1),
        ):
            run = await cluster[0].submit("risky", how)
            with pytest.raises(kind):
                await run.result(60)
            assert ((await run.info()).state, (await run.info()).attempts) == ("failed", attempts), how


@pytest.mark.parametrize(
    "options", [{"no_retry": fdn.DeadlineExceeded}, {"no_retry": Exception}, {"retry_on": KeyError}]
)
@virtual
async def test_a_timeout_that_the_options_exclude_is_not_retried(options):
    @task(retries=2, timeout="5s", **options)
    async def slow() -> None:
        await asyncio.sleep(60)

    async with Cluster(1) as cluster:
        await cluster.client().work(slow)
        run = await cluster[0].submit("slow")
        with pytest.raises(fdn.DeadlineExceeded):
            await run.result(60)
        assert ((await run.info()).state, (await run.info()).attempts) == ("failed", 1)


@pytest.mark.long
@virtual
async def test_limits_hold_over_workers_and_until_a_cancelled_run_has_stopped():
    running, most, release = [], [0], asyncio.Event()

    async def stubborn(call):
        running.append(call["id"])
        most[0] = max(most[0], len(running))
        while not release.is_set():
            with contextlib.suppress(asyncio.CancelledError):
                await release.wait()
        running.remove(call["id"])
        return call["kwargs"]["user"]

    async with Cluster(3) as cluster:
        for node in (0, 0, 1):
            await thin(cluster.client(node), "fdn.task.mail", stubborn, {"concurrency": 2, "per": "user", "slots": 1})
        runs = [await cluster[0].submit("mail", user="ann", id=it) for it in "abcd"]
        await cluster.advance(2)
        await runs[0].cancel()
        await cluster.advance(15)
        assert sorted(running) == ["a", "b"]
        assert [it.kind for it in await cluster[0].problems.ls()] == ["thread_blocked"]
        release.set()
        assert [await run.result(10) for run in runs[1:]] == ["ann"] * 3
        assert most == [2]


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize(("end", "crashes"), [("vanish", 1), ("freeze", 1), ("close", 0), ("kill its node", 1)])
@virtual
async def test_a_run_goes_to_another_worker(end, crashes):
    begun = []

    @task()
    async def stuck() -> int:
        begun.append(None)
        return len(begun) if len(begun) > 1 else await asyncio.Future()

    async with Cluster(3) as cluster:
        first = cluster.client(2)
        await first.work(stuck)
        run = await cluster[0].submit(stuck)
        await until(lambda: begun, "the task runs")
        if end == "close":
            await first.close()
        elif end == "kill its node":
            cluster.kill(2)
        else:  # the heartbeats end only the `coordination` connection of a frozen process
            await vanish(first, ("coordination",) if end == "freeze" else ("coordination", "data"))
        if end != "kill its node":
            await cluster.advance(5)
            assert (await cluster[0].tasks.counts("stuck"))[0].nodes == []
            await cluster.client(2).work(stuck)
        assert await run.result(60) == 2
        assert ((await run.info()).crashes, (await run.info()).attempts) == (crashes, 1)


@virtual
async def test_a_withdrawn_worker_finishes_its_run_while_its_successor_works():
    go = asyncio.Event()

    @task(slots=1)
    async def job(waits: bool) -> bool:
        return await go.wait() if waits else False

    async with Cluster(1) as cluster:
        old = await cluster.client().work(job)
        long = await cluster[0].submit(job, True)
        await until(lambda: old.running, "the task runs")
        await old.withdraw()
        await cluster.client().work(job)
        assert await (await cluster[0].submit(job, False)).result(5) is False
        go.set()
        assert await long.result(5) is True


@pytest.mark.parametrize("size", [100_000, 3_000_000])
@virtual
async def test_the_node_cuts_and_joins_large_values(size):
    @task()
    async def double(data: bytes) -> bytes:
        return data * 2

    data = bytes(range(250)) * (size // 250)
    request = {"name": "double", "tasks": [{"id": "a", "args": [data]}]}
    async with Cluster(1, data=DataSettings(frame_bytes_max=2**20)) as cluster:
        client, get = cluster.client(), {"name": "double", "id": "a", "wait_s": 4}
        await client.work(double)
        if size < 2**20:
            assert await client.call("fdn.task.submit", request) == ["a"]
            answer = await client.call("fdn.task.get", get)
        else:
            packed = msgspec.msgpack.encode(request)
            pieces = [packed[at : at + 500_000] for at in range(0, len(packed), 500_000)]
            assert await client.call("fdn.task.submit", items=pieces) == ["a"]
            answer = msgspec.msgpack.decode(b"".join([it async for it in client.stream("fdn.task.get", get)]))
        assert answer["result"] == data * 2


@virtual
async def test_a_wrong_offer_is_refused():
    app = fdn.App("shop")

    @app.workflow(name="mine")
    async def mine(flow: fdn.Flow) -> None: ...

    async with Cluster(1, app=app, streams=ORDERS) as cluster:
        client = cluster.client()
        for to, options, kind, text in (
            ("fdn.task.a", {"retires": 3}, fdn.BadRequest, "did you mean retries"),
            ("fdn.task.a", {"processes": 2}, fdn.BadRequest, "no option 'processes'"),
            ("fdn.task.a", {"slots": 0}, fdn.BadRequest, "slots"),
            ("fdn.task.a", {"per": 0}, fdn.BadRequest, "per"),
            ("fdn.task.a", {"rate": "often"}, fdn.ConfigError, "rate"),
            ("fdn.task.a", [1], fdn.BadRequest, "does not fit"),
            ("fdn.task.a b", None, fdn.BadRequest, "not a task's name"),
            ("fdn.task.mine", None, fdn.Conflict, "is a workflow of node"),
            ("fdn.durable.g", None, fdn.BadRequest, "no pattern"),
            ("fdn.durable.g", {"pattern": "orders.>", "order_by": "id"}, fdn.BadRequest, "did you mean ordered_by"),
            ("fdn.durable.g", {"pattern": "nothing.>"}, fdn.NotFound, "stream"),
        ):
            with pytest.raises(kind, match=text):
                await thin(client, to, lambda call: None, options)


@virtual
async def test_a_consumer_gets_events_in_order_with_retries_and_through_a_crash():
    seen = []

    async def handle(event):
        seen.append((event["payload"], event["attempt"]))
        if seen[-1] == (1, 1):
            raise ValueError("not yet")
        if seen[-1][0] == 2:
            await asyncio.Future()

    options = {"pattern": "orders.>", "retries": 1, "concurrency": 4}
    async with Cluster(1, streams=ORDERS) as cluster:
        for number in range(4):
            await cluster[0].publish("orders.paid", number, key="ann")
        crashes_max = cluster[0].settings.section("consumers").crashes_max
        for _ in range(crashes_max + 1):
            await thin(client := cluster.client(), "fdn.durable.billing", handle, options)
            await cluster.advance(5)
            await vanish(client)
        assert [it for it, _ in seen] == [0, 1, 1, *[2] * crashes_max, 3]
        dead = await cluster.client().call("fdn.stream.dead.ls", {"stream": "orders"}, channel="coordination")
        assert ["vanished" in it["error"] for it in dead["letters"]] == [True]


@virtual
async def test_a_consumer_sets_the_pause_before_its_retry():
    attempts = []

    def handle(event):
        attempts.append(event["attempt"])
        raise fdn.Error("busy", retry_after_s=60)

    async with Cluster(1, streams=ORDERS) as cluster:
        await cluster[0].publish("orders.paid", 1)
        await thin(cluster.client(), "fdn.durable.billing", handle, {"pattern": "orders.>", "retries": 1})
        for expected in ([1], [1, 2]):
            await cluster.advance(50)
            assert attempts == expected


@virtual
async def test_a_consumer_outlasts_its_stream_but_not_its_group():
    seen = []
    async with Cluster(1) as cluster:
        node = cluster[0]
        await node.streams.create("orders", "orders.>")
        await thin(cluster.client(), "fdn.durable.g", lambda it: seen.append(it["payload"]), {"pattern": "orders.>"})
        await node.streams.delete("orders")
        await cluster.advance(5)
        await node.streams.create("orders", "orders.>")
        await node.publish("orders.paid", 1)
        await cluster.advance(5)
        await node.ask(node.id, "fdn.stream.group.delete", {"stream": "orders", "group": "g"})
        await node.publish("orders.paid", 2)
        await cluster.advance(5)
        assert seen == [1]


@virtual
async def test_a_worker_needs_its_permission_and_no_other(tmp_path):
    folder, files = KeyFolder(tmp_path), {}
    folder.init()
    for role, name in (("node", "n1"), ("client", "guest")):
        public, secret = new_keypair()
        files[name] = str(folder.issue(AuthorizedKey(role, name, public), secret))
    for rule in ("serve fdn.task.mine", "call fdn.task.mine", "subscribe orders.eu.>"):
        folder.set_rule(Rule.parse(f"allow guest {rule}"))
    async with Cluster(1, key_file=files["n1"], streams=ORDERS) as cluster:
        client = cluster.client(key_file=files["guest"])
        await thin(client, "fdn.task.mine", lambda call: call["args"][0] + 1)
        await thin(client, "fdn.durable.eu", lambda event: None, {"pattern": "orders.eu.>"})
        await client.call("fdn.task.submit", {"name": "mine", "tasks": [{"id": "a", "args": [1]}]})
        assert await cluster[0].tasks.run("mine", "a").result(5) == 2
        for denied in (
            thin(client, "fdn.task.other", lambda call: None),
            thin(client, "fdn.durable.all", lambda event: None, {"pattern": "orders.>"}),
            client.call("fdn.task.submit", {"name": "other", "tasks": []}),
            client.call("fdn.task.get", {"name": "mine", "id": "a"}),
        ):
            with pytest.raises(fdn.Denied):
                await denied


@virtual
async def test_every_request_drops_the_white_space_around_an_id():
    async with Cluster(1) as cluster:
        client = cluster.client()

        async def ask(verb, **fields):
            return await client.call(f"fdn.task.{verb}", {"name": "mail", **fields}, channel="coordination", timeout=60)

        assert await ask("submit", tasks=[{"id": " a "}]) == await ask("cancel", ids=[" a "]) == ["a"]
        assert [(it["id"], it["state"]) for it in await ask("wait", ids=[" a "])] == [("a", "cancelled")]


@contextlib.contextmanager
def blocked(client):
    """Keep a client from reading and writing, as a blocked event loop does. Its connections live."""
    descriptors = [it for wire in client._sockets._open.values() for it in wire.descriptors]
    client._is_pumping = True
    for descriptor in descriptors:
        client._unwatch(descriptor)
    yield
    for descriptor in descriptors:
        client._watch(descriptor)
    client._is_pumping = False
    client._pump_all()


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("timeout", [0.2, 60])
@virtual
async def test_runs_that_a_blocked_worker_has_not_begun_go_elsewhere_and_cost_no_attempt(timeout):
    ran = []

    def mail_by(who):
        @task(name="mail", timeout=timeout)
        async def mail(number: int, me: fdn.TaskContext) -> None:
            ran.append((number, who, me.attempt))

        return mail

    async with Cluster(2) as cluster:
        stuck = cluster.client(0)
        await stuck.work(mail_by("stuck"))
        await cluster.client(1).work(mail_by("free"))
        await cluster.advance(1)
        with blocked(stuck):
            runs = [await cluster[0].submit("mail", it) for it in range(8)]
            for run in runs:
                await run.result(5)
        await cluster.advance(5)
        assert sorted(ran) == [(it, "free", 1) for it in range(8)]
        assert [(await run.info()).crashes for run in runs] == [0] * 8
        for run in [await cluster[0].submit("mail", it) for it in range(8)]:
            await run.result(5)
        assert "stuck" in {who for _, who, _ in ran}


@virtual
async def test_a_run_that_has_begun_stays_with_its_blocked_worker():
    begun, go = [], asyncio.Event()

    @task()
    async def long() -> int:
        begun.append(None)
        await go.wait()
        return len(begun)

    async with Cluster(1) as cluster:
        await (stuck := cluster.client()).work(long)
        run = await cluster[0].submit(long)
        await until(lambda: begun)
        await cluster.client().work(long)
        with blocked(stuck):
            await cluster.advance(20)
        go.set()
        assert await run.result(5) == 1


@pytest.mark.parametrize(("other_node", "pause_s"), [(0, 0.2), (1, 3)])
@virtual
async def test_calls_go_around_a_blocked_client_and_wait_if_all_are_blocked(other_node, pause_s):
    async with Cluster(2) as cluster:
        stuck, free = cluster.client(0), cluster.client(other_node)
        await stuck.serve("who", lambda: "stuck")
        await free.serve("who", lambda: "free")
        with blocked(stuck):
            await cluster.advance(pause_s)
            assert [await cluster[it % 2].call("who") for it in range(6)] == ["free"] * 6
            with blocked(free):
                await cluster.advance(3)
                waiting = asyncio.ensure_future(cluster[0].call("who", timeout=30))
                await cluster.advance(3)
        assert await waiting in ("stuck", "free")
        await cluster.advance(3)
        assert {await cluster[0].call("who") for _ in range(8)} == {"stuck", "free"}


@pytest.mark.long
@virtual
async def test_a_worker_that_one_node_refuses_returns_to_a_node_that_takes_it():
    app = fdn.App("shop")

    @app.task(name="resize", slots=1)
    async def on_node() -> str:
        await asyncio.sleep(1)
        return "node"

    @task()
    async def resize() -> str:
        return "client"

    async with Cluster(1, app=app) as cluster:
        await cluster.start("n2", fdn.App("empty"))
        await cluster.settle()
        await cluster.client(1).work(resize)
        await cluster.advance(20)
        await cluster.stop("n2")
        await cluster.advance(5)
        await cluster.start("n3", fdn.App("empty"))
        await cluster.advance(90)
        runs = [await cluster[0].submit("resize") for _ in range(4)]
        assert "client" in [await run.result(30) for run in runs]


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("option", ["per", "unique"])
@pytest.mark.parametrize("key", ["header:tenant", "from", "user-id"])
@virtual
async def test_a_worker_takes_a_header_or_any_parameter_name_as_its_key(option, key):
    begun = []

    async def run(body):
        begun.append(body["args"])
        await asyncio.sleep(60)

    options = {"per": key, "concurrency": 1} if option == "per" else {"unique": [key]}
    async with Cluster(1) as cluster:
        await thin(cluster.client(), "fdn.task.job", run, {"parameters": ["from", "to"], **options})
        await cluster.advance(5)
        for value in "aab":
            values = {"header:tenant": "", "from": "", "user-id": "", key: value}
            with fdn.headers({"tenant": values["header:tenant"]}):
                await cluster[0].submit("job", values["from"], delay=1, **{"user-id": values["user-id"]})
        await cluster.advance(5)
        assert len(begun) == 2


@virtual
async def test_a_client_works_with_every_option_that_needs_no_process():
    minute = datetime.timedelta(minutes=1)
    combinations = [
        {"retries": 1, "backoff": minute, "backoff_max": "1h", "no_retry": KeyError, "priority": 1, "keep": minute},
        {"timeout": minute, "soft_timeout": 30, "expires": minute, "threads": 2, "rate": "9/s", "shared": "api"},
        {"per": "header:tenant", "concurrency": 1, "key_rate": "9/s", "ordered": True, "fair": True, "slots": 2},
        {"unique": ("n", "header:tenant"), "debounce": 1, "retries": 1, "retry_on": OSError},
        {"cron": "0 3 * * *", "timezone": "Europe/Berlin"},
        {"every": minute},
    ]
    untried = set(define_task.__kwdefaults__).difference(*combinations)
    assert untried == {"name", "processes", "memory", "recycle_after"}
    async with Cluster(1) as cluster, cluster.client() as client:
        for number, options in enumerate(combinations):
            await client.work(task(name=f"job{number}", **options)(lambda n=0: n + 1))
            assert await (await client.submit(f"job{number}", 1)).result(30) == 2


@virtual
async def test_a_task_on_a_client_reads_its_priority_and_its_times():
    @task()
    async def describe(me: fdn.TaskContext) -> tuple[int, float, float]:
        return me.priority, me.submitted_at, me.start_at

    async with Cluster(1) as cluster:
        await cluster.client().work(describe)
        at = 1_000_000_000.0
        run = await cluster[0].submit(describe, priority=3, at=at)
        assert await run.result(10) == (3, (await run.info()).submitted_at, at)
