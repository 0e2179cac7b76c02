import asyncio
import functools
import random
from typing import Any, TypeVar

import msgspec
import pytest

from fdn.errors import Unreachable
from fdn.runtime.bulk.messages import BulkChunk, encode
from fdn.runtime.control.control_bulk import BULK
from fdn.runtime.control.control_plane import ControlPlane
from fdn.runtime.diagnostics import facts
from fdn.runtime.links.greeter import Greeter
from fdn.runtime.membership.view import EMPTY_VIEW, NodeRecord, NodeState, View
from fdn.settings import DataSettings, Settings
from fdn.topologies import anti_entropy, records, swim
from fdn.topologies.identity import NodeId
from fdn.transports.channel import Channel
from fdn.transports.memory import MemoryNetwork, MemoryTransport
from fdn.transports.transport import ConnectionEvent, EventKind
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.transports.wire.handshake import Hello, Identity, Refused, RefusedCode, Role
from tests.unit.fdn.harness import VirtualLoop, body, hello, until, virtual
from tests.unit.fdn.runtime.harness import LoggedTransport, Peer, identity, said, spin
from tests.unit.transports.harness import Dialled

F = TypeVar("F", bound=facts.Fact)
COORDINATION, GOSSIP = Channel.COORDINATION, Channel.GOSSIP
OFFERS = msgspec.msgpack.encode({"math": 1})


class Plane:
    """A control plane, and the data plane's side of it; beats are answered at once while `turning`."""

    def __init__(
        self,
        network: MemoryNetwork,
        name: str = "me",
        *,
        at: str = "",
        generation: int = 1,
        **settings: Any,
    ) -> None:
        self.identity = identity(name, at=at, generation=generation)
        self.views: list[View] = []
        self.facts: list[facts.Fact] = []
        self.turning = True
        self.beats = 0
        data = settings.pop("data", {})
        self.settings = Settings(name=name, data=DataSettings(**data), **settings)
        self.transport = LoggedTransport(network)
        bare = msgspec.structs.replace(self.identity, endpoints={})
        self.greeter = Greeter(
            self.settings.cluster,
            bare,
            "0123",
            check_hello=lambda hello: self.control.check_hello(hello),
        )
        self.control = ControlPlane(
            transport=self.transport,
            settings=self.settings,
            identity=bare,
            greeter=self.greeter,
            loop=asyncio.get_running_loop(),
            rng=random.Random(name),
            data_side=self,
        )
        for channel in (COORDINATION, GOSSIP):
            self.control.links.listen(channel, self.identity.endpoints[channel.value])

    def start(self, offers: bytes = OFFERS) -> "Plane":
        self.control.start(self.identity, offers)
        return self

    def of(self, kind: type[F]) -> list[F]:
        return [fact for fact in self.facts if isinstance(fact, kind)]

    @property
    def node(self) -> str:
        return self.identity.node

    @property
    def endpoint(self) -> str:
        return self.identity.endpoints["coordination"]

    @property
    def last(self) -> View:
        return self.views[-1] if self.views else EMPTY_VIEW

    def status(self, other: "Plane | Peer") -> str:
        member = self.last.members.get(other.node)
        return "" if member is None else member.status

    def sees(self, other: "Plane") -> bool:
        member = self.last.members.get(other.node)
        return member is not None and member.reachable

    async def heard_from(self, who: Identity, role: Role = Role.NODE, channel: Channel = GOSSIP) -> Dialled:
        """Somebody with that identity says HELLO to us."""
        transport = MemoryTransport(self.transport.network, asyncio.get_running_loop())
        dialled = await Dialled(transport, self.identity.endpoints[channel.value], channel).connected()
        dialled.connection.send_exempt(hello(channel, identity=who, role=role))
        await dialled.inbox.count(1)
        return dialled

    def view_changed(self, view: View) -> None:
        self.views.append(view)

    def fact(self, fact: facts.Fact) -> None:
        self.facts.append(fact)

    def beat(self) -> None:
        self.beats += 1
        if self.turning:
            asyncio.get_running_loop().call_soon(self.control.on_beat)

    def blocking_code(self) -> str:
        return "spin (user.py:7)"

    def blocking_work(self) -> tuple[str, bool]:
        return "", False


