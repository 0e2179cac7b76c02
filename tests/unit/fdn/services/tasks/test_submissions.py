"""A submission takes effect whole, or raises. fdn's own repetition of a submission never raises."""

import asyncio
import contextlib
import datetime

import msgspec
import pytest

import fdn
from fdn.services.tasks.messages import AddTasks, AddTasksOnce
from fdn.services.tasks.part import TasksPart
from fdn.services.tasks.requests import NewTask
from fdn.testing import Cluster, virtual

FAR = 4e9
app = fdn.App("shop")


@app.task(priority=3, unique=["header:tenant"], expires="1h")
async def declared() -> None: ...


@app.task(per="user", ordered=True, priority=2)
async def book(user: str) -> None: ...


@app.task
async def loose(**fields: int) -> dict[str, int]:
    return fields


@app.task(unique=True)
async def report(month: str, context: fdn.Context) -> str:
    return f"{month} {context.headers.get('tenant')}"


@fdn.task_stub(name="book")
async def book_stub(user: str) -> None: ...


def conflict(is_refused):
    return pytest.raises(fdn.Conflict) if is_refused else contextlib.nullcontext()


def face_of(cluster, face):
    return cluster[0] if face == "node" else cluster.client()


faces = pytest.mark.parametrize("face", ["node", "client"])
PAIRS = [
    ({"after": "1d"}, {"after": "1d"}, False),
    ({"at": FAR, "priority": 2, "unique": "a", "expires": 9}, {"at": FAR}, False),
    ({"after": 1}, {}, False),
    ({"after": "1d"}, {"after": 1}, True),
    ({"at": FAR}, {}, True),
    ({}, {"at": FAR}, True),
    ({}, {"priority": 2}, True),
    ({}, {"unique": True}, True),
    ({"unique": "a"}, {"unique": "b"}, True),
    ({"at": FAR}, {"at": FAR - 60}, True),
    ({"at": FAR}, {"at": FAR + 60}, True),
    ({"expires": "1d"}, {"expires": "2d"}, True),
    ({}, {"expires": "2d"}, True),
    ({"expires": 1}, {"expires": 1}, False),
    ({}, {"debounce": 0}, True),
]


@faces
@virtual
async def test_a_known_id_is_a_duplicate_or_a_conflict(face):
    async with Cluster(1, app=app) as cluster:
        tasks = face_of(cluster, face).tasks
        for number, (first, _, _) in enumerate(PAIRS):
            await tasks.submit(f"t{number}", id=1, **first)
        await cluster.advance(2)
        for number, (_, second, is_refused) in enumerate(PAIRS):
            with conflict(is_refused):
                await tasks.submit(f"t{number}", id=1, **second)
        assert len(await tasks.list()) == len(PAIRS)
        for target in ("declared", declared):
            await tasks.submit(target, id=1)

        run = await tasks.submit("order", id=7)
        for name, value, is_refused in [("paid", 1, False), ("paid", 1, False), ("sent", 1, True), ("paid", 2, True)]:
            with conflict(is_refused):
                await run.signal(name, value, id="order-7")
        await run.cancel()
        with pytest.raises(fdn.Conflict, match="is cancelled"):
            await tasks.submit("order", id=7)


@faces
@virtual
async def test_an_option_that_cannot_hold_or_may_be_a_keyword_is_refused(face):
    async with Cluster(1, app=app) as cluster:
        sender = face_of(cluster, face)
        await cluster.advance(1)
        for target in (book, book_stub, "book"):
            with pytest.raises(fdn.BadRequest, match="ordered=True"):
                await sender.submit(target, "ann", priority=1)
        with pytest.raises(fdn.BadRequest, match="kwargs="):
            await sender.submit(loose, id=1)
        assert await sender.tasks.list() == []
        await sender.submit(book, "ann", priority=2)
        assert await (await sender.submit(loose, id=1, kwargs={"id": 2})).result(10) == {"id": 2}


