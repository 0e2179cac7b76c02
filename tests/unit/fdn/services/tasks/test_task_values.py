"""The values of tasks and workflows arrive equal or are refused, and their keys are those of the last release."""

import asyncio
import contextlib
import dataclasses
import datetime as dt
import hashlib
import itertools
import uuid
import zoneinfo
from decimal import Decimal
from pathlib import Path
from typing import Any

import msgspec
import pydantic
import pytest
import sqlalchemy as sql

import fdn
from fdn.runtime.membership.version_gate import OLDEST_VERSION
from fdn.services.tasks.part import TasksPart
from fdn.services.tasks.records import WorkflowExport
from fdn.services.tasks.requests import NewTask
from fdn.sqlalchemy import TaskOutbox
from fdn.testing import Cluster, eager_tasks, until, virtual

MOMENT = dt.datetime(2030, 2, 1, 0, 30, tzinfo=zoneinfo.ZoneInfo("Europe/Oslo"))
PRICE = Decimal("19.90")
VALUE = {"price": PRICE, "at": MOMENT, "ids": {uuid.UUID(int=1)}, "file": Path("a"), "wait": dt.timedelta(1)}
numbers = itertools.count()


@dataclasses.dataclass
class Order:
    item: str
    number: int = dataclasses.field(init=False)

    def __post_init__(self) -> None:
        self.number = next(numbers)


class Payment(pydantic.BaseModel):
    cents: int = 0
    memo: str = ""


class Card(Payment):
    token: str


CARD = Card(token="t")


class Declined(Exception):
    pass


@contextlib.asynccontextmanager
async def unconfirmed(app):
    """Yield a cluster of one node whose upgrade from the last release is not confirmed."""
    async with Cluster(1, app=app) as cluster:
        await cluster[0].kv.put("k", "v")
        identity = cluster[0]._identity
        await cluster.stop("n1")
        identity.confirm(OLDEST_VERSION)
        assert not (await cluster.start("n1"))._identity.may_note()
        yield cluster


async def confirm(cluster):
    await cluster[0].ask("n1", "fdn.upgrade.confirm")


@pytest.mark.parametrize("place", ["node", "client", "worker", "eager"])
@virtual
async def test_arguments_and_results_arrive_equal_in_each_run(place):
    app, seen = fdn.App(), []

    @(fdn.App() if place == "worker" else app).task(retries=2)
    async def ship(order: Order, extra, *, padding=b"") -> tuple[Order, Any]:
        seen.append(repr((order, extra)))
        if len(seen) == 1:
            order.item = extra["price"] = None
            raise ValueError
        if len(seen) == 2:
            raise fdn.RetryAfter(1, kwargs={"extra": [extra]})
        return order, extra

    async with Cluster(0 if place == "eager" else 1, app=app) as cluster:
        if place == "worker":
            await cluster.client().work(ship)
        for task, padding in itertools.product((ship, "ship"), (b"", bytes(600_000))):
            seen.clear()
            order = Order("tea")
            if place == "eager":
                with eager_tasks():
                    result = ship.delay(order, VALUE, padding=padding).get()
            else:
                sender = cluster[0] if place == "node" else cluster.client()  # which has yet to connect
                run = await sender.submit(task, order, VALUE, padding=padding)
                assert repr((await run.result(60))[1]) == repr([VALUE])
                result = await sender.tasks.run(ship, run.id).result()
            assert seen == [repr((order, VALUE))] * 2 + [repr((order, [VALUE]))]
            assert repr(result) == repr((order, [VALUE]))


