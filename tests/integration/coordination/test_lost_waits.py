"""A request that waits at another node is asked again when its wait is lost."""

import asyncio

import fdn
from fdn.coordination.requests.messages import ConsensusRequestKind
from fdn.coordination.requests.responder import Responder
from fdn.testing import Cluster, virtual


@virtual
async def test_a_watch_goes_on_when_its_node_leaves_the_voters():
    async with Cluster(3) as cluster:
        await cluster[0].kv.put("colour", b"red")
        await cluster.advance(10)
        changes = aiter(cluster[2].kv.watch("size"))
        change = asyncio.ensure_future(anext(changes))
        await cluster.advance(0.5)
        await cluster[2].retire()
        await cluster[0].kv.put("size", b"large")
        assert (await asyncio.wait_for(change, 2)).key == "size"


@virtual
async def test_a_waiter_gets_its_lock_although_its_request_was_lost(monkeypatch):
    answer = Responder.serve

    def lose(self, requester, questions):
        answer(self, requester, [it for it in questions if it.about is not ConsensusRequestKind.LINE])

    async with Cluster(1) as cluster:
        worker = await cluster.start("worker", stateless=True)
        hold = await worker.lock("printer").acquire()
        with monkeypatch.context() as patch:
            patch.setattr(Responder, "serve", lose)
            waiter = asyncio.ensure_future(worker.lock("printer").acquire(timeout=600))
            await cluster.advance(0.5)
        await hold.release()
        assert (await asyncio.wait_for(waiter, 13)).token > hold.token


@virtual
async def test_an_alarm_rings_although_a_reset_has_lost_its_wake_up():
    app = fdn.App("plans")
    rung = asyncio.Event()

    @app.actor("plan")
    class Plan:
        state: int
        me: fdn.ActorContext

        async def renew(self) -> None:
            self.me.alarm(self.expire, after=1)

        async def expire(self) -> None:
            rung.set()

    async with Cluster(1) as cluster:
        worker = await cluster.start("worker", app, stateless=True)
        await worker.actor(Plan, "ann").renew()
        await cluster.advance(0.95)
        cluster.cut(0, worker, one_way=True)
        await cluster.advance(0.06)
        cluster.disconnect(0, worker)
        cluster.heal()
        await asyncio.wait_for(rung.wait(), 3)