@pytest.mark.parametrize("kind", ["request", "promise", "outbox"])
@virtual
async def test_a_repeated_message_is_no_conflict_after_a_cancellation(kind):
    task = NewTask("a", packed=msgspec.msgpack.encode(((), {})))
    async with Cluster(1, app=app) as cluster:
        part = await cluster[0]._kernel.load(TasksPart)
        for expected in ([], ["row"]):
            once = AddTasksOnce("mail", [task], "shop", expected, ["row"])
            await part._send(once if kind == "outbox" else AddTasks("mail", [task], kind == "promise", "request"))
            await cluster[0].tasks.cancel("a", "mail")
        assert [it.state for it in await cluster[0].tasks.list("mail")] == ["cancelled"]


@pytest.mark.parametrize("place", ["task", "step", "event", "call"])
@virtual
async def test_a_repetition_may_compute_its_times_from_the_clock_again(place):
    jobs, starts, done = fdn.App("jobs"), [], []

    async def remind(number: int, node: fdn.Node) -> None:
        now = cluster.now
        starts.append(now + datetime.timedelta(days=1))
        await node.tasks.submit("remind", id="a", at=starts[-1], expires=now + datetime.timedelta(days=2))
        await node.tasks.submit("remind", id="b", expires=FAR / 2 - now.timestamp())
        if len(starts) == 1:
            await asyncio.sleep(5)
            raise OSError
        done.append(number)

    jobs.task(name="task", retries=1)(remind)
    jobs.service("call")(remind)
    jobs.stream("orders", "event")
    jobs.subscribe("event", durable="reminders")(remind)

    @jobs.workflow
    async def step(flow: fdn.Flow, number: int) -> None:
        await flow.step(remind, number, retries=1)

    async with Cluster(1, app=jobs) as cluster:
        node = cluster[0]
        if place == "call":
            with pytest.raises(fdn.RemoteError):
                await node.call(place, 1, timeout=10)
        await {"event": node.publish, "call": node.call}.get(place, node.submit)(place, 1)
        await cluster.advance(60)
        assert done == [1]
        assert (await node.tasks.get("a")).due_at == pytest.approx(starts[0].timestamp(), abs=0.1, rel=0)


def fetch_in_step(account: str, page: int, node: fdn.sync.Node) -> int:
    return fetch(account, page, node)  # other tests give `fetch` a unique key, which a step cannot keep


def fetch(account: str, page: int, node: fdn.sync.Node) -> int:
    if page < 3:
        node.tasks.submit("fetch", (account, page + 1), unique=account)
    return page


@pytest.mark.parametrize("place", ["loop", "delay", "thread", "process", "step", "client"])
@virtual
async def test_a_task_that_submits_its_own_key_runs_again(place):
    jobs = fdn.App("jobs")
    declare = jobs.task(name="fetch", unique="account", processes=int(place == "process"))
    if place == "step":

        @jobs.workflow(name="fetch")
        async def pages(flow: fdn.Flow, account: str, page: int) -> int:
            return await flow.step(fetch_in_step, account, page)
    elif place in ("thread", "process"):
        declare(fetch)
    else:

        @declare
        async def pages(account: str, page: int) -> int:
            if page < 3 and place == "delay":
                pages.delay(account, page + 1)
            elif page < 3:
                await sender.submit(pages, account, page + 1)
            return page

    async with Cluster(1, app=() if place == "client" else jobs) as cluster:
        sender = face_of(cluster, "client" if place == "client" else "node")
        if place == "client":
            await sender.work(pages)
        await cluster.advance(1)
        await sender.tasks.submit("fetch", ("ann", 1), unique=place in ("thread", "process", "step") and "ann")
        await cluster.advance(30)
        assert [await sender.tasks.run("fetch", it.id).result(1) for it in await sender.tasks.list()] == [3, 2, 1]