@virtual
async def test_a_workflow_sees_equal_values_in_its_first_run_and_in_a_replay():
    app, passes, made = fdn.App(), [], []

    async def make() -> tuple[Order, Any]:
        made.append(Order("tea"))
        return made[-1], VALUE

    async def decline():
        raise Declined(PRICE)

    async def again(value=None):
        if value is None:
            raise fdn.RetryAfter(1, args=[VALUE])
        return value

    @app.task
    async def echo(value):
        return value

    @app.workflow
    async def shop(value, flow: fdn.Flow, is_restarted=False):
        if not is_restarted:
            await flow.restart(value, is_restarted=True)
        order, result = await flow.step(make)
        flow.expose("value", result)
        seen = [value, result, await flow.step(again, retries=1), await flow.child(echo, value)]
        seen += [await flow.child("echo", value=value), await flow.signal("a"), await flow.answer("b", lambda it: it)]
        with pytest.raises(Declined) as declined:
            await flow.step(decline, raises=Declined)
        passes.append(repr((order, seen, declined.value.args)))
        await flow.signal("end")
        return seen

    async with Cluster(1, app=app) as cluster:
        run = cluster.client().tasks.run("shop", "one")
        await run.signal("a", VALUE, start=(VALUE,))
        assert repr(await run.update("b", VALUE)) == repr(await run.query("value")) == repr(VALUE)
        await until(lambda: passes)
        await cluster.stop("n1")
        await cluster.start("n1")
        await run.signal("end")
        assert repr(await run.result(60)) == repr([VALUE] * 7)
    assert len(made) == 1 < len(passes)
    assert set(passes) == {repr((made[0], [VALUE] * 7, (PRICE,)))}


@virtual
async def test_a_value_that_cannot_arrive_equal_is_refused_with_its_path_and_not_retried():
    app, runs = fdn.App(), []

    @app.task(retries=3)
    async def charge(*payments: list[Payment], **more: Payment) -> Payment:
        runs.append(1)
        return CARD

    @app.workflow
    async def pay(how: str, flow: fdn.Flow) -> None:
        await (flow.step(charge, retries=3) if how == "step" else flow.child(charge, *[[CARD]][: how == "argument"]))

    async with Cluster(1, app=app) as cluster:
        for sender in (cluster[0], cluster.client()):
            with pytest.raises(fdn.BadRequest, match=r"argument 2 of task charge .* base Payment - at `\$\[0]`; name"):
                await sender.submit(charge, [], [CARD])
            with pytest.raises(fdn.BadRequest, match="argument tip of task charge"):
                await sender.tasks.schedule(charge, id="daily", kwargs={"tip": CARD}, every="1d")
            with pytest.raises(fdn.BadRequest, match="do not fit"):
                await sender.submit(charge, "large" * 10_000)
        assert await cluster[0].tasks.list() == []
        for call, count, reason in [
            (("charge", [CARD]), 0, "token"),
            ((pay, "argument"), 0, "name Card in the annotation"),
            ((charge,), 1, "name Card in the annotation"),
            ((pay, "step"), 1, "name Card in the annotation"),
            ((pay, "child"), 1, "name Card in the annotation"),
        ]:
            runs.clear()
            with pytest.raises(fdn.BadRequest, match=reason):
                await (await cluster[0].submit(*call)).result(600)
            assert len(runs) == count


# With each value: the checksum of the keys that 0.6.0 stores for it.
KEYED = {
    "scalar": (PRICE, "e0cc6b9dbb22"),
    "zone": (MOMENT, "46efc9fa212b"),
    "map": ({"at": [MOMENT], "ids": {uuid.UUID(int=1)}}, "80960800e790"),
    "texts": ({"b", "c", "a", "d"}, "b05e4196fb2f"),
    "model": (Payment(cents=1), "8230fe74c4e5"),
    "inline until it is noted": ([Decimal(1), dt.timedelta()] * 2600, "dcb206c31a8f"),
    "file": ([PRICE] * 10_000, "8150981c7766"),
    "compared until it is noted": ([PRICE, dt.date(2030, 1, 1), "x" * 997] * 1030, "c02df3e56555"),
    "above the compared size": ([PRICE, Payment(cents=1), "x" * 1_100_000], "4cef9b8ec5b6"),
}


def keyed_app():
    app = fdn.App()

    @app.task(unique=True, per="value", concurrency=1)
    async def hold(value, tag=PRICE):
        await asyncio.sleep(1e6)

    @app.task(unique="value", debounce="1d")
    async def index(value): ...

    @app.workflow
    async def passes(value, flow: fdn.Flow):
        await flow.step(len, [value])
        await flow.signal("end")

    return app