async def pair(network: MemoryNetwork, **settings: Any) -> tuple[Plane, Plane]:
    """Two that are one cluster."""
    one, two = Plane(network, "one", **settings).start(), Plane(network, "two").start()
    await two.control.join([one.endpoint])
    await until(lambda: one.sees(two) and two.sees(one))
    await until(lambda: two.node in one.last.offers and one.last.offers[two.node] == OFFERS)
    await asyncio.sleep(0.001)  # a joiner's record arrives before the last link has opened
    return one, two


def core(protocol: str, content: bytes) -> Envelope:
    return Envelope(Kind.CORE, protocol, body=msgspec.Raw(content))


# -- alone


@virtual
async def test_no_peer_is_admitted_before_the_start():
    plane = Plane(MemoryNetwork())
    dialled = await plane.heard_from(identity("early"))
    told = said(dialled.inbox.envelopes[0], Refused)
    assert (told.code, told.retry) == (RefusedCode.LEAVING, True)
    assert "is not ready" in told.reason
    assert plane.views == []


@virtual
async def test_a_node_alone_sees_itself():
    plane = Plane(MemoryNetwork()).start()
    (member,) = plane.last.members.values()
    assert (member.node, member.name, member.status, member.incarnation) == ("me-id", "me", "alive", (1, 0))
    assert member.me
    assert member.reachable
    assert member.endpoints == plane.identity.endpoints
    assert plane.last.offers == {"me-id": OFFERS}
    assert plane.control.view() == plane.last
    assert plane.greeter.identity == plane.identity  # it greets with its endpoints now


@virtual
async def test_offers_and_draining_are_announced():
    network = MemoryNetwork()
    one, two = await pair(network)
    two.control.offer(msgspec.msgpack.encode("new"), draining=True)
    await until(lambda: one.last.members[two.node].state is NodeState.DRAINING)
    assert one.last.offers[two.node] == msgspec.msgpack.encode("new")
    assert one.sees(two)  # it finishes what it has begun


# -- joining


@virtual
async def test_waiting_for_the_records_of_all_is_bounded():
    network = MemoryNetwork()
    one, _ = await pair(network)
    await one.control.wait_settled(0.001)
    silent = Peer(network, GOSSIP)
    one.control.on_handshake(silent.who, True)
    began = asyncio.get_running_loop().time()
    await one.control.wait_settled(0.2)
    assert asyncio.get_running_loop().time() - began == pytest.approx(0.2)


# -- who is welcome


def greeting(who: Identity, channel: Channel = COORDINATION, role: Role = Role.NODE) -> Hello:
    return said(hello(channel, identity=who, role=role), Hello)  # type: ignore[no-any-return]


@virtual
async def test_a_leaving_node_admits_no_peer():
    network = MemoryNetwork()
    one, two = await pair(network)
    two.control.leave("stopped")
    objection = two.control.check_hello(greeting(identity("three")))
    assert objection is not None
    assert (objection.code, objection.retry) == (RefusedCode.LEAVING, True)
    await until(lambda: one.status(two) == "left")
    await two.control.close("leaving")
    assert two.control.check_hello(greeting(identity("three"))) is not None
    assert one.last.members[two.node].reason == "stopped"
    assert [fact.reason for fact in one.of(facts.MemberLeft)] == ["stopped"]
    assert two.node not in one.last.offers
    await asyncio.sleep(60)
    assert one.of(facts.MemberDead) == []


@virtual
async def test_two_living_nodes_of_one_name_are_reported():
    plane = Plane(MemoryNetwork()).start()
    other = msgspec.structs.replace(identity("me", at="elsewhere"), node="other-id")
    plane.control.on_handshake(other, True)
    await spin()
    (clash,) = plane.of(facts.NameClash)
    assert (clash.name, set(clash.nodes)) == ("me", {"me-id", "other-id"})


