"""Task options together: a few seeds of `sim options`, and the promises that its model leaves out."""

import asyncio
import dataclasses
import datetime
import decimal
import uuid
from typing import Any

import msgspec
import pydantic
import pytest

import fdn
from fdn.services.tasks.decisions.task_queue import TaskQueue
from fdn.services.tasks.decisions.task_views import scan_tasks
from fdn.services.tasks.decisions.write_buffer import PendingRows
from fdn.services.tasks.face.definition import define_task
from fdn.services.tasks.face.submission import new_task
from fdn.services.tasks.messages import PullTasks
from fdn.services.tasks.records import QueueRow
from fdn.services.tasks.requests import ListTasks, NewSchedule
from fdn.services.tasks.settings import TaskSettings
from fdn.testing import Cluster, virtual
from tools.sim.options.command import play_seed

NOW = 1.8e9
ID = uuid.UUID("0a1b2c3d-0000-4000-8000-00000000abcd")
NOON = datetime.datetime(2030, 1, 31, 12, tzinfo=datetime.UTC)


@pytest.mark.long(keep_one_in=8)
@pytest.mark.parametrize("seed", [*range(1, 16), 34, 912, 873005, 901359, 970254, 974983])
def test_the_product_agrees_with_the_model(seed):
    assert play_seed(seed).difference == ""


class Table(dict):
    def scan(self, start, end, limit, *, reverse=False):
        return sorted((it for it in self.items() if start <= it[0] < end), reverse=reverse)[:limit]


class Leader:
    """The pure core of one name, whose function takes `key` and `version`."""

    def __init__(self, kind: Any = Any, table=None, **options):
        def work(key, version=0): ...

        work.__annotations__["key"] = kind
        self.table = Table() if table is None else table
        self.definition = define_task(work, **options)
        self.rows = PendingRows(self.table)
        self.queue = TaskQueue("work", self.rows, TaskSettings(), lambda: None)
        self.number = max((it.pull for it in self.queue.store.held.values()), default=0)

    def pull(self):
        """Return the ids of the granted tasks."""
        self.number += 1
        held = list(self.queue.store.held)
        self.queue.pull("n1", PullTasks("work", "n1", 1, NOW, self.definition.policy(), self.number, 9, held, []), NOW)
        self.queue.step(NOW)
        return [it.id for it in self.queue.pullers["n1"].reply.grants]

    def submit(self, id, *args, **options):
        new = new_task("work", None, args, {}, lambda: NOW, id=id, **options)
        return self.queue.admission.add([new], NOW, None, may_merge=True).get(id, id)

    def commit(self):
        self.queue.store.save()
        for key, value in self.rows.take().items():
            self.table.pop(key, None) if value is None else self.table.update({key: value})
        return self.table


@dataclasses.dataclass
class Order:
    tags: set[str]
    price: float = 1.0
    notes: list[str] = dataclasses.field(default_factory=list)


class Model(pydantic.BaseModel):
    tags: frozenset[int]
    price: float = 1.0


@pytest.mark.parametrize(
    ("kind", "one", "same", "other"),
    [
        (Any, {"red", "green", "blue"}, ["blue", "green", "red"], ["red", "green", "blue"]),
        (float | None, 0.0, -0.0, None),
        (int | float, 1, 1, 1.0),
        (tuple[float, int], (1.0, 2), [1, 2], [1, 3]),
        (decimal.Decimal, decimal.Decimal("1.5"), 1.5, "1.500000000000000000000000000000001"),
        (decimal.Decimal, decimal.Decimal("1.0"), "10e-1", decimal.Decimal("1.000")),
        (uuid.UUID, ID, str(ID).upper(), uuid.UUID(int=1)),
        (datetime.datetime, NOON, "2030-01-31T13:00:00+01:00", "2030-01-31T12:00:00"),
        (list[Order], [Order({"a", "b"})], [{"tags": ["b", "a"]}], [{"tags": ["a", "b"], "notes": ["x"]}]),
        (Model, Model(tags={0, 8}), {"price": 1, "tags": [8, 0, 8]}, {"tags": [0]}),
    ],
)
def test_equal_values_make_one_key_and_others_another(kind, one, same, other):
    leader = Leader(kind, unique=True)
    leader.pull()
    assert [leader.submit(id, it) for id, it in (("a", one), ("b", same), ("c", other))] == ["a", "a", "c"]


