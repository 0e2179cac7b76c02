import asyncio

import msgspec
import pytest

from fdn.errors import Conflict
from fdn.runtime.diagnostics import facts
from fdn.transports.memory import MemoryNetwork
from fdn.transports.wire.handshake import Identity, Refused, RefusedCode, Role
from tests.unit.fdn.harness import until, virtual
from tests.unit.fdn.runtime.control.test_control_plane import (
    GOSSIP,
    Plane,
    greeting,
    pair,
)


@virtual
async def test_a_taken_name_is_a_conflict_after_a_grace_period():
    network = MemoryNetwork()
    first = Plane(network, "one").start()
    again = Plane(network, "one", at="elsewhere")
    again.identity = msgspec.structs.replace(again.identity, node="one-other-id")
    again.start()
    began = asyncio.get_running_loop().time()
    with pytest.raises(Conflict, match=r"the name 'one' belongs to a living node at memory://one\.coordination"):
        await again.control.join([first.endpoint])
    assert 2.0 <= asyncio.get_running_loop().time() - began <= 3.0
    assert len(first.of(facts.HandshakeRefused)) > 1
    assert set(first.last.members) == {"one-id"}


@virtual
async def test_a_name_that_is_given_free_in_time():
    network = MemoryNetwork()
    plane, seed = Plane(network).start(), Plane(network, "seed").start()
    objection = Refused(RefusedCode.NAME_TAKEN, "taken", retry=True)
    seed.greeter._check_hello = lambda hello: objection
    joining = asyncio.create_task(plane.control.join([seed.endpoint]))
    await asyncio.sleep(1.5)
    seed.greeter._check_hello = seed.control.check_hello
    await joining
    assert plane.status(seed) == "alive"


@virtual
async def test_a_name_belongs_to_one_living_node():
    network = MemoryNetwork()
    one, two = await pair(network)
    for name, holder in (("one", one), ("two", two)):
        objection = one.control.check_hello(greeting(Identity("other-id", name)))
        assert objection is not None
        assert (objection.code, objection.retry) == (RefusedCode.NAME_TAKEN, True)
        assert holder.endpoint in objection.reason
        assert one.control.check_hello(greeting(Identity(holder.node, name))) is None  # it is that node
        assert one.control.check_hello(greeting(Identity("other-id", name), GOSSIP)) is None  # asked once, at the door
        assert one.control.check_hello(greeting(Identity("other-id", name), role=Role.CLIENT)) is None
    await two.control.close("")
    await until(lambda: one.status(two) == "dead")
    assert one.control.check_hello(greeting(Identity("other-id", "two"))) is None