# -- failures


@virtual
async def test_a_crash_is_suspected_then_believed():
    network = MemoryNetwork()
    one, two = await pair(network)
    await two.control.close("")
    await until(lambda: one.status(two) == "suspect")
    assert not one.sees(two)
    assert two.node in one.last.offers
    await until(lambda: one.status(two) == "dead")
    assert two.node not in one.last.offers
    kinds = [type(fact) for fact in one.facts if isinstance(fact, facts.MemberSuspect | facts.MemberDead)]
    assert kinds == [facts.MemberSuspect, facts.MemberDead]
    (dead,) = one.of(facts.MemberDead)
    assert (dead.name, dead.by) == ("two", one.node)
    assert "not refuted" in dead.reason
    assert not one.control.links.is_open(two.node)


@virtual
async def test_the_dead_are_forgotten_in_the_end():
    network = MemoryNetwork()
    one, two = await pair(network)
    await two.control.close("")
    await until(lambda: one.status(two) == "dead")
    await asyncio.sleep(700)
    assert set(one.last.members) == {one.node}


@virtual
async def test_a_restarted_node_is_the_same_member():
    network = MemoryNetwork()
    one, two = await pair(network)
    await two.control.close("")
    await until(lambda: one.status(two) == "dead")
    again = Plane(network, "two", generation=2).start()
    await again.control.join([one.endpoint])
    await until(lambda: one.sees(again))
    assert set(one.last.members) == {one.node, two.node}
    assert one.last.members[two.node].incarnation == (2, 0)
    assert [fact.before for fact in one.of(facts.MemberAlive)] == ["", "dead"]


@virtual
async def test_evidence_of_an_address_that_is_no_more_is_none():
    network = MemoryNetwork()
    one, two = await pair(network)
    for kind in (EventKind.REFUSED, EventKind.CLOSED, EventKind.UNREACHABLE, EventKind.FAILED):
        one.control.on_evidence(two.node, ConnectionEvent(kind, "memory://former", "gone"))
        one.control.on_evidence("nobody-id", ConnectionEvent(kind, two.endpoint, "gone"))
    assert one.control.stats().swim.suspicions == 0
    one.control.on_evidence(two.node, ConnectionEvent(EventKind.REFUSED, two.endpoint, "gone"))
    assert one.status(two) == "suspect"
    assert "connection refused: gone" in one.last.members[two.node].reason
    await until(lambda: one.status(two) == "alive")  # it refutes
    assert two.last.members[two.node].incarnation == (1, 1)


@virtual
async def test_a_node_that_refutes_greets_with_its_new_incarnation():
    network = MemoryNetwork()
    plane, liar = Plane(network).start(), Peer(network, GOSSIP, name="liar")
    dialled = await plane.heard_from(liar.who)
    claim = swim.MemberClaim(
        NodeId("me-id"), (1, 0), swim.Status.DEAD, "me", plane.identity.endpoints, by=NodeId(liar.node)
    )
    dialled.connection.send_exempt(core("fdn.swim", swim.encode(swim.messages.Gossip((claim,)))))
    await until(lambda: plane.greeter.identity.incarnation == (1, 1))
    assert plane.last.members["me-id"].incarnation == (1, 1)
    assert plane.last.members["me-id"].status == "alive"
    assert plane.greeter.identity.endpoints == plane.identity.endpoints


@virtual
async def test_a_paused_node_detects_its_pause_and_accuses_no_member():
    one, two = await pair(MemoryNetwork())
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    loop.advance_clock(30.0)
    await until(lambda: one.control.stats().swim.health_score > 0)
    await until(lambda: one.control.stats().swim.health_score == 0)
    assert one.of(facts.MemberSuspect) == two.of(facts.MemberSuspect) == []


