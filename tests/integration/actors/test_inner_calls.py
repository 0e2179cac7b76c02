"""A call that runs again acts once, also in the actors that it calls."""

import asyncio
import contextlib
import pathlib
from decimal import Decimal
from typing import Any

import pydantic
import pytest

import fdn
import fdn.sync
from fdn.settings.config_file import load
from fdn.testing import Cluster, virtual


def shop(*errors: Exception, amounts: list[int] | None = None) -> fdn.App:
    app, failures = fdn.App(), [*errors]

    @app.actor("stock")
    class Stock:
        state: int

        def take(self, amount: int) -> int:
            self.state += amount
            return self.state

    @app.actor("order")
    class Order:
        state: int
        me: fdn.ActorContext
        node: fdn.Node

        async def place(self) -> int:
            stock = self.node.actor("stock", "tea")
            await asyncio.gather(stock.take(1), stock.take(amounts.pop() if amounts else 1))
            await asyncio.sleep(2)
            if failures:
                raise failures.pop()
            return await stock.take(0)

        def place_later(self) -> None:
            self.me.alarm(self.place, after=0)

        async def repeat(self, times: int) -> None:
            await self.node.actor("stock", "tea").take(1)
            if times > 1:
                self.me.alarm(self.repeat, times - 1, after=0)

    return app


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize(("method", "call_id"), [("place", ""), ("place", "order-1"), ("place_later", "")])
@virtual
async def test_a_method_that_a_crash_repeats_changes_an_inner_actor_once(method, call_id):
    async with Cluster(3, app=shop()) as cluster, cluster.client() as client:
        assert await client.actor("order", "a", timeout=60).place() == 2
        await cluster.advance(10)
        await client.actors.move("order", "a", to="n3")
        call = asyncio.create_task(getattr(client.actor("order", "a", timeout=60, id=call_id), method)())
        await cluster.advance(1)
        cluster.kill("n3")
        await call
        await cluster.advance(30)
        assert await client.actor("stock", "tea").take(0) == 4


@pytest.mark.parametrize("is_alarm", [False, True])
@virtual
async def test_a_retry_after_an_error_repeats_no_inner_call(is_alarm):
    async with Cluster(1, app=shop(OSError("no database"))) as cluster:
        order = cluster[0].actor("order", "a", id="order-1")
        with contextlib.suppress(fdn.Error):
            await (order.place_later() if is_alarm else order.place())
        await cluster[0].actors.stop("order", "a")
        await (cluster.advance(30) if is_alarm else order.place())
        assert await cluster[0].actor("stock", "tea").take(0) == 2


@virtual
async def test_an_alarm_that_is_set_again_after_a_failure_repeats_no_inner_call():
    async with Cluster(1, app=shop(OSError("no database"))) as cluster:
        order = cluster[0].actor("order", "a")
        await order.place_later()
        await cluster.advance(2.5)
        for taken in (2, 4):  # after its success, the name belongs to a new alarm
            await order.place_later()
            await cluster.advance(10)
            assert await cluster[0].actor("stock", "tea").take(0) == taken


@virtual
async def test_a_retry_reads_afresh():
    async with Cluster(1, app=shop(OSError("no database"), amounts=[0, 0])) as cluster:
        order = cluster[0].actor("order", "a", id="order-1")
        with pytest.raises(fdn.RemoteError):
            await order.place()
        await cluster[0].actor("stock", "tea").take(10)
        assert await order.place() == 11


@virtual
async def test_an_inner_call_with_other_arguments_is_another_call():
    async with Cluster(1, app=shop(OSError("no database"), amounts=[30, 0])) as cluster:
        order = cluster[0].actor("order", "a", id="order-1")
        with pytest.raises(fdn.RemoteError):
            await order.place()
        assert await order.place() == 31