@pytest.mark.parametrize(
    ("value", "key", "unique"),
    [
        ("ann", "accd79e251ea311b5c2292b2", "6ec1a0f6f4d6951e84d65664c15360e5"),
        (1.0, "78b4b30c1fa271e074a14dd2", "1a14063967b1132a7b484dc3030f5ad7"),
        ({"b": 1, "a": [8, 0]}, "b7c94da28a93784c17a7b5bd", "3d3e0eb43e977e120c93c73690648c90"),
    ],
)
def test_a_stored_key_is_the_digest_of_version_0_3_0(value, key, unique):
    leader = Leader(per="key", concurrency=1, unique="key")
    leader.pull()
    leader.submit("a", value, 1)
    leader.pull()
    record = leader.queue.store.get("a")
    own = new_task("work", leader.definition, (value, 1), {}, lambda: NOW)
    assert (record.key, record.unique, own.unique) == (key, unique, unique)


def test_decimals_with_other_digits_share_a_limit():
    leader = Leader(decimal.Decimal, per="key", concurrency=1)
    leader.pull()
    for id, key in (("a", "1.0"), ("b", "1.000"), ("c", "2")):
        leader.submit(id, decimal.Decimal(key))
    assert leader.pull() == ["a", "c"]


def test_the_links_of_spellings_end_with_their_tasks():
    leader = Leader(dict[str, float], per="key", ordered=True, unique=True)
    leader.pull()
    ids = [leader.submit(str(it), {"b": 1, "a": 2}, it) for it in range(2)]
    assert any(it.startswith("spelt-") for it in leader.commit())
    for task_id in ids:
        leader.queue.cancel(task_id, NOW)
    assert not [it for it in leader.commit() if it.startswith(("spelt-", "canonical-"))]


def test_a_running_task_counts_for_a_limit_that_a_rollout_adds():
    old = Leader()
    old.submit("first", "ann")
    assert old.pull() == ["first"]
    new = Leader(table=old.commit(), per="key", concurrency=1)
    for id, key in (("second", "ann"), ("third", "bob")):
        new.submit(id, key)
    assert new.pull() == ["third"]


def test_the_list_of_scheduled_tasks_recovers_from_an_older_leader():
    first = Leader()
    for id, after in (("a", "3h"), ("b", "2h"), ("c", "1h")):
        first.submit(id, id, after=after)
    first.pull()
    table = first.commit()
    # Version 0.3.0 keeps no `entered/` rows up to date, and drops the unknown fields of the name's row.
    entered = sorted(it for it in table if it.startswith("entered/"))
    table[entered[0] + "gone"] = table.pop(entered[1])
    row = msgspec.msgpack.decode(table["n/work"], type=QueueRow)
    table["n/work"] = msgspec.msgpack.encode(msgspec.structs.replace(row, is_listed=False, is_lined_up=False))
    second = Leader(table=table)
    second.pull()
    assert [info.id for _, info in scan_tasks([second.queue.store], ListTasks(), NOW)] == ["c", "b", "a"]


@virtual
async def test_the_priority_counts_among_many_equal_starts():
    app, runs = fdn.App(), []

    @app.task(concurrency=1)
    async def work(number: int) -> None:
        runs.append(number)

    async with Cluster(1, app=app) as cluster:
        at = cluster.now + datetime.timedelta(seconds=20)
        await cluster[0].tasks.submit_many(work, [(it,) for it in range(1, 40)], at=at)
        await cluster[0].submit(work, 0, at=at, priority=1)
        await asyncio.sleep(30)
    assert runs == list(range(40))


@virtual
async def test_a_replaced_retry_has_the_newer_result():
    app, may_fail = fdn.App(), asyncio.Event()

    @app.task(unique="page", debounce=0, retries=3, backoff="1h")
    async def reindex(page: str, version: int) -> int:
        await may_fail.wait()
        return 6 // version

    async with Cluster(1, app=app) as cluster:
        first = await cluster[0].submit(reindex, "home", 0)
        await asyncio.sleep(1)
        for version in (1, 2, 3):
            await cluster[0].submit(reindex, "home", version)
        may_fail.set()
        assert (await first.result(timeout=10), await first.status()) == (2, "cancelled")


