import asyncio
from typing import Any

import pytest

from fdn.runtime.diagnostics import facts
from fdn.topologies import swim
from fdn.transports.memory import MemoryNetwork
from tests.unit.fdn.harness import until, virtual
from tests.unit.fdn.runtime.control.test_control_plane import (
    GOSSIP,
    LONG,
    OFFERS,
    accuse,
    pair,
)
from tests.unit.fdn.runtime.harness import Peer


@pytest.mark.parametrize("endpoints", [{}, {"gossip": "memory://nowhere"}], ids=["no address", "a wrong one"])
@pytest.mark.parametrize("status", [swim.Status.LEFT, swim.Status.DEAD])
@virtual
async def test_a_member_declared_gone_is_notified_even_if_the_claim_has_a_false_address(status: Any, endpoints: Any):
    network = MemoryNetwork()
    one, two = await pair(network)
    # The liar is suspect itself, so a verdict in its own name would only raise a suspicion.
    lie = {"incarnation": (7, 0), "status": status, "endpoints": endpoints, "by": "another"}
    await accuse(Peer(network, GOSSIP, name="liar"), one, two, **lie)
    await until(lambda: one.status(two) == status.value)
    await until(lambda: one.sees(two) and one.last.offers.get(two.node) == OFFERS, timeout_s=1.0)
    assert one.last.members[two.node].endpoints == two.identity.endpoints
    await asyncio.sleep(10.0)
    assert one.node not in {dead.node for dead in two.of(facts.MemberDead)}  # it had its answers all the time


@virtual
async def test_a_long_record_goes_in_chunks():
    one, two = await pair(MemoryNetwork())
    one.control.offer(LONG, draining=False)
    await until(lambda: two.last.offers[one.node] == LONG)
    assert one.control.stats().bulk.sent.delivered == 1
    assert two.control.stats().bulk.received.delivered == 1
    assert two.control.stats().malformed == 0