@virtual
async def test_a_retry_that_gets_an_earlier_reply_and_changes_a_later_call_is_refused():
    async with Cluster(1, app=shop(OSError("no database"), amounts=[30, 20])) as cluster:
        order = cluster[0].actor("order", "a", id="order-1")
        with pytest.raises(fdn.RemoteError):
            await order.place()
        with pytest.raises(fdn.Conflict, match="has not repeated"):
            await order.place()
        assert await cluster[0].actor("stock", "tea").take(0) == 51


class Basket(pydantic.BaseModel):
    numbers: set[int]


# Each pair is equal, and has two encodings. 0 and 8 collide in a small set, so their order is that of insertion.
EQUAL_VALUES = [
    (set[int], {0} | {8}, {8} | {0}),
    (Any, {0} | {8}, {8} | {0}),
    (dict[str, float], {"a": 1, "b": 2}, {"b": 2.0, "a": 1}),
    (Decimal, Decimal("1.0"), Decimal("1.00")),
    (list[Basket], [Basket(numbers={0} | {8})], [Basket(numbers={8} | {0})]),
]


@pytest.mark.parametrize(("kind", "first", "second"), EQUAL_VALUES)
@virtual
async def test_inner_calls_and_alarms_compare_their_arguments_by_value(kind, first, second):
    app, runs = fdn.App(), [[(second, 2), (second, 1)], [(first, 1), (first, 2)]]

    @app.actor("index")
    class Index:
        state: int
        me: fdn.ActorContext
        node: fdn.Node

        def add(self, value: kind, amount: int) -> int:
            self.state += amount
            return self.state

        async def publish(self) -> None:
            for arguments in runs.pop():
                await self.node.actor(Index, "inner").add(*arguments)
            if runs:
                raise OSError("no database")

        def postpone(self, is_first: bool, amount: int = 10) -> None:
            self.me.alarm(self.add, first if is_first else second, amount, after=5)

    async with Cluster(1, app=app) as cluster:
        node = cluster[0]
        with pytest.raises(fdn.RemoteError):
            await node.actor(Index, "outer", id="once").publish()
        await node.actor(Index, "outer", id="once").publish()
        inner = node.actor(Index, "inner")
        await inner.postpone(True)
        await inner.postpone(False)
        with pytest.raises(fdn.BadRequest, match="other arguments"):
            await inner.postpone(False, 11)
        await cluster.advance(10)
        assert await inner.add(first, 0) == 13


def travel(handling: str) -> fdn.App:
    """Return an app whose first booking takes a meal, holds a seat, and fails."""
    app, failures = fdn.App(), [OSError("no bank")]

    @app.actor("count")
    class Count:
        state: int
        node: fdn.Node

        async def add(self, amount: int, also: str = "") -> int:
            self.state += amount
            if also:
                await self.node.actor(Count, also).add(amount)
            return self.state

        def refuse(self) -> None:
            raise fdn.Conflict("no funds")

    @app.actor("trip")
    class Trip:
        state: int
        node: fdn.Node

        def start(self) -> None:
            self.state = 1

        def read(self) -> int:
            return self.state

        async def book(self) -> None:
            self.state += 10
            await self.node.actor(Count, "meals").add(1)
            await self._seats(1)
            if not failures:
                return
            error = failures.pop()
            if handling.startswith("plain"):
                await self._seats(-1)
                await asyncio.sleep(20 * (handling == "plain crash"))
                raise fdn.Conflict("no funds") if handling == "plain refusal" else error
            if handling == "bare refusal":
                raise fdn.Conflict("no funds")
            if handling == "inner refusal":
                await self._seats(0)
                await self.node.actor(Count, "bank").refuse()
            async with contextlib.AsyncExitStack() as stack:
                if handling == "exit":
                    stack.push_async_callback(self._seats, -1)
                try:
                    raise error
                finally:
                    if handling == "task":
                        await asyncio.shield(asyncio.gather(self._seats(-1)))
                    elif handling != "exit":
                        await self._seats(0 if handling == "read" else -1)
                    await asyncio.sleep(20 * (handling == "crash"))

        async def _seats(self, amount: int) -> None:
            await self.node.actor(Count, "seats").add(amount, "places")

    return app


