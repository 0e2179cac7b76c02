"""A node that was cut off keeps an actor in memory that has moved on. It must not answer for that actor."""

import contextlib

import msgspec
import pytest

import fdn
from fdn.services.actors.messages import ActorRedirect
from fdn.services.actors.requests import ControlActor
from fdn.testing import Cluster, virtual

app = fdn.App("shop")


@app.actor("counter")
class Counter:
    state: int = 0

    def add(self) -> None:
        self.state += 1


async def former_holder(cluster):
    former = await cluster.start("former", stateless=True)
    await cluster[0].actor(Counter, "a").add()
    await cluster[0].actors.move(Counter, "a", "former")
    cluster.partition(former)
    await cluster.advance(2)
    with contextlib.suppress(fdn.DeadlineExceeded):
        await cluster[0].actor(Counter, "a").add()
    await cluster[0].actor(Counter, "a").add()
    cluster.heal()
    await cluster.settle()
    host = (await former._parts.load("actors")).hosts["counter"]
    assert "a" in host.active
    return host


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("act", ["ring", "stop", "move"])
@virtual
async def test_a_former_holder_redirects_an_order(act):
    async with Cluster(3, app=app, expect=3) as cluster:
        host = await former_holder(cluster)
        answer = await host.direct(ControlActor("counter", "a", act, to="former", is_forwarded=True), 5)
        assert isinstance(answer, ActorRedirect)
        assert "a" not in host.active


@virtual
async def test_an_actor_that_returns_to_a_former_holder_starts_from_its_saved_state():
    async with Cluster(3, app=app, expect=3) as cluster:
        host = await former_holder(cluster)
        await cluster[0].actors.move(Counter, "a", "former")
        saved = (await cluster[0].actors.show(Counter, "a")).state
        assert msgspec.msgpack.decode(host.active["a"].state) == saved > 1