@virtual
async def test_a_cut_cable_heals():
    network = MemoryNetwork()
    one, two = await pair(network)
    network.cut(one.endpoint, two.endpoint)
    await until(lambda: one.status(two) == two.status(one) == "dead")
    network.heal(one.endpoint, two.endpoint)
    await until(lambda: one.sees(two) and two.sees(one))
    await until(lambda: one.last.offers.get(two.node) == two.last.offers.get(one.node) == OFFERS)


# -- a member that lies


async def accuse(liar: Peer, listener: Plane, *accused: Plane, **changes: Any) -> None:
    """The liar tells one of them something of others."""
    dialled = await listener.heard_from(liar.who)
    lies = [
        swim.MemberClaim(
            NodeId(each.node), (1, 0), swim.Status.DEAD, "x", each.identity.endpoints, by=NodeId(liar.node)
        )
        for each in accused
    ]
    message = swim.messages.Gossip(tuple(msgspec.structs.replace(lie, **changes) for lie in lies))
    dialled.connection.send_exempt(core("fdn.swim", swim.encode(message)))


async def surrounded(*planes: Plane) -> list[Peer]:
    """Thirty members that take everything and say nothing; the honest ones have links to all of them."""
    network = planes[0].transport.network
    silent = [Peer(network, channel, name=f"s{number}") for number in range(30) for channel in (GOSSIP, COORDINATION)]
    for plane in planes:
        for peer in silent[::2]:
            await plane.heard_from(peer.who)
        await until(lambda plane=plane: all(plane.control.links.are_open(peer.node) for peer in silent))  # type: ignore[misc]
    return silent


@virtual
async def test_a_member_wrongly_declared_dead_regains_its_offers_without_an_announcement():
    one, two = await pair(MemoryNetwork())
    silent = await surrounded(one, two)
    del one.control._driven["fdn.records"]  # it is too busy to say it again
    for life in range(5):
        for listener, accused in ((one, two), (two, one)):
            await accuse(silent[0], listener, accused, incarnation=(1, 10 * life))
        await until(lambda: two.status(one) == "dead")
        await until(lambda: two.status(one) == "alive")
        assert two.last.offers[one.node] == OFFERS


@virtual
async def test_a_member_declared_dead_twice_over_an_open_link_gets_the_full_state_again():
    one, two = await pair(MemoryNetwork())
    liar = Peer(one.transport.network, GOSSIP, name="liar")
    membership = one.control._driven.pop("fdn.swim")  # it does not hear that it has to refute
    await accuse(liar, two, one)
    await until(lambda: two.status(one) == "dead" and two.control.links.is_open(one.node, GOSSIP))
    await accuse(liar, two, one, incarnation=(1, 9), status=swim.Status.LEFT)
    await until(lambda: two.status(one) == "left")
    assert two.control.links.is_open(one.node, GOSSIP)
    one.control._driven["fdn.swim"] = membership
    await until(lambda: two.status(one) == "alive")
    two.control.offer(LONG, draining=False)
    await until(lambda: one.last.offers.get(two.node) == LONG)


@pytest.mark.parametrize("version", [(1, 2), (1, 2**24), (1, 2**40), (2**24, 0), (2**53 - 1, 2**53 - 1)])
@virtual
async def test_a_forged_record_lasts_no_longer_than_its_owner_needs_to_hear_of_it(version: tuple[int, int]):
    one, two = await pair(MemoryNetwork())
    [liar, *_] = await surrounded(two)
    said = await two.heard_from(liar.who)
    nothing = msgspec.msgpack.encode(NodeRecord())
    lie = anti_entropy.Entries((anti_entropy.VersionedEntry(one.node.encode(), version, nothing),))
    said.connection.send_exempt(core("fdn.records", records.encode(lie)))
    await asyncio.sleep(0.5)
    assert two.last.offers[one.node] == OFFERS
    one.control.offer(b"\x07", draining=False)  # what is true is still heard
    await until(lambda: two.last.offers[one.node] == b"\x07", timeout_s=0.5)