@pytest.mark.parametrize("handling", ["finally", "exit", "task", "read", "bare refusal", "inner refusal"])
@virtual
async def test_a_retry_acts_again_only_where_the_failed_run_has_undone_its_call(handling):
    async with Cluster(1, app=travel(handling)) as cluster:
        node = cluster[0]
        with pytest.raises(fdn.Error):
            await node.actor("trip", "a", id="once").book()
        await node.actors.stop("count", "seats")
        await node.actor("trip", "a", id="once").book()
        counts = [await node.actor("count", it).add(0) for it in ("seats", "places", "meals")]
        assert counts == [1, 1, 1]


@pytest.mark.parametrize("handling", ["plain", "plain refusal", "plain crash"])
@virtual
async def test_a_retry_that_omits_a_later_change_of_an_inner_actor_is_refused(handling):
    async with Cluster(3, app=travel(handling)) as cluster, cluster.client() as client:
        await cluster.advance(10)
        await client.actor("trip", "a").start()
        await client.actors.move("trip", "a", to="n3")
        book = client.actor("trip", "a", timeout=90, id="once").book
        first = asyncio.create_task(book())
        await cluster.advance(5)
        cluster.kill("n3")
        with pytest.raises(fdn.Error):
            await first
        with pytest.raises(fdn.Conflict, match=r"count/seats.*may have undone"):
            await book()
        assert await client.actor("trip", "a").read() == 1
        assert [await client.actor("count", it).add(0) for it in ("seats", "places", "meals")] == [0, 0, 1]


@virtual
async def test_an_undoing_outlasts_a_crash_of_its_caller():
    async with Cluster(3, app=travel("crash")) as cluster, cluster.client() as client:
        await cluster.advance(10)
        await client.actor("trip", "a").start()
        await client.actors.move("trip", "a", to="n3")
        call = asyncio.create_task(client.actor("trip", "a", timeout=90).book())
        await cluster.advance(5)
        cluster.kill("n3")
        await call
        assert [await client.actor("count", it).add(0) for it in ("seats", "places", "meals")] == [1, 1, 1]


@virtual
async def test_each_run_of_an_alarm_acts_and_its_ids_displace_no_id_of_the_user():
    settings = load(env={"FDN_ACTORS__REPLIES_MAX": "16"}, files=()).settings
    async with Cluster(1, app=shop(), settings=settings) as cluster:
        node = cluster[0]
        assert await node.actor("stock", "tea", id="own").take(1) == 1
        await node.actor("order", "a").repeat(20)
        await cluster.advance(10)
        assert await node.actor("stock", "tea", id="own").take(1) == 1
        assert await node.actor("stock", "tea").take(0) == 21


isolated = fdn.App()


@isolated.actor("counter")
class Counter:
    state: int

    def add(self, amount: int) -> int:
        self.state += amount
        return self.state


@isolated.actor("job", isolated=True)
class Job:
    state: list[int]
    node: fdn.sync.Node

    def __init__(self) -> None:
        self.state = []
        self.counts = self.state

    def run(self, marker: str) -> list[int]:
        self.counts.append(self.node.actor(Counter, "all").add(1))
        if not (path := pathlib.Path(marker)).exists():
            path.touch()
            undone = self.node.actor(Counter, marker[-1])
            undone.add(1)
            try:
                raise OSError("no database")
            finally:
                undone.add(-1)
        self.node.actor(Counter, marker[-1]).add(1)
        return self.state


def test_an_isolated_actor_rolls_back_and_its_inner_call_acts_once(tmp_path):
    with fdn.sync.Node(isolated, bind="tcp://127.0.0.1:0", data_dir=":temp:") as node:
        for count in (1, 2):
            run = node.actor(Job.run, "a", id=f"run-{count}", timeout=60)
            with pytest.raises(fdn.RemoteError, match="no database"):
                run(str(tmp_path / str(count)))
            assert run(str(tmp_path / str(count))) == [1, 2][:count]
            assert node.actor(Counter, str(count)).add(0) == 1