@pytest.mark.parametrize(
    ("older", "newer", "state"),
    [(None, 3, "succeeded"), (60, 3, "succeeded"), (3, 60, "succeeded"), (3, None, "succeeded"), (6, 3, "cancelled")],
)
@virtual
async def test_a_task_that_replaces_a_retry_takes_the_later_expiry(older, newer, state):
    app = fdn.App()

    @app.task(unique="page", debounce=0, retries=3)
    async def reindex(page: str, version: int) -> int:
        await asyncio.sleep(1)
        return 6 // version

    async with Cluster(1, app=app) as cluster:
        first = await cluster[0].submit(reindex, "home", 0, expires=older)
        await asyncio.sleep(0.5)
        await cluster[0].tasks.pause(reindex)
        second = await cluster[0].submit(reindex, "home", 2, expires=newer)
        await asyncio.sleep(10)
        await cluster[0].tasks.resume(reindex)
        await asyncio.sleep(10)
        assert (await first.status(), await second.status()) == ("cancelled", state)


@pytest.mark.parametrize(("per", "count"), [("header:tenant", 0), ("header:tennant", 1)])
@virtual
async def test_a_header_in_per_that_tasks_lack_warns_once(caplog, per, count):
    app = fdn.App()

    @app.task(per=per, concurrency=1, unique=["header:tenant"])
    async def reindex(page: str) -> str:
        return page

    async with Cluster(1, app=app) as cluster:
        with fdn.headers({"tenant": "acme"}):
            runs = [await cluster[0].submit(reindex, page, after=1) for page in "ab"]
        assert [await it.result(timeout=10) for it in runs] == ["a", "b"]
    assert sum(f'per="{per}", but a submission lacks' in it for it in caplog.messages) == count


@pytest.mark.parametrize("is_retried", [False, True])
def test_a_repeated_pull_ends_if_its_lost_grant_was_cancelled(is_retried):
    leader = Leader(concurrency=1)
    queue = leader.queue
    leader.submit("a", 1)
    leader.submit("b", 2)
    assert leader.pull() == ["a"]
    lost, [token] = queue.pullers["n1"].pull, queue.store.held
    queue.cancel("a", NOW)
    if is_retried:
        queue.retry("a", NOW)
    queue.pull("n1", lost, NOW)
    assert (queue.pullers["n1"].reply.grants, queue.pullers["n1"].reply.revoked) == ([], [token])
    assert token in queue.store.held  # the repetition may be a late copy, and the run may go on
    queue.pull("n1", msgspec.structs.replace(lost, number=lost.number + 1), NOW)
    queue.step(NOW)
    assert [it.id for it in queue.pullers["n1"].reply.grants] == ["b"]
    assert queue.store.get("a").state == ("waiting" if is_retried else "cancelled")


@pytest.mark.parametrize("timing", [{"every": "1h"}, {"cron": "0 * * * *"}], ids=str)
@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize(("hours", "late_s", "runs"), [(2, 30, 1), (2, 90, 0), (9000, 30, 1), (9000, 90, 0)])
def test_a_run_after_an_outage_expires_with_the_latest_missed_run(timing, is_stored, hours, late_s, runs):
    policy = define_task(lambda: None, name="work", expires="1m", **({} if is_stored else timing)).policy()
    queue = Leader().queue
    queue.pull("n1", PullTasks("work", "n1", 1, NOW, policy, 1, 9, [], [], room=0), NOW)
    if is_stored:
        queue.scheduler.put(NewSchedule("ann", cron=timing.get("cron", ""), every_s=3600 * ("every" in timing)), NOW)
    for now in [NOW + 3600] + [NOW + hours * 3600 + late_s] * 3:  # the first run still waits when the outage begins
        queue.step(now)
    assert (queue.store.count("waiting"), queue.store.row.totals["expired"]) == (runs, 2 - runs)
