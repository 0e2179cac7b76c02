"""The code of an actor that runs outside a call: its constructor, and what a failed call has left running."""

import asyncio
import enum
import threading
from typing import Any

import pytest

import fdn
from fdn.testing import Cluster, virtual
from tests.integration.actors.test_actors import kinds_of_problems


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


@pytest.mark.parametrize(("how", "delay_s"), [("task", 1), ("task", 3), ("assignment", 3), ("thread", 1)])
@virtual
async def test_tasks_left_by_a_failed_call_change_no_saved_state(how, delay_s, caplog):
    app = fdn.App()

    @app.actor("trip")
    class Trip:
        state: list[str]

        async def book(self, what: str) -> None:
            setattr(self, what, asyncio.create_task(self._reserve(what)))
            if what == "flight":
                raise fdn.Conflict("no seat")

        async def _reserve(self, what: str) -> None:
            await asyncio.sleep(delay_s)
            if how == "assignment":
                self.state = [*self.state, what]
            elif (how, what) == ("thread", "flight"):
                (thread := threading.Thread(target=lambda: self.state.append(what))).start()
                thread.join()
            else:
                self.state.append(what)

        async def read(self) -> Any:
            await asyncio.sleep(2)
            return self.state, self.flight.done()

    async with Cluster(1, app=app) as cluster:
        trip = cluster[0].actor("trip", "a")
        with pytest.raises(fdn.Conflict):
            await trip.book("flight")
        await trip.book("hotel")
        await cluster.advance(2)
        assert await trip.read() == [["hotel"], True]
    assert "late_change_dropped" in caplog.text


@virtual
async def test_an_inexact_value_that_the_saves_have_missed_is_named_when_the_actor_leaves():
    app, colour = fdn.App(), enum.StrEnum("Colour", ["red"])

    @app.actor("box")
    class Box:
        state: list[Any]

        def put(self, number: int) -> None:
            self.state = [colour.red if number == 69 else number]

    async with Cluster(1, app=app) as cluster:
        for number in range(70):
            await cluster[0].actor("box", "a").put(number)
        await cluster[0].actors.stop("box", "a")
        assert await kinds_of_problems(cluster) == {"actor_state_inexact"}