@pytest.mark.parametrize("options", [{}, {"per": "user", "fair": True}])
@pytest.mark.parametrize("debounce", [None, 0])
@virtual
async def test_a_merge_brings_its_earlier_start_and_higher_priority(options, debounce):
    jobs, ran = fdn.App("jobs"), []

    @jobs.task(unique=True, slots=1, debounce=debounce, **options)
    async def remind(user: str) -> None:
        ran.append(user)

    async with Cluster(1, app=jobs) as cluster:
        node = cluster[0]
        await node.tasks.pause(remind)
        await cluster.advance(1)
        for user, given in [("a", {}), ("b", {}), ("c", {"after": "7d"}), ("b", {"priority": 1}), ("c", {})]:
            await node.submit(remind, user, **given)
        await node.tasks.resume(remind)
        await cluster.advance(1)
    assert ran == ["b", "a", "c"]


@pytest.mark.parametrize("is_merged", [False, True])
@virtual
async def test_a_task_for_now_does_not_wait_for_a_delayed_one_with_other_headers(is_merged):
    async with Cluster(1, app=app) as cluster:
        with fdn.headers({"tenant": "acme"}):
            late = await cluster[0].submit(report, "May", after="1h")
        with fdn.headers({"tenant": "globex"}):
            if is_merged:
                await cluster[0].submit(report, "May", after="2h")
            assert await (await cluster[0].submit(report, "May")).result(5) == "May globex"
        assert await late.status() == "scheduled"
        await cluster.skip("1h")
        assert await late.result(5) == "May acme"


@pytest.mark.parametrize("kind", ["node", "client", "outbox"])
@virtual
async def test_a_merged_id_finds_its_task_for_as_long_as_that_is_stored(kind):
    async with Cluster(1, app=app) as cluster:
        sender = face_of(cluster, kind)
        part = await cluster[0]._kernel.load(TasksPart)
        await cluster.advance(1)
        first = await sender.submit(report, "May", after="2d")
        if kind == "outbox":
            task = NewTask("given", args=["May"], after_s=2 * 86_400)
            await part.add_once(AddTasksOnce("report", [task], "shop", [], ["row"]))
        else:
            await sender.submit(report, "May", after="2d", id="given")
        await cluster.skip("36h")
        run = sender.tasks.run(report, "given")
        assert (await sender.tasks.get("given")).id == first.id
        assert await run.cancel()
        assert await run.retry()
        assert await run.result(5) == "May None"
        await cluster.skip("3d")
        with pytest.raises(fdn.NotFound):
            await run.info()
        assert not [it for leader in part._leaders() for it in leader._rows.scan("merged", "mergee", 9)]


@virtual
async def test_a_wait_for_a_merged_id_ends_with_its_task():
    async with Cluster(1, app=app) as cluster:
        for id in "abc":
            await cluster[0].submit(report, "May", after=5, id=id)
        assert await asyncio.gather(*(cluster[0].tasks.run(report, it).result(10) for it in "abc")) == ["May None"] * 3


@virtual
async def test_only_a_retry_by_id_runs_an_expired_task(caplog):
    async with Cluster(1) as cluster, cluster.client() as client:
        expired = await client.tasks.submit("remind", expires=1)
        await (await client.tasks.submit("remind", expires="1h")).cancel()
        await cluster.advance(2)
        assert await client.tasks.retry_all(state="cancelled") == 1
        assert "spared 1 expired task" in caplog.text
        assert await expired.retry()


@pytest.mark.parametrize("step", [1, -1])
@pytest.mark.parametrize("values", [({"a": 1, "b": 2}, {"b": 2, "a": 1}), ({0, 8}, {8, 0})], ids=str)
@virtual
async def test_a_repeated_signal_may_have_another_order(values, step):
    async with Cluster(1) as cluster:
        run = await cluster[0].submit("order")
        for value in values[::step]:
            await run.signal("paid", value, id="once")
        with pytest.raises(fdn.Conflict):
            await run.signal("paid", {"a": 2, "b": 1}, id="once")


