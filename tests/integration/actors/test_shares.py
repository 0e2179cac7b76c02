"""Alarms get a share of a node and of a leader, and never all of it."""

import asyncio
import datetime

import pytest

import fdn
from fdn.testing import Cluster, until, virtual


def shop(rung, slow_s=0.0):
    app = fdn.App("shop")

    class Ringer:
        state: int
        me: fdn.ActorContext

        async def set(self, at: datetime.datetime) -> None:
            self.state += 1
            self.me.alarm(self.ring, at=at)

        async def count(self) -> int:
            return self.state

    @app.actor("cart")
    class Cart(Ringer):
        async def ring(self) -> None:
            await asyncio.sleep(slow_s)
            rung.append("cart")

    @app.actor("auction")
    class Auction(Ringer):
        async def ring(self) -> None:
            rung.append("auction")

    return app, Cart, Auction


@virtual
async def test_idle_actors_are_evicted_for_alarms_and_calls():
    app, cart, auction = shop(rung := [])
    async with Cluster(1, app=app, parts={"actors": {"active_max": 10}}) as cluster:
        due = cluster.now + datetime.timedelta(seconds=20)
        for key in range(60):
            await cluster[0].actor(cart, key).set(due)
        await until(lambda: len(rung) == 60)
        assert await cluster[0].actor(auction, 1).count() == 0
        assert [await cluster[0].actor(cart, key).count() for key in range(60)] == [1] * 60


@virtual
async def test_an_actor_without_saved_state_is_never_evicted():
    app = fdn.App("shop")

    @app.actor("counter")
    class Counter:
        total = 0

        async def add(self) -> int:
            self.total += 1
            return self.total

    async with Cluster(1, app=app, parts={"actors": {"active_max": 2}}) as cluster:
        assert [await cluster[0].actor(Counter, key).add() for key in (0, 1)] == [1, 1]
        with pytest.raises(fdn.Overloaded):
            await cluster[0].actor(Counter, 2).add()
        assert [await cluster[0].actor(Counter, key).add() for key in (0, 1)] == [2, 2]


@pytest.mark.long
@virtual
async def test_slow_alarms_of_one_class_leave_slots_to_another(monkeypatch):
    monkeypatch.setattr("fdn.services.actors.alarm_scheduler._SLOTS", 2)
    monkeypatch.setattr("fdn.services.actors.alarm_scheduler._SLOTS_MIN", 1)
    app, cart, auction = shop(rung := [], slow_s=20)
    async with Cluster(1, app=app) as cluster:
        due = cluster.now + datetime.timedelta(seconds=10)
        await asyncio.gather(*(cluster[0].actor(cart, key).set(due) for key in range(80)))
        later = due + datetime.timedelta(seconds=2)
        await asyncio.gather(*(cluster[0].actor(auction, key).set(later) for key in range(8)))
        await cluster.advance((later - cluster.now).total_seconds() + 2)
        assert rung == ["auction"] * 8
        await until(lambda: len(rung) == 88, "all alarms ring", 400)


@virtual
async def test_slow_alarms_of_one_class_leave_a_share_of_a_small_node_to_another():
    app, cart, auction = shop(rung := [], slow_s=30)
    async with Cluster(1, app=app, parts={"actors": {"active_max": 16}}) as cluster:
        due = cluster.now + datetime.timedelta(seconds=10)
        for key in range(10):
            await cluster[0].actor(cart, key).set(due + datetime.timedelta(seconds=key / 10))
        await cluster[0].actor(auction, 1).set(due + datetime.timedelta(seconds=3))
        await cluster.advance((due - cluster.now).total_seconds() + 4)
        assert rung == ["auction"]


@virtual
async def test_mass_alarms_begin_a_few_at_a_time_and_fill_their_slots_if_they_wait():
    app, cart, _ = shop(rung := [], slow_s=5)
    async with Cluster(1, app=app) as cluster:
        due = cluster.now + datetime.timedelta(seconds=10)
        await asyncio.gather(*(cluster[0].actor(cart, key).set(due) for key in range(200)))
        await cluster.advance((due - cluster.now).total_seconds() + 5.1)
        assert 0 < len(rung) <= 32
        await cluster.advance(1)
        assert len(rung) == 200


@virtual
async def test_idle_actors_leave_when_their_states_fill_the_limit_in_bytes():
    app = fdn.App("shop")

    @app.actor("album", idle="1d")
    class Album:
        state: bytes

        async def add(self, size: int) -> int:
            self.state += bytes(size)
            return len(self.state)

    async with Cluster(1, app=app, parts={"actors": {"active_bytes_max": 550_000}}) as cluster:
        for size, total in ((10, 10), (100_000, 100_010), (0, 100_010)):
            assert [await cluster[0].actor(Album, key).add(size) for key in range(20)] == [total] * 20
            await cluster.advance(1)
            assert len(cluster[0]._parts.get("actors").hosts["album"].active) == (20 if total == 10 else 5)
