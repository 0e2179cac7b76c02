"""The code of an actor that runs outside a call: its constructor, and what its calls have left running."""

import asyncio
import contextvars
import functools
import threading
from typing import Any

import pytest

import fdn
from fdn.testing import Cluster, virtual


@virtual
async def test_a_constructor_reads_the_saved_state_and_cannot_replace_it():
    app = fdn.App()

    @app.actor("account")
    class Account:
        state: list[str]

        def __init__(self) -> None:
            self.known = [*self.state]
            self.state.append("opened")

        def pay(self, order: str) -> Any:
            self.state.append(order)
            return self.known, self.state

    async with Cluster(1, app=app) as cluster:
        account = cluster[0].actor("account", "a")
        assert await account.pay("1") == [[], ["opened", "1"]]
        await cluster[0].actors.stop("account", "a")
        assert await account.pay("2") == [["opened", "1"], ["opened", "1", "2"]]


@pytest.mark.parametrize("how", ["task", "nested task", "thread", "executor", "timer", "change", "nothing"])
@virtual
async def test_a_failed_call_ends_the_object_if_it_has_changed_the_state_or_left_work_running(how):
    app, may_go_on, has_run = fdn.App(), threading.Event(), threading.Event()
    tasks = []

    @app.actor("trip")
    class Trip:
        state: list[str]
        calls = 0

        async def book(self) -> None:
            self.calls += 1
            if how == "task":
                tasks.append(asyncio.create_task(self._reserve()))
            elif how == "nested task":
                await asyncio.create_task(self._start())
            elif how == "thread":
                threading.Thread(target=self._block).start()
            elif how == "executor":
                asyncio.get_running_loop().run_in_executor(None, self._block)
            elif how == "timer":
                asyncio.get_running_loop().call_later(1, self.state.append, "flight")
            elif how == "change":
                self.state.append("flight")
            else:
                await asyncio.gather(asyncio.sleep(1), asyncio.to_thread(int))
            raise fdn.Conflict("no seat")

        async def _start(self) -> None:
            tasks.append(asyncio.create_task(self._reserve()))

        async def _reserve(self) -> None:
            try:
                await asyncio.sleep(1)
            finally:
                self.state.append("flight")

        def _block(self) -> None:
            assert may_go_on.wait(30)
            self.state = [*self.state, "flight"]
            has_run.set()

        async def read(self) -> Any:
            may_go_on.set()
            assert how not in ("thread", "executor") or has_run.wait(30)
            await asyncio.sleep(2)
            return self.state, self.calls

    declared = dict(vars(Trip))
    async with Cluster(1, app=app) as cluster:
        trip = cluster[0].actor("trip", "a")
        with pytest.raises(fdn.Conflict):
            await trip.book()
        assert await trip.read() == [[], int(how == "nothing")]
        assert all(it.cancelled() for it in tasks)
    assert vars(Trip) == declared


def traced(method):
    @functools.wraps(method)
    async def run(*arguments):
        await method(*arguments)

    return run


@pytest.mark.parametrize("end", ["stop", "delete", "rollback"])
@virtual
async def test_only_the_tasks_of_the_class_s_own_code_end_with_the_object(end):
    app, own, others = fdn.App(), [], []

    @app.actor("poller")
    class Poller:
        state: int
        me: fdn.ActorContext

        def __init__(self) -> None:
            own.append(asyncio.create_task(self._poll()))

        def refuse(self, change: int) -> None:
            self.state += change
            raise fdn.Conflict("refused")

        async def start(self) -> None:
            async def nested() -> None:
                await self._poll()

            own.extend(map(asyncio.create_task, (nested(), self._traced())))
            others.append(asyncio.create_task(asyncio.sleep(1000)))
            others.append(asyncio.create_task(self._poll(), context=contextvars.Context()))

        def delete(self) -> None:
            self.me.delete()

        async def _poll(self) -> None:
            await asyncio.sleep(1000)

        @traced
        async def _traced(self) -> None:
            await self._poll()

    async with Cluster(1, app=app) as cluster:
        node = cluster[0]
        poller = node.actor(Poller, "a")
        for call in (poller.refuse(0), poller.start(), poller.refuse(0)):
            await asyncio.gather(call, return_exceptions=True)
        assert not any(it.done() for it in own)
        ends = {"stop": lambda: node.actors.stop(Poller, "a"), "delete": poller.delete}
        await asyncio.gather(ends.get(end, lambda: poller.refuse(1))(), return_exceptions=True)
        await cluster.advance(1)
        assert [it.cancelled() for it in own + others] == [True, True, True, False, False]
        for task in others:
            task.cancel()


@pytest.mark.parametrize("form", ["method", "gather", "parent", "later"])
@virtual
async def test_shielded_work_finishes_and_changes_no_saved_state(form):
    app, paid = fdn.App(), []

    @app.actor("till")
    class Till:
        state: int

        async def pay(self) -> None:
            work = self._both() if form == "parent" else self._credit()
            if form in ("gather", "later"):
                work = asyncio.gather(work) if form == "gather" else asyncio.create_task(work)
            if form == "later":
                await asyncio.sleep(0.1)
            await asyncio.shield(work)

        async def _both(self) -> None:
            await asyncio.gather(self._credit())

        async def _credit(self) -> None:
            await asyncio.sleep(2)
            self.state += 1
            paid.append(1)

        def read(self) -> int:
            return self.state

    async with Cluster(1, app=app) as cluster:
        with pytest.raises(fdn.DeadlineExceeded):
            await cluster[0].actor(Till, "a", timeout=1).pay()
        await cluster.advance(5)
        assert (paid, await cluster[0].actor(Till, "a").read()) == ([1], 0)


@pytest.mark.parametrize("is_saved", [True, False])
@virtual
async def test_an_object_s_subscriptions_and_services_end_with_it(is_saved):
    app, events = fdn.App(), []

    @app.actor("reader")
    class Reader:
        if is_saved:
            state: int
        node: fdn.Node
        has_started = False

        async def start(self) -> None:
            if not self.has_started:
                self.has_started = True
                self.node.serve("desk", self._on_news)
                await asyncio.gather(self.node.subscribe("news", self._on_news))

        def refuse(self) -> None:
            if is_saved:
                self.state += 1
            raise fdn.Conflict("refused")

        async def _on_news(self, number: int) -> None:
            events.append(number)

    async with Cluster(1, app=app) as cluster:
        node = cluster[0]
        reader = node.actor(Reader, "a")
        calls = (reader.start(), reader.refuse(), reader.start())
        assert (await asyncio.gather(*calls, return_exceptions=True))[::2] == [None, None]
        await node.publish("news", 0)
        await node.call("desk", 1)
        await node.actors.stop(Reader, "a")
        await cluster.advance(1)
        await node.publish("news", 2)
        await cluster.advance(1)
        assert sorted(events) == [0, 1]
        with pytest.raises(fdn.NotFound):
            await node.call("desk", 3)