async def stored_keys(node, sender, value):
    """Submit a value in each way that derives a key from it, and return the keys."""
    (app,) = node._apps
    functions = {name: it.function for name, it in app.tasks.items()}
    runs = [
        await sender.submit(functions["hold"], value, id="hold"),
        await sender.submit("hold", value),
        await sender.submit("index", value, id="index"),
        await sender.submit(functions["index"], value),
        await sender.submit("passes", value, id="passes"),
        await sender.submit(functions["passes"], value=value, id="passes"),
    ]
    assert [it.id for it in runs] == [it.name for it in runs]
    if len(repr(value)) < 200_000 and type(value) is not set:
        await runs[-1].signal("other", value, id="signal")
    await asyncio.sleep(5)
    keys = [it.key for it in msgspec.msgpack.decode(await runs[-1].export(), type=WorkflowExport).steps]
    for leader in (await node._kernel.load(TasksPart))._leaders():
        keys += [it for it in leader._rows.scan("d/", "d0", 10) if "~" not in it]  # 0.6.0 reads no second checksum
        records = filter(None, (it.store.get(name) for name, it in leader.queues.items()))
        keys += [f"{it.id} {it.unique} {it.canonical} {it.key} {it.first_arguments}" for it in records]
    return sorted(keys)


def checksum_of(keys):
    return hashlib.sha256(repr(keys).encode()).hexdigest()[:12]


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("case", KEYED)
@virtual
async def test_keys_are_those_of_the_last_release_and_hold_across_the_confirmation(case, caplog):
    value, checksum = KEYED[case]
    async with Cluster(1, app=keyed_app()) as cluster:
        assert checksum_of(await stored_keys(cluster[0], cluster.client(), value)) == checksum
    async with unconfirmed(keyed_app()) as cluster:
        assert checksum_of(await stored_keys(cluster[0], cluster.client(), value)) == checksum
        await confirm(cluster)
        assert checksum_of(await stored_keys(cluster[0], cluster[0], value)) == checksum
    assert "fdn warning" not in caplog.text


@virtual
async def test_a_repeated_id_with_an_untyped_set_in_another_order_is_no_conflict():
    async with Cluster(1) as cluster:
        assert [*{0, 8}] != [*{8, 0}]
        for items in ({0, 8}, {8, 0}):
            await cluster[0].submit("later", {"items": items}, id="one")
        with pytest.raises(fdn.Conflict):
            await cluster[0].submit("later", {"items": {0, 9}}, id="one")


@virtual
async def test_a_very_large_submission_with_an_id_keeps_the_unset_fields_of_its_models():
    app = fdn.App()

    @app.task
    async def patch(payment: Payment) -> list[str]:
        return sorted(payment.model_fields_set)

    async with Cluster(1, app=app) as cluster:
        memo = "x" * 1_100_000
        assert await (await cluster[0].submit(patch, Payment(memo=memo), id="one")).result(60) == ["memo"]
        await cluster[0].submit(patch, Payment(memo=memo, cents=0), id="one")


@virtual
async def test_notes_begin_with_the_confirmation_and_an_older_workflow_replays_as_it_ran(tmp_path):
    app, seen, effects = fdn.App(), [], []
    engine = sql.create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=sql.NullPool)
    outbox = TaskOutbox(sql.MetaData())
    outbox.table.create(engine)
    outbox.relay(app, engine, name="shop")

    @app.task(retries=1)
    async def take(value, is_retry=False):
        if not is_retry:
            raise fdn.RetryAfter(1, args=(value, PRICE))
        seen.append((value, is_retry))
        return PRICE

    async def book(value):
        effects.append(value)
        return {PRICE}

    @app.workflow
    async def order(value, flow: fdn.Flow):
        flow.expose("price", PRICE)
        booked = await flow.step(book, value)
        results = [booked, await flow.step(book, booked), await flow.child(take, PRICE), await flow.signal("a")]
        await flow.signal("end")
        return [value, *results]

    @app.actor("cart")
    class Cart:
        state: int = 0

        async def close(self, actor: fdn.ActorContext) -> None:
            actor.submit(take, PRICE)

    async def submit_in_each_way(client):
        seen.clear()
        with engine.begin() as connection:
            outbox.submit(connection, take, PRICE)
            ((row,),) = connection.exec_driver_sql("SELECT task FROM fdn_outbox").all()
        # This is what a relay of the last release reads.
        assert msgspec.msgpack.decode(msgspec.msgpack.decode(row, type=NewTask).packed) == [["19.90"], {}]
        await client.tasks.schedule(take, id="soon", args=(PRICE,), every="1h")
        await client.tasks.submit_many(take, [(PRICE,)])
        await client.actor(Cart, "ann").close()
        await cluster.skip("61m")
        await until(lambda: len(seen) == 4)
        await client.tasks.unschedule(take, "soon")
        return set(seen)

    async with unconfirmed(app) as cluster:
        client = cluster.client()
        assert await submit_in_each_way(client) == {("19.90", "19.90")}
        run = await client.submit(order, {"b", "a"})
        await run.signal("a", PRICE)
        await asyncio.sleep(10)
        assert await run.query("price") == "19.90"
        await confirm(cluster)
        await cluster.stop("n1")
        await cluster.start("n1")
        await run.signal("end")
        assert await run.result(60) == [["a", "b"], ["19.90"], ["19.90"], "19.90", "19.90"]
        assert effects == [["a", "b"], ["19.90"]]
        assert await submit_in_each_way(client) == {(PRICE, PRICE)}


