"""The code of an actor that runs outside a call: its constructor, and what its calls have left running."""

import asyncio
import contextvars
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


@pytest.mark.parametrize("end", ["stop", "delete", "rollback"])
@virtual
async def test_an_object_s_tasks_outlast_a_harmless_failure_and_end_with_the_object(end):
    app, tasks, events = fdn.App(), [], []

    @app.actor("poller")
    class Poller:
        state: int
        me: fdn.ActorContext
        node: fdn.Node

        def __init__(self) -> None:
            tasks.append(asyncio.create_task(asyncio.sleep(1000)))

        def refuse(self, change: int) -> None:
            self.state += change
            raise fdn.Conflict("refused")

        async def start(self) -> None:
            tasks.append(asyncio.create_task(asyncio.sleep(1000)))
            tasks.append(asyncio.create_task(asyncio.sleep(1000), context=contextvars.Context()))
            await self.node.subscribe("news", on_news)

        def delete(self) -> None:
            self.me.delete()

    async def on_news(number: int) -> None:
        events.append(number)

    async with Cluster(1, app=app) as cluster:
        node = cluster[0]
        poller = node.actor(Poller, "a")
        for call in (poller.refuse(0), poller.start(), poller.refuse(0)):
            await asyncio.gather(call, return_exceptions=True)
        assert [it.done() for it in tasks] == [False] * 3
        ends = {"stop": lambda: node.actors.stop(Poller, "a"), "delete": poller.delete}
        await asyncio.gather(ends.get(end, lambda: poller.refuse(1))(), return_exceptions=True)
        await node.publish("news", 1)
        await cluster.advance(1)
        assert ([it.cancelled() for it in tasks], events) == ([True, True, False], [1])
        tasks[2].cancel()
