"""The outbox's relay on a virtual clock, with SQLAlchemy and SQLite."""

import asyncio
import threading

import pytest
import sqlalchemy as sql
from sqlalchemy.orm import Session

import fdn
import fdn.sync
from fdn.services.outbox.settings import OutboxSettings
from fdn.services.tasks.part import TasksPart
from fdn.services.tasks.settings import TaskSettings
from fdn.sqlalchemy import TaskOutbox
from fdn.testing import Cluster, eventually, virtual


class Shop:
    """A database, a worker's app, and an app that only relays."""

    def __init__(self, folder):
        self.engine = sql.create_engine(f"sqlite:///{folder}/shop.db", poolclass=sql.NullPool)
        self.outbox = TaskOutbox(sql.MetaData())
        self.outbox.table.create(self.engine)
        self.worker, self.relay, self.runs = fdn.App("worker"), fdn.App("relay"), []
        self.outbox.relay(self.relay, self.engine, name="shop")

        @self.worker.task(keep="1s", concurrency=1)
        async def mail(text: str, context: fdn.Context) -> None:
            self.runs.append(context.headers.get("tenant", "") + text)

        self.mail = mail

    def commit(self, *texts, task="mail", **options):
        with self.engine.begin() as connection:
            return [self.outbox.submit(connection, task, text, **options) for text in texts]

    def execute(self, statement):
        with self.engine.begin() as connection:
            result = connection.exec_driver_sql(statement)
            return result.all() if result.returns_rows else None

    def left(self):
        return self.execute("SELECT COUNT(*) FROM fdn_outbox")[0][0]


@pytest.fixture
def shop(tmp_path):
    return Shop(tmp_path)


def clock_of(cluster, monkeypatch):
    monkeypatch.setattr(
        "fdn.services.outbox.outbox_table.time", type("Clock", (), {"time": lambda: cluster.now.timestamp()})
    )


async def problems_of(node):
    await node.problems.ls()
    await asyncio.sleep(3)
    return {it.id: it for it in await node.problems.ls() if it.kind.startswith("outbox")}


@pytest.mark.long
@virtual
async def test_committed_rows_run_in_order_with_their_headers_and_delay(shop, monkeypatch):
    async with Cluster(3, app=[shop.worker, shop.relay], parts={"outbox": OutboxSettings(batch_max=7)}) as cluster:
        clock_of(cluster, monkeypatch)
        with Session(shop.engine) as session:
            shop.outbox.submit(session, shop.mail, "rolled back")
            with pytest.raises(fdn.BadRequest, match="do not fit"):
                shop.outbox.submit(session, shop.mail, 7)
        texts = [*map(str, range(30)), "large" * 200_000]
        shop.commit(*texts, task=shop.mail)
        with fdn.headers({"tenant": "acme:"}):
            (later,) = shop.commit("later", after="20s")
        await asyncio.sleep(10)
        assert (shop.runs, shop.left(), (await cluster[0].tasks.get(later)).state) == (texts, 0, "scheduled")
        await asyncio.sleep(12)
        assert shop.runs == [*texts, "acme:later"]


@virtual
async def test_an_expiry_counts_the_time_in_the_outbox(shop, monkeypatch):
    async with Cluster(1, app=[shop.worker]) as cluster:
        clock_of(cluster, monkeypatch)
        (stale,) = shop.commit("stale", task=shop.mail, expires=3)
        shop.commit("fresh", task=shop.mail, expires=30)
        shop.commit("due later", task=shop.mail, expires=3, after=15)
        await asyncio.sleep(10)
        await cluster.start("relay", shop.relay, stateless=True)
        await asyncio.sleep(0.9)
        assert (await cluster[0].tasks.get(stale)).state == "cancelled"
        await asyncio.sleep(10)
        assert shop.runs == ["fresh", "due later"]


@pytest.mark.long
def test_a_relay_leaves_a_connection_that_hangs(shop):
    hung, released = threading.Lock(), threading.Event()

    @sql.event.listens_for(shop.engine, "before_cursor_execute")
    def hang_once(connection, cursor, statement, *rest):
        if "GROUP BY" in statement and hung.acquire(blocking=False):
            released.wait()

    shop.commit("mail")
    try:
        with fdn.sync.Node(
            shop.relay, bind="tcp://127.0.0.1:0", data_dir=":temp:", parts={"outbox": OutboxSettings(backlog_s=1)}
        ):
            eventually("the row is handed over", lambda: not shop.left(), 60)
    finally:
        released.set()


