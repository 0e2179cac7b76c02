"""One party's order or option spares the work of another party."""

import asyncio
import collections
import types

import pytest

import fdn
from fdn.services.tasks.decisions.shared_limits import SharedLimits
from fdn.services.tasks.decisions.write_buffer import PendingRows
from fdn.services.tasks.face.definition import define_task
from fdn.services.tasks.messages import RequestCredits
from fdn.services.tasks.records import ShareRow
from fdn.testing import Cluster, virtual


@pytest.mark.parametrize("end", ["race", "cancel", "undo"])
@virtual
async def test_a_workflows_end_spares_only_a_child_with_a_merge(end):
    app, undone = fdn.App("shop"), []

    @app.task(unique=True)
    async def index(page: str) -> str:
        await asyncio.sleep(5)
        return page

    async def unindex(page: str) -> None:
        undone.append(page)

    @app.workflow
    async def publish(page: str, flow: fdn.Flow) -> None:
        await flow.race(flow.child(index, page, **({"undo": unindex} if end == "undo" else {})), flow.signal("stop"))

    async with Cluster(1, app=app) as cluster:
        node = cluster[0]
        parents = [await node.submit(publish, it) for it in ("shared", "own")]
        await cluster.advance(1)
        merged = await node.submit(index, "shared")
        assert merged.is_merged
        for parent in parents:
            await (parent.signal("stop") if end == "race" else parent.cancel())
        await cluster.advance(1)
        assert all(it.is_finished for it in await node.tasks.list(publish))
        assert await merged.result() == "shared"
        assert [it.state for it in await node.tasks.list(index)] == ["succeeded", "cancelled"]
    assert undone == []


@virtual
async def test_no_submission_merges_into_a_workflow_that_runs_its_undos():
    app = fdn.App("shop")

    async def slowly() -> None:
        await asyncio.sleep(1)

    @app.workflow
    async def order(flow: fdn.Flow) -> None:
        await flow.step(slowly, undo=slowly)
        await flow.sleep(2)

    async with Cluster(1, app=app) as cluster:
        first = await cluster[0].submit(order, unique=True)
        await cluster.advance(2)
        await first.cancel()
        await (await cluster[0].submit(order, unique=True)).result(timeout=10)


@pytest.mark.parametrize("group", ["monday", ""])
@virtual
async def test_a_cancelled_group_spares_the_tasks_of_other_submitters(group):
    async with Cluster(1) as cluster:
        tasks = cluster.client().tasks
        before = await tasks.submit("index", [1], unique=True)
        ids = await tasks.submit_many("index", [[1], [2], [3], [3], [4]], group=group, unique=True)
        after = await tasks.submit("index", [2], unique=True)
        assert await tasks.group("index", group or ids).cancel() == 2
        assert {it.id for it in await tasks.list(state="waiting")} == {before.id, after.id}


@pytest.mark.parametrize(
    ("authors", "option", "values", "starts"),
    [
        ("admin thumb", "rate", ("10/s", "1/h"), (9, 1)),
        ("admin thumb", "rate", ("10/s", "1000/s"), (5, 5)),
        ("admin admin", "rate", ("10/s", "2/s"), (1, 1)),
        ("mail admin", "rate", ("2/s", "10/s"), (5, 5)),
        ("mail thumb", "rate", ("10/s", "10/s"), (5, 5)),
        ("mail thumb", "rate", ("10/s", "1/h"), (9, 1)),
        ("mail thumb", "rate", ("1/h", "10/s"), (1, 9)),
        ("admin thumb", "concurrency", (10, 1), (9, 1)),
        ("admin thumb", "concurrency", (10, 99), (5, 5)),
        ("mail thumb", "concurrency", (10, 1), (9, 1)),
    ],
    ids=str,
)
def test_a_worker_changes_no_limit_of_a_name_that_it_may_not_serve(authors, option, values, starts):
    """The younger author declares `thumb`. Each author but `admin` may serve only its namesake. No run ends."""
    rows = PendingRows(types.SimpleNamespace(scan=lambda *bounds: []))
    limits = SharedLimits(rows, lambda author, name: author in ("admin", name))
    policies = [define_task(lambda: None, name="any", shared="provider", **{option: it}).limits for it in values]
    started = collections.Counter()
    for tick in (0, *range(200, 295)):
        for age, (name, author) in enumerate(zip(("mail", "thumb"), authors.split(), strict=True)):
            share = ShareRow("provider", 1, started[name], started[name])
            asked = RequestCredits("provider", name, tick, share, started[name], tick, policies[age], age, author)
            limits.on_request(asked, tick / 100)
        limits.step(tick / 100)
        for given in limits.outbox:
            started[given.name] = given.granted
    assert (started["mail"], started["thumb"]) == starts


@pytest.mark.parametrize("staying", [[], ["thumb"]], ids=str)
def test_a_limit_forgets_a_name_a_month_after_it_has_left_and_ends_with_its_last_name(staying):
    rows = PendingRows(types.SimpleNamespace(scan=lambda *bounds: []))
    limits = SharedLimits(rows, lambda author, name: True)

    def report(name, shared, sent_at, now):
        policy = define_task(lambda: None, name="any", shared=shared, concurrency=1).limits
        running = int(shared == "provider")
        share = ShareRow("provider", 1)
        limits.on_request(RequestCredits("provider", name, sent_at * 10**6, share, running, 0, policy, 0), now)
        limits.step(now)

    for name in ("mail", *staying):
        report(name, "provider", sent_at=1, now=1)
    report("mail", "other", sent_at=2, now=2)
    report("mail", "provider", sent_at=1, now=86_400)  # a late duplicate
    assert limits.holders("provider") == staying
    assert b"mail" in rows.get("limit/provider")
    limits.step(2 + 30 * 86_400)
    row = rows.take()["limit/provider"]
    assert b"mail" not in row if staying else row is None
    assert limits.holders("provider") == staying
