import asyncio
from typing import Any

import pytest

from fdn.errors import ConfigError, Error, Unreachable, VersionMismatch
from fdn.runtime.diagnostics import facts
from fdn.transports.memory import MemoryNetwork
from fdn.transports.wire.handshake import RefusedCode
from tests.unit.fdn.harness import until, virtual
from tests.unit.fdn.runtime.control.test_control_plane import (
    COORDINATION,
    GOSSIP,
    OFFERS,
    Plane,
    pair,
)
from tests.unit.fdn.runtime.harness import Peer, refused


@virtual
async def test_joining_makes_one_cluster():
    network = MemoryNetwork()
    one, two = await pair(network)
    assert {(fact.name, fact.before) for fact in one.of(facts.MemberAlive)} == {("two", "")}
    assert {(fact.name, fact.before) for fact in two.of(facts.MemberAlive)} == {("one", "")}
    three = Plane(network, "three").start()
    await three.control.join(["memory://two"])  # a base address
    assert set(three.last.members) == {one.node, two.node, three.node}
    await three.control.wait_settled(5.0)
    assert three.last.offers == dict.fromkeys((one.node, two.node, three.node), OFFERS)


@virtual
async def test_joining_ourselves_is_done_at_once():
    plane = Plane(MemoryNetwork()).start()
    await plane.control.join(["memory://me", plane.endpoint])
    assert set(plane.last.members) == {"me-id"}


@virtual
async def test_ourselves_and_nobody_else_is_the_first_and_dials_on():
    network = MemoryNetwork()
    plane = Plane(network, join_timeout_s=60.0).start()
    began = asyncio.get_running_loop().time()
    await plane.control.join(["memory://me", "memory://late"])
    assert asyncio.get_running_loop().time() - began < 5.0
    assert set(plane.last.members) == {"me-id"}
    late = Plane(network, "late").start()  # joins nobody: it is found
    await until(lambda: set(plane.last.members) == {"me-id", late.node})


@virtual
async def test_ourselves_and_somebody_silent_is_alone_after_a_while():
    network = MemoryNetwork()
    plane = Plane(network, join_timeout_s=2.0).start()
    silent = Plane(network, "silent").start()
    network.cut(plane.endpoint, silent.endpoint)
    await plane.control.join(["memory://me", "memory://silent"])
    assert set(plane.last.members) == {"me-id"}


@virtual
async def test_a_failed_join_reports_the_outcome_for_each_seed():
    plane = Plane(MemoryNetwork(), join_timeout_s=2.0).start()
    with pytest.raises(Unreachable) as caught:
        await plane.control.join(["memory://nobody", "memory://nowhere"])
    assert "memory://nowhere.coordination: refused (nobody listens there)" in str(caught.value)
    assert "within 2 s" in str(caught.value)


@virtual
async def test_ourselves_and_another_is_the_other():
    network = MemoryNetwork()
    one, two = Plane(network, "one").start(), Plane(network, "two").start()
    await two.control.join([two.endpoint, one.endpoint])
    assert two.status(one) == "alive"


@virtual
async def test_joining_whom_we_know_is_done_at_once():
    network = MemoryNetwork()
    one, two = await pair(network)
    dials = len(one.transport.dials)
    await one.control.join([two.endpoint])
    assert len(one.transport.dials) == dials


@virtual
async def test_a_seed_that_sends_no_members_is_not_a_cluster():
    network = MemoryNetwork()
    plane = Plane(network, join_timeout_s=2.0).start()
    mute = Peer(network, COORDINATION)
    with pytest.raises(Unreachable, match="peer answered, but sent no member list"):
        await plane.control.join([mute.endpoint])


@pytest.mark.parametrize(
    ("code", "error", "hint"),
    [
        (RefusedCode.WRONG_CLUSTER, ConfigError, "correct `cluster`"),
        (RefusedCode.NO_COMMON_VERSION, VersionMismatch, "upgrade"),
        (RefusedCode.WRONG_CHANNEL, ConfigError, "base port"),
        (RefusedCode.MALFORMED, Unreachable, "try another node"),
        ("of_a_later_version", Unreachable, "try another node"),
    ],
)
def test_permanent_refusals_are_not_retried(code: Any, error: type[Error], hint: str):
    @virtual
    async def scenario() -> None:
        network = MemoryNetwork()
        plane = Plane(network).start()
        seed = Peer(network, COORDINATION, answer=lambda hello: refused("because", code))
        with pytest.raises(error, match=f"{seed.endpoint} refused this node: because") as caught:
            await plane.control.join(["memory://nowhere", seed.endpoint])
        assert type(caught.value) is error
        assert hint in caught.value.hint

    scenario()


@virtual
async def test_a_seed_that_is_not_ready_is_retried():
    network = MemoryNetwork()
    plane, seed = Plane(network).start(), Plane(network, "seed")
    joining = asyncio.create_task(plane.control.join([seed.endpoint]))
    await asyncio.sleep(5)
    assert not joining.done()
    seed.start()
    await joining
    assert plane.status(seed) == "alive"


@virtual
async def test_a_seed_that_is_leaving_is_named_in_the_end():
    network = MemoryNetwork()
    plane = Plane(network, join_timeout_s=2.0).start()
    seed = Peer(network, COORDINATION, answer=lambda hello: refused("it is leaving", retry=True))
    with pytest.raises(Unreachable, match=f"{seed.endpoint}: refused: it is leaving"):
        await plane.control.join([seed.endpoint])
    assert len(seed.hellos) > 2


@virtual
async def test_closing_ends_a_join_in_progress():
    plane = Plane(MemoryNetwork()).start()
    joining = asyncio.create_task(plane.control.join(["memory://nowhere"]))
    asking = asyncio.create_task(plane.control.send_request("nobody-id", "fdn.ping", None, 5.0))
    await asyncio.sleep(1)
    began = asyncio.get_running_loop().time()
    await plane.control.close("leaving")
    with pytest.raises(Unreachable, match="stopped while it joined"):
        await joining
    with pytest.raises(Unreachable):
        await asking
    assert asyncio.get_running_loop().time() == began


@virtual
async def test_a_joiner_waits_for_a_slow_seed_that_has_only_dialled_back():
    network = MemoryNetwork()
    plane, seed = Plane(network, join_timeout_s=2.0).start(), Peer(network, COORDINATION, answer=lambda hello: None)
    Peer(network, GOSSIP)
    plane.control.joiner._is_seed_slow = lambda: True
    joining = asyncio.ensure_future(plane.control.join([seed.endpoint]))
    await asyncio.sleep(1)
    await plane.heard_from(seed.who)
    await asyncio.sleep(1.5)
    assert not joining.done()
    joining.cancel()