@virtual
async def test_a_row_that_outlives_the_record_of_its_task_is_not_stored_again(shop):
    shop.execute("CREATE TRIGGER stays BEFORE DELETE ON fdn_outbox BEGIN SELECT RAISE(FAIL, 'no'); END")
    (first,) = shop.commit("first")
    async with Cluster(1, app=[shop.worker]) as cluster:
        await cluster.start("relay", shop.relay, stateless=True)
        await asyncio.sleep(5)
        cluster.kill("relay")
        await asyncio.sleep(30)
        with pytest.raises(fdn.NotFound):
            await cluster[0].tasks.get(first)
        assert (shop.runs, shop.left()) == (["first"], 1)
        shop.execute("DROP TRIGGER stays")
        shop.commit("second")
        await cluster.start("successor", shop.relay, stateless=True)
        await asyncio.sleep(5)
        assert (shop.runs, shop.left()) == (["first", "second"], 0)


@virtual
async def test_a_deletion_without_effect_repeats_no_row_and_is_a_problem(shop):
    shop.execute("CREATE TRIGGER stays BEFORE DELETE ON fdn_outbox BEGIN SELECT RAISE(IGNORE); END")
    shop.commit("first")
    async with Cluster(1, app=[shop.worker, shop.relay]) as cluster:
        await asyncio.sleep(10)
        assert "DELETE has left 1 of 1 rows" in (await problems_of(cluster[0]))["outbox_backlog:shop/mail"].reason
        shop.commit("second")
        shop.execute("DROP TRIGGER stays")
        assert (await problems_of(cluster[0]), shop.runs, shop.left()) == ({}, ["first", "second"], 0)


@pytest.mark.long
@virtual
async def test_a_relay_that_froze_with_rows_in_hand_stores_none_of_them(shop, monkeypatch):
    thawed, frozen, add_once = asyncio.Event(), [], TasksPart.add_once

    async def freeze_first(part, batch):
        if not frozen:
            frozen.append(batch)
            await thawed.wait()
        return await add_once(part, batch)

    monkeypatch.setattr(TasksPart, "add_once", freeze_first)
    async with Cluster(2, app=[shop.worker, shop.relay]):
        for text in ("first", "second"):
            shop.commit(text)
            await asyncio.sleep(5)
        thawed.set()
        await asyncio.sleep(5)
        assert (shop.runs, shop.left(), len(frozen)) == (["first", "second"], 0, 1)


@virtual
async def test_a_refused_row_holds_up_no_other_and_is_a_problem_until_it_is_mended(shop):
    async with Cluster(
        1, app=[shop.worker, shop.relay], parts={"tasks": TaskSettings(value_bytes_max=1024)}
    ) as cluster:
        await cluster[0].submit("mail", "other", id="taken", after="1h")
        shop.commit("a", "damaged", "x" * 2000, "b")
        shop.commit("c", id="taken")
        shop.execute("UPDATE fdn_outbox SET task = x'c1' WHERE seq = 2")
        problem = (await problems_of(cluster[0]))["outbox_refused:shop/mail"]
        assert (shop.runs, problem.numbers) == (["a", "b"], {"refused_rows": 3})
        await cluster[0].tasks.cancel("taken")
        await asyncio.sleep(3)
        shop.execute("DELETE FROM fdn_outbox WHERE seq < 5")
        shop.execute("UPDATE fdn_outbox SET error = ''")
        assert (await problems_of(cluster[0]), shop.runs) == ({}, ["a", "b", "c"])


@virtual
async def test_a_backlog_and_an_unreadable_table_are_problems_while_they_last(shop, monkeypatch):
    parts = {"tasks": TaskSettings(unfinished_max=3), "outbox": OutboxSettings(backlog_s=2)}
    async with Cluster(1, app=[shop.worker, shop.relay], parts=parts) as cluster:
        clock_of(cluster, monkeypatch)
        shop.commit(*"abcde", task="unserved")
        shop.commit("mail")
        problem = (await problems_of(cluster[0]))["outbox_backlog:shop/unserved"]
        assert (shop.runs, problem.numbers["waiting_rows"]) == (["mail"], 2)
        assert "tasks.unfinished_max" in problem.reason
        shop.execute("ALTER TABLE fdn_outbox RENAME TO away")
        assert "no such table" in (await problems_of(cluster[0]))["outbox_unreadable:shop@n1"].reason
        shop.execute("ALTER TABLE away RENAME TO fdn_outbox")
        await cluster[0].tasks.cancel_all("unserved")
        assert (await problems_of(cluster[0]), shop.left()) == ({}, 0)