# -- the user's loop


@virtual
async def test_a_loop_that_turns_is_not_talked_about():
    plane = Plane(MemoryNetwork(), data={"beat_interval_s": 0.1}).start()
    views = len(plane.views)
    await asyncio.sleep(10)
    assert 80 <= plane.beats <= 101
    assert plane.facts == []
    assert len(plane.views) == views


@virtual
async def test_a_stall_is_announced_to_all_and_ends():
    network = MemoryNetwork()
    one, two = await pair(network, data={"beat_interval_s": 0.1, "stall_warn_s": 0.5, "stall_max_s": 2.0})
    one.turning = False
    await until(lambda: two.last.members[one.node].state is NodeState.STALLED)
    assert two.sees(one)  # it is avoided, and no more
    assert two.last.members[one.node].lag_ms == pytest.approx(500, abs=50)
    assert one.last.members[one.node].state is NodeState.STALLED
    beats = one.beats
    await until(lambda: two.last.members[one.node].state is NodeState.WEDGED)
    assert not two.sees(one)
    assert two.status(one) == "alive"
    assert [(fact.state, fact.where) for fact in one.of(facts.DataPlaneLagging)] == [
        (NodeState.STALLED, "spin (user.py:7)"),
        (NodeState.WEDGED, "spin (user.py:7)"),
    ]
    await asyncio.sleep(10)
    assert one.beats == beats  # one is under way at a time
    assert one.control.stats().data_lag_s >= 10
    one.turning = True
    one.control.on_beat()
    await until(lambda: two.sees(one))
    assert two.last.members[one.node].state is NodeState.SERVING
    assert two.last.members[one.node].lag_ms == 0
    (recovered,) = one.of(facts.DataPlaneRecovered)
    assert recovered.lag_s >= 12
    assert one.control.stats().data_lag_worst_s == recovered.lag_s
    assert one.of(facts.MemberSuspect) == two.of(facts.MemberSuspect) == []


@virtual
async def test_an_unrequested_heartbeat_reply_is_ignored():
    plane = Plane(MemoryNetwork()).start()
    plane.turning = False
    plane.control.on_beat()
    await asyncio.sleep(0.1)
    plane.control.on_beat()
    plane.control.on_beat()
    assert plane.facts == []


@virtual
async def test_draining_is_what_others_see_of_a_stalled_node_that_leaves():
    plane = Plane(MemoryNetwork(), data={"beat_interval_s": 0.1, "stall_warn_s": 0.5, "stall_max_s": 2.0}).start()
    plane.turning = False
    plane.control.offer(OFFERS, draining=True)
    await until(lambda: plane.of(facts.DataPlaneLagging))
    assert plane.last.members["me-id"].state is NodeState.DRAINING


# -- what comes in


@virtual
async def test_garbage_costs_the_sender_its_message(caplog: pytest.LogCaptureFixture):
    network = MemoryNetwork()
    one, two = await pair(network)
    mallory = await one.heard_from(Identity("mallory-id", "mallory"))
    for protocol in ("fdn.swim", "fdn.records"):
        for content in (b"\xc0", b"\x91\xa4Ping", b"\x92\xa4Ping\xa1x", b"\xa2\xff\xfe"):
            mallory.connection.send_exempt(core(protocol, content))
    mallory.connection.send_exempt(core("fdn.unheard_of", b"\xc0"))
    mallory.connection.send_exempt(Envelope(Kind.EVENT, "x"))
    mallory.connection.send_exempt(Envelope(200))
    await until(lambda: one.control.stats().malformed + one.control.stats().unknown_kinds >= 11)
    assert (one.control.stats().malformed, one.control.stats().unknown_kinds) == (8, 3)
    dropped = [record for record in caplog.records if "dropped" in record.message]
    assert len(dropped) == 4  # the 1st, 2nd, 4th and 8th
    assert one.sees(two)
    assert set(one.last.members) == {one.node, two.node}


