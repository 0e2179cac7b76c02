"""Submissions and calls with different headers never share a result."""

import asyncio

import msgspec
import pytest

import fdn
from fdn.services.actors.call_deduplication import KeptReplies
from fdn.services.actors.messages import ActorCall, KeptReply
from fdn.services.actors.settings import ActorSettings
from fdn.services.tasks.decisions.unique_keys import QUEUED_MAX
from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.tasks.test_combinations import Leader


async def submit(sender, headers, *args, **options):
    with fdn.headers(headers):
        return await sender.submit(*args, **options)


@pytest.mark.parametrize(
    ("kind", "declared", "given"),
    [
        ("task", {"unique": True}, {}),
        ("task", {}, {"unique": "monthly"}),
        ("task", {"unique": "month", "debounce": 1}, {}),
        ("workflow", {}, {"unique": True}),
    ],
)
@virtual
async def test_each_tenant_gets_its_own_result_and_one_key_never_runs_twice_at_once(kind, declared, given):
    app, steps = fdn.App(), []

    async def compute(context: fdn.Context) -> str:
        steps.append("begin")
        await asyncio.sleep(1)
        steps.append("end")
        return context.headers.get("tenant", "")

    async def task(month: int, context: fdn.Context) -> str:
        return await compute(context)

    async def workflow(flow: fdn.Flow, month: int) -> str:
        return await flow.step(compute)

    report = getattr(app, kind)(name="report", **declared)(task if kind == "task" else workflow)
    tenants = ["acme", "bolt", "", "acme", "bolt", ""]
    async with Cluster(1, app=app) as cluster, cluster.client() as client:
        runs = [await submit(client, {"tenant": it} if it else {}, report, 5, after=1, **given) for it in tenants]
        assert [await it.result(timeout=60) for it in runs] == tenants
    assert steps == ["begin", "end"] * 3


@pytest.mark.parametrize("given", [{}, {"unique": "monthly"}, {"id": "monthly"}])
def test_only_the_headers_that_unique_names_count(given):
    leader, ids = Leader(unique=["header:tenant"]), []
    leader.pull()
    for request in "12":
        with fdn.headers({"tenant": "acme", "request": request}):
            ids.append(leader.submit(given.get("id", request), 5, unique=given.get("unique", False)))
    assert ids[0] == ids[1]


@virtual
async def test_the_newest_debounced_arguments_run_last_and_replace_no_retry_of_another_user():
    app, saved = fdn.App(), []

    @app.task(unique="page", debounce=1, retries=1, backoff=10)
    async def save(page: str, version: int, context: fdn.Context, task: fdn.TaskContext) -> None:
        if version == 1 and task.attempt == 1:
            raise OSError
        saved.append((context.headers["user"], version))

    async with Cluster(1, app=app) as cluster:
        await submit(cluster[0], {"user": "cy"}, save, "home", 1)
        await asyncio.sleep(3)
        for page in ("home", "about"):
            for user, version in (("ann", 2), ("bob", 3), ("ann", 4)):
                last = await submit(cluster[0], {"user": user}, save, page, version)
        await last.result(timeout=5)
        await asyncio.sleep(60)
    assert saved == [("bob", 3), ("ann", 4), ("cy", 1), ("bob", 3), ("ann", 4)]


@pytest.mark.parametrize("other", [{"tenant": "bolt"}, {}])
def test_a_known_id_with_other_headers_is_refused(other):
    leader = Leader()
    with fdn.headers({"tenant": "acme"}):
        assert leader.submit("report", 5) == leader.submit("report", 5)
    with fdn.headers(other), pytest.raises(fdn.Conflict, match="another header 'tenant'"):
        leader.submit("report", 5)


@pytest.mark.long
def test_the_queue_of_one_key_is_bounded():
    leader = Leader()
    for request in range(QUEUED_MAX):
        with fdn.headers({"request": str(request)}):
            leader.submit(str(request), 5, unique=True)
    with fdn.headers({"request": "7"}):
        assert leader.submit("again", 5, unique=True) == "7"
    with fdn.headers({"request": "new"}), pytest.raises(fdn.Overloaded, match="header:tenant"):
        leader.submit("new", 5, unique=True)


class Count(msgspec.Struct):
    calls: int = 0


@virtual
async def test_an_actor_refuses_a_known_id_with_other_headers_also_after_a_reload():
    app = fdn.App()

    @app.actor("counter")
    class Counter:
        state: Count

        async def add(self) -> int:
            self.state.calls += 1
            return self.state.calls

    async with Cluster(1, app=app) as cluster:
        counter = cluster[0].actor(Counter, "a", id="first")
        for _ in range(2):
            with fdn.headers({"tenant": "acme"}):
                assert await counter.add() == 1
            for other in ({"tenant": "bolt"}, {}):
                with (
                    fdn.headers(other),
                    pytest.raises(fdn.Conflict, match=r"other headers; this call has (none|.*tenant)"),
                ):
                    await counter.add()
            await cluster[0].actors.stop(Counter, "a")


@virtual
async def test_the_retry_of_a_task_gets_its_actors_first_reply_under_new_headers():
    app, replies = fdn.App(), []

    @app.actor("counter")
    class Counter:
        state: Count

        async def add(self) -> int:
            self.state.calls += 1
            return self.state.calls

    @app.task(retries=1)
    async def count(node: fdn.Node, task: fdn.TaskContext) -> None:
        with fdn.headers({"message": str(len(replies))}):
            replies.append(await node.actor(Counter, "a", id=task.id).add())
        assert len(replies) == 2

    async with Cluster(1, app=app) as cluster:
        await (await cluster[0].submit(count)).result(60)
    assert replies == [1, 1]


def test_an_actor_repeats_a_reply_that_was_stored_without_its_headers():
    stored = msgspec.msgpack.decode(msgspec.msgpack.encode([0, 7, 100.0, b"\x01"]), type=KeptReply)
    replies = KeptReplies("counter/a", ActorSettings())
    replies.load({"first": stored}, 0.0)
    assert replies.find(ActorCall("a", id="first"), 7, {"tenant": "acme"}, 0.0) == b"\x01"
