import asyncio
import dataclasses
from typing import Any

from fdn.runtime.data.data_routes import DataRoutes
from fdn.runtime.links.link import LinkState
from tests.unit.fdn.harness import virtual


@dataclasses.dataclass
class FakeLink:
    peer: str
    state: LinkState


def link(peer: str, state: LinkState = LinkState.OPEN) -> Any:
    return FakeLink(peer, state)


def make() -> DataRoutes:
    return DataRoutes(asyncio.get_running_loop())


@virtual
async def test_a_route_is_direct_until_another_is_chosen():
    routes = make()
    assert (routes.of("c"), "c" in routes) == ((), False)
    assert not routes.set("c", ())
    assert routes.set("c", ("b",))
    assert not routes.set("c", ("b",))
    assert (routes.of("c"), "c" in routes) == (("b",), True)
    assert routes.set("c", ("d",))
    assert routes.set("c", ())
    assert "c" not in routes


@virtual
async def test_an_adopted_route_is_kept_if_it_is_confirmed_in_time():
    routes = make()
    assert routes.adopt("c", ("b",))
    assert not routes.adopt("c", ("d",))
    routes.adopt("e", ("b",))
    routes.on_confirmed("e")
    assert routes.unconfirmed() == []
    await asyncio.sleep(2.1)
    assert routes.unconfirmed() == ["c"]
    assert routes.unconfirmed() == []


@virtual
async def test_the_peers_in_use_are_reported_when_they_change():
    routes = make()
    links = [link("b"), link("c", LinkState.IDLE), link("d", LinkState.DIALING)]
    assert routes.report(links) == {"b": True, "d": True}
    assert routes.report(links) is None
    routes.on_direct_dial("d", opened=False)
    assert routes.report(links) == {"b": True, "d": False}
    routes.on_direct_dial("d", opened=True)
    assert routes.report(links) == {"b": True, "d": True}
    await asyncio.sleep(14.0)
    assert routes.report([]) is None  # a new way begins without a link
    await asyncio.sleep(2.0)
    assert routes.report([]) == {}


@virtual
async def test_an_unconnectable_peer_is_retried_while_it_is_reached_over_relays():
    routes = make()
    routes.on_direct_dial("c", opened=False)
    assert routes.failing() == []
    routes.set("c", ("b",))
    assert routes.failing() == ["c"]
    assert routes.report([link("c")]) == {"c": False}
    await asyncio.sleep(20.0)
    assert routes.report([link("c", LinkState.IDLE)]) == {}  # nobody talks to it any more
    assert routes.failing() == []


@virtual
async def test_a_failed_dial_is_forgotten_when_nothing_is_sent_to_that_member():
    routes = make()
    routes.on_direct_dial("c", opened=False)
    assert routes.report([]) == {"c": False}
    await asyncio.sleep(20.0)
    assert routes.report([]) == {}
    assert routes.is_empty()


@virtual
async def test_a_gone_member_is_forgotten():
    routes = make()
    routes.adopt("c", ("b",))
    routes.on_direct_dial("c", opened=False)
    routes.forget("c")
    assert (routes.of("c"), routes.failing(), routes.report([])) == ((), [], None)
    await asyncio.sleep(3.0)
    assert routes.unconfirmed() == []