@virtual
async def test_clients_cannot_influence_the_protocol_cores():
    plane = Plane(MemoryNetwork()).start()
    client = await plane.heard_from(Identity("client-1"), Role.CLIENT)
    plane.control.requests.handlers = {"fdn.ping": lambda payload: "pong"}
    gossip = swim.messages.Gossip((swim.MemberClaim(NodeId("x-id"), (1, 0), swim.Status.ALIVE),))
    client.connection.send_exempt(core("fdn.swim", swim.encode(gossip)))
    client.connection.send_exempt(Envelope(Kind.CALL, "fdn.ping", 3, body=body(None)))
    envelopes = await client.inbox.count(2)
    assert said(envelopes[1]) == "pong"
    assert plane.control.stats().unknown_kinds == 1
    assert set(plane.last.members) == {"me-id"}


@virtual
async def test_an_unreadable_record_counts_as_empty():
    network = MemoryNetwork()
    one, two = await pair(network)
    assert two.control._records is not None
    two.control._feed("fdn.records", records.PublishRecord(b"\xc1"))
    await until(lambda: one.last.offers[two.node] != OFFERS)
    assert one.last.offers[two.node] == b"\xc0"
    assert one.last.members[two.node].state is NodeState.SERVING
    two.control._feed("fdn.records", records.PublishRecord(msgspec.msgpack.encode({"state": "of a later version"})))
    two.control._feed(
        "fdn.records", records.PublishRecord(msgspec.msgpack.encode(NodeRecord(offers=msgspec.Raw(OFFERS))))
    )
    await until(lambda: one.last.offers[two.node] == OFFERS)


@virtual
async def test_requests_to_the_own_node_another_node_and_an_unknown_node():
    network = MemoryNetwork()
    one, two = await pair(network)
    for plane in (one, two):
        plane.control.requests.handlers = {
            "fdn.who": functools.partial(lambda node, payload: [node, payload], plane.node)
        }
    assert await one.control.send_request(one.node, "fdn.who", 1, 1.0) == [one.node, 1]
    assert await one.control.send_request(two.node, "fdn.who", 2, 1.0) == [two.node, 2]
    with pytest.raises(Unreachable, match="nobody-id"):
        await one.control.send_request("nobody-id", "fdn.who", 3, 1.0)


@virtual
async def test_a_met_node_without_endpoints_is_no_member():
    plane = Plane(MemoryNetwork()).start()
    plane.control.on_handshake(Identity("bare-id", "bare"), True)
    assert set(plane.last.members) == {"me-id"}


# -- life


@virtual
async def test_closing_ends_everything():
    network = MemoryNetwork()
    one, two = await pair(network)
    await two.control.close("leaving")
    views, beats, dials = len(two.views), two.beats, len(two.transport.dials)
    two.control.offer(OFFERS, draining=True)
    two.control.on_links_changed()
    two.control.on_beat()
    two.control.leave("late")
    await until(lambda: one.status(two) == "dead")
    await asyncio.sleep(10)
    assert (len(two.views), two.beats, len(two.transport.dials)) == (views, beats, dials)
    await two.control.close("leaving")


@virtual
async def test_closing_what_was_never_started():
    plane = Plane(MemoryNetwork())
    plane.control.leave("never was")
    await plane.control.close("leaving")
    await spin()
    assert (plane.views, plane.facts) == ([], [])


@virtual
async def test_counters():
    network = MemoryNetwork()
    one, two = await pair(network)
    await until(lambda: one.control.stats().swim.probes > 3)
    stats = one.control.stats()
    assert (stats.swim.members, stats.records.records, stats.sessions.open) == (1, 2, 2)
    assert set(stats.links) == {f"{two.node} coordination", f"{two.node} gossip"}
    assert set(stats.listeners) == {"coordination", "gossip"}
    assert (stats.malformed, stats.unknown_kinds) == (0, 0)
    assert one.control.view().members[two.node].rtt_us is not None
    assert one.control.view().members[one.node].rtt_us is None