def test_a_stub_is_no_method():
    with pytest.raises(fdn.ConfigError, match="method"):

        class Shop:
            @fdn.task_stub
            def add(self, number: int) -> None: ...


@virtual
async def test_a_next_page_runs_although_a_service_submits_it():
    jobs, pages = fdn.App("jobs"), []

    @jobs.task(unique="account")
    async def sync(account: str, page: int, node: fdn.Node) -> None:
        pages.append(page)
        if page < 3:
            await node.call("next", page + 1)

    @jobs.service("next")
    async def submit_next(page: int) -> None:
        sync.delay("ann", page)

    async with Cluster(1, app=jobs) as cluster:
        await cluster[0].submit(sync, "ann", 1)
        await cluster.advance(10)
    assert pages == [1, 2, 3]


@pytest.mark.parametrize(
    ("error", "given", "seconds"),
    [(None, {}, [0]), (None, {"after": 60}, [0, 61]), (OSError(), {}, [0, 1]), (fdn.RetryAfter(30), {}, [0, 30])],
    ids=["running", "delayed", "backoff", "pause"],
)
@virtual
async def test_a_submission_keeps_its_start_beside_a_task_that_has_begun(error, given, seconds):
    jobs, starts = fdn.App("jobs"), []

    @jobs.task(unique=True, retries=1, backoff="1h", backoff_max="1h")
    async def sync() -> None:
        starts.append(asyncio.get_running_loop().time())
        if error and len(starts) == 1:
            raise error
        await asyncio.sleep(5)

    async with Cluster(1, app=jobs) as cluster:
        await cluster.advance(2)
        await cluster[0].submit(sync)
        await cluster.advance(1)
        await cluster[0].submit(sync, **given)
        await cluster.advance(100)
    assert [round(it - starts[0]) for it in starts] == seconds


@faces
@virtual
async def test_a_merged_id_is_known_while_its_task_is_stored(face):
    async with Cluster(1, app=app) as cluster:
        tasks = face_of(cluster, face).tasks
        await cluster.advance(1)
        await tasks.submit(report, ("May",), unique="key", after=5, id="first")
        for _ in range(2):
            assert (await tasks.submit(report, ("June",), unique="key", priority=1, id="merged")).id == "first"
            await cluster.advance(10)
        for month, priority in [("July", 1), ("June", 2)]:
            with pytest.raises(fdn.Conflict):
                await tasks.submit(report, (month,), unique="key", priority=priority, id="merged")
        assert len(await tasks.list()) == 1


@pytest.mark.parametrize("option", ["unique", "debounce", "expires"])
@virtual
async def test_an_option_that_may_be_a_keyword_of_the_function_is_refused(option):
    async with Cluster(1, app=app) as cluster:
        node = cluster[0]
        with pytest.raises(fdn.BadRequest, match=f"{option}= may be an option of submit"):
            await node.submit(loose, **{option: 60})
        assert await (await node.submit(loose, kwargs={option: 60})).result() == {option: 60}
        assert await (await node.submit(loose, kwargs={}, **{option: 60})).result(100) == {}


@virtual
async def test_an_actor_submits_with_the_options_of_a_node():
    jobs = fdn.App("jobs")

    @jobs.actor("clerk")
    class Clerk:
        state: int

        def order(self, me: fdn.ActorContext, apart: bool) -> str:
            return me.submit(loose, kwargs={} if apart else None, unique=True, after=5)

    async with Cluster(1, app=app) as cluster:
        clerk = (await cluster.start("office", jobs)).actor(Clerk, "a")
        with pytest.raises(fdn.BadRequest, match="may be an option of submit"):
            await clerk.order(False)
        ids = [await clerk.order(True), await clerk.order(True)]
        await cluster.advance(1)
        assert [await cluster[0].tasks.run(loose, it).result() for it in ids] == [{}, {}]
        assert (await cluster[0].tasks.counts(loose))[0].succeeded == 1