@virtual
async def test_a_replay_does_not_judge_a_stored_child_or_answer_again():
    app, payment = fdn.App(), [Payment()]

    class Cash(Payment):
        pass

    class Wallet(pydantic.BaseModel):
        payment: Payment

    @app.task
    async def charge(payment: Payment) -> None: ...

    @app.workflow
    async def pay(flow: fdn.Flow) -> str:
        await flow.child(charge, payment[0])
        await flow.answer("ask", lambda _: Wallet(payment=payment[0]))
        return await flow.signal("end")

    async with Cluster(1, app=app) as cluster:
        run = await cluster.client().submit(pay)
        await run.update("ask")
        await cluster.stop("n1")
        payment[0] = Cash()  # the last release has stored such a value as its base
        await cluster.start("n1")
        await run.signal("end", "done")
        assert await run.result(60) == "done"


@virtual
async def test_a_map_carries_equal_values_and_runs_no_call_again_for_a_refused_result():
    app, runs = fdn.App(), []

    @app.task
    async def price(order: Order, extra: Any = VALUE) -> tuple[Order, Any]:
        return order, extra

    @app.task
    async def charge(payment: Payment) -> Payment:
        runs.append(payment.cents)
        return CARD if payment.cents == 20 else payment

    @app.service("double")
    async def double(number: Decimal) -> Any:
        return number * 2

    @app.service("pay")
    async def pay(tip: int | None = 5, payment: Payment | None = None) -> Any:
        return tip, payment.cents

    async with Cluster(1, app=app) as cluster:
        node, orders = cluster[0], [Order("tea") for _ in range(3)]
        assert repr([it async for it in node.map(price, orders)]) == repr([(it, VALUE) for it in orders])
        assert [it async for it in node.map(double, [PRICE])] == [2 * PRICE]
        payments = [*(Payment(cents=it) for it in range(30)), CARD]
        results = [it async for it in node.map(charge, payments, return_exceptions=True)]
        assert sorted(runs) == [*range(30)]
        assert "argument of charge cannot be sent: a Card would arrive as its base Payment - at `$[0]`" in str(
            results.pop()
        )
        assert "name Card in the annotation" in str(results.pop(20))
        assert results == payments[:20] + payments[21:30]
        with node.executor() as executor:
            for function, keywords in ((price, {"order": orders[0]}), (double, {"numbr": 1})):
                with pytest.raises(fdn.BadRequest, match="do not fit"):
                    await asyncio.wrap_future(executor.submit(function, orders[0], **keywords))
            assert await asyncio.wrap_future(executor.submit(pay, None, payment=payments[1])) == [None, 1]
            for call, keywords, reason in [
                ((pay, 1, CARD), {}, "base Payment"),
                (("double", 1, 2), {}, "takes one argument"),
                (("pay",), {"tipp": 1}, "no parameter 'tipp'"),
            ]:
                with pytest.raises(fdn.BadRequest, match=reason):
                    await asyncio.wrap_future(executor.submit(*call, **keywords))


@virtual
async def test_a_model_gets_and_returns_equal_values_through_any_router():
    app = fdn.App()

    @app.model("echo", replicas=1)
    class Echo:
        async def run(self, inputs: list[tuple[Order, Any]]) -> list[tuple[Order, Any]]:
            return inputs

    async with Cluster(2, app=app) as cluster:
        for node, extra in itertools.product(cluster.nodes, (VALUE, [VALUE, bytes(100_000)])):
            value = Order("tea"), extra
            assert repr(await node.call(f"echo@{node.name}", value, returns=tuple[Order, Any])) == repr(value)
