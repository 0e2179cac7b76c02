"""A call that runs again acts once, also in the actors that it calls."""

import asyncio
import contextlib
import pathlib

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


@pytest.mark.parametrize(("error", "taken"), [(OSError("no database"), 2), (fdn.Conflict("no funds"), 4)])
@pytest.mark.parametrize("is_alarm", [False, True])
@virtual
async def test_a_retry_repeats_the_inner_calls_only_after_a_refusal(error, taken, is_alarm):
    async with Cluster(1, app=shop(error)) as cluster:
        order = cluster[0].actor("order", "a", id="order-1")
        with contextlib.suppress(fdn.Error):
            await (order.place_later() if is_alarm else order.place())
        await cluster[0].actors.stop("order", "a")
        await (cluster.advance(30) if is_alarm else order.place())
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
async def test_a_retry_with_other_inner_arguments_is_refused_each_time():
    async with Cluster(1, app=shop(OSError("no database"), amounts=[4, 3, 2])) as cluster:
        for text in ("no database", "other arguments", "other arguments"):
            with pytest.raises(fdn.Error, match=text):
                await cluster[0].actor("order", "a", id="order-1").place()
        assert await cluster[0].actor("stock", "tea").take(0) == 3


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
            raise OSError("no database")
        return self.state


def test_an_isolated_actor_rolls_back_and_its_inner_call_acts_once(tmp_path):
    with fdn.sync.Node(isolated, bind="tcp://127.0.0.1:0", data_dir=":temp:") as node:
        for count in (1, 2):
            run = node.actor(Job.run, "a", id=f"run-{count}", timeout=60)
            with pytest.raises(fdn.RemoteError, match="no database"):
                run(str(tmp_path / str(count)))
            assert run(str(tmp_path / str(count))) == [1, 2][:count]