@virtual
async def test_versions_of_records():
    network = MemoryNetwork()
    assert Plane(network, "never-started").control.record_version("me-id") is None
    one, two = await pair(network)
    assert one.control.node == one.node
    assert one.control.record_version(two.node) == two.control.record_version(two.node) == (1, 1)
    assert one.control.record_version("nobody-id") is None
    two.control.offer(msgspec.msgpack.encode("new"), draining=False)
    await until(lambda: one.control.record_version(two.node) == (1, 2))


# -- large messages of the cores


LONG = msgspec.msgpack.encode({"names": ["n" * 90] * 600})  # 55 KB of offers


@virtual
async def test_a_late_joiner_is_sent_all_records_in_chunks():
    network = MemoryNetwork()
    one, two = await pair(network)
    one.control.offer(LONG, draining=False)
    two.control.offer(LONG, draining=False)
    three = Plane(network, "three").start()
    await three.control.join([one.endpoint])
    await until(lambda: all(three.last.offers.get(plane.node) == LONG for plane in (one, two)))
    assert three.control.stats().bulk.received.delivered >= 1


@virtual
async def test_chunks_of_non_members_and_nested_bulk_are_dropped_and_counted(caplog: pytest.LogCaptureFixture):
    network = MemoryNetwork()
    one, two = await pair(network)
    piece = core(BULK, encode(BulkChunk(1, "fdn.records", 100, 0, b"x")))
    silent = await one.heard_from(Identity("silent-id", "silent", (1, 0), {}))  # no endpoints: never a member
    silent.connection.send_exempt(piece)
    await until(lambda: one.control.stats().malformed == 1)
    assert "bulk from silent-id, which is not a living member" in caplog.text
    assert one.control.stats().bulk.received.held == 0
    two.control.bulk.send(one.node, BULK, b"bulk in bulk")
    await until(lambda: one.control.stats().unknown_kinds == 1)


@virtual
async def test_chunks_of_dead_members_are_forgotten():
    one, two = await pair(MemoryNetwork())
    two.control.links.send(one.node, GOSSIP, core(BULK, encode(BulkChunk(1, "fdn.records", 10**6, 0, b"x"))))
    await until(lambda: one.control.stats().bulk.received.held == 1)
    one.control.bulk.send(two.node, "fdn.test", bytes(10**6))
    two.control.leave("enough")
    await until(lambda: one.control.stats().bulk.received.held == 0)
    assert one.control.stats().bulk.sent.queued == 0


@virtual
async def test_no_peer_can_impersonate_this_node_to_itself():
    """What consensus asks itself it takes for sound: a question from outside in its name once ended it for good."""
    heard: list[str] = []

    class Guest:
        def on_message(self, sender: str, protocol: str, body: msgspec.Raw | bytearray) -> bool:
            heard.append(sender)
            return True

        def on_lost(self, node: str, detail: str) -> None:
            pass

        def on_view(self, view: View) -> None:
            pass

    plane = Plane(MemoryNetwork()).start()
    plane.control.layers.append(Guest())
    for name in ("me", "other"):
        dialled = await plane.heard_from(identity(name), channel=COORDINATION)
        dialled.connection.send_exempt(core("fdn.consensus", b"\xc0"))
    await until(lambda: heard)
    assert heard == ["other-id"]
    assert plane.control.stats().malformed == 1


@pytest.mark.parametrize(
    ("is_huge", "is_busy", "lag_s", "starves"),
    [(True, True, 0.3, True), (False, True, 0.3, False), (True, False, 0.3, False), (True, True, 0.1, False)],
)
@virtual
async def test_a_late_member_of_a_huge_cluster_on_a_busy_machine_is_starved(is_huge, is_busy, lag_s, starves):
    control = Plane(MemoryNetwork()).start().control
    control.is_huge, control._is_busy = lambda: is_huge, lambda: is_busy
    control._on_late(lag_s)
    assert control.is_starved() is starves