@virtual
async def test_an_outbox_without_its_last_relay_is_a_problem_until_a_relay_starts_or_an_operator_dismisses_it(shop):
    async with Cluster(1, app=[shop.worker]) as cluster:
        node, missed = cluster[0], "outbox_without_relay:shop"

        async def listed_after(seconds):
            await asyncio.sleep(seconds)
            return list(await problems_of(node))

        for name in ("first", "second"):
            await cluster.start(name, shop.relay, stateless=True)
        await asyncio.sleep(2)
        await cluster.stop("first")
        assert await listed_after(65) == []
        await cluster.stop("second")
        assert (await listed_after(30), await listed_after(30)) == ([], [missed])
        await cluster.start("third", shop.relay, stateless=True)
        assert await listed_after(2) == []
        cluster.kill("third")
        await node.ask(node.id, "fdn.alerts.ls", {})
        assert await listed_after(80) == [missed]
        await node.ask(node.id, "fdn.alerts.ack", {"match": missed, "by": "ann", "close": True})
        assert await listed_after(5) == []
        assert missed not in (await node.ask(node.id, "fdn.alerts.ls", {}))["closed"]  # the condition has ended


@virtual
async def test_two_databases_under_one_name_keep_their_own_receipts(shop, tmp_path):
    (tmp_path / "other").mkdir()
    other = Shop(tmp_path / "other")
    shop.execute("CREATE TRIGGER stays BEFORE DELETE ON fdn_outbox BEGIN SELECT RAISE(FAIL, 'no'); END")
    shop.commit("first")
    async with Cluster(1, app=[shop.worker, shop.relay]) as cluster:
        await asyncio.sleep(5)
        other.commit("other")
        await cluster.start("other", other.relay, stateless=True)
        await asyncio.sleep(30)
        shop.execute("DROP TRIGGER stays")
        await asyncio.sleep(5)
        assert (shop.runs, shop.left(), other.left()) == (["first", "other"], 0, 0)


@pytest.mark.parametrize("confirmations", [[False, True, True], [True, False, True]])
@virtual
async def test_a_receipt_follows_its_outbox_from_the_name_to_the_id(shop, monkeypatch, confirmations):
    """A relay may learn of the confirmation later than another relay."""
    add_once = TasksPart.add_once

    async def as_known(part, batch):
        batch.may_use_id = is_confirmed
        return await add_once(part, batch)

    monkeypatch.setattr(TasksPart, "add_once", as_known)
    async with Cluster(1, app=[shop.worker]) as cluster:
        for number, is_confirmed in enumerate(confirmations):  # noqa: B007
            shop.execute(f"CREATE TABLE kept{number} AS SELECT token FROM fdn_outbox")
            keeps = f"WHEN old.token NOT IN (SELECT token FROM kept{number})"
            shop.execute(f"CREATE TRIGGER stays BEFORE DELETE ON fdn_outbox {keeps} BEGIN SELECT RAISE(IGNORE); END")
            shop.commit(str(number))
            await cluster.start(f"relay{number}", shop.relay, stateless=True)
            await asyncio.sleep(5)
            cluster.kill(f"relay{number}")
            await asyncio.sleep(30)
            shop.execute("DROP TRIGGER stays")
        assert (shop.runs, shop.left()) == (["0", "1", "2"], 1)


@pytest.mark.parametrize("has_session", [False, True])
def test_under_eager_tasks_a_row_runs_after_its_commit(shop, eager_tasks, has_session):
    shop.execute("CREATE TABLE orders (id INTEGER)")

    @shop.worker.task
    def count(text: str) -> int:
        return shop.execute("SELECT COUNT(*) FROM orders")[0][0]

    with Session(shop.engine) if has_session else shop.engine.connect() as session:
        shop.outbox.submit(session, count, "rolled back")
        session.rollback()
        session.execute(sql.text("INSERT INTO orders VALUES (1)"))
        for text in ("first", "second"):
            shop.outbox.submit(session, count, text)
        savepoint = session.begin_nested()
        shop.outbox.submit(session, count, "undone")
        savepoint.rollback()
        assert not eager_tasks
        session.commit()
        assert [(*it.args, it.result) for it in eager_tasks] == [("first", 1), ("second", 1)]
    assert shop.left() == 0
