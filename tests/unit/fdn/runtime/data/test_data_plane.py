import asyncio
import random
from collections.abc import Callable
from typing import Any, TypeVar

import pytest

import fdn
from fdn.runtime.data.data_links import DATA_CHANNELS
from fdn.runtime.data.data_plane import DataPlane, NoTicket, Origin, Ticket
from fdn.runtime.diagnostics.facts import Fact
from fdn.runtime.links.link import LinkState
from fdn.runtime.membership.view import Member, View
from fdn.settings import DataSettings, LinkSettings, Settings
from fdn.transports.channel import Channel
from fdn.transports.memory import MemoryConnection, MemoryNetwork, MemoryTransport
from fdn.transports.wire.batch import encode_batch
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.transports.wire.handshake import Bye, Identity, Role, Welcome
from tests.unit.fdn.harness import body, hello, until, virtual
from tests.unit.fdn.runtime.harness import GARBAGE, LoggedTransport, Peer, greeter, identity, said, spin
from tests.unit.transports.harness import Dialled

F = TypeVar("F", bound=Fact)
DATA, EVENTS = DATA_CHANNELS
NEVER = 86400.0


class Rig:
    """The data plane of node `me`, with what it tells."""

    def __init__(self, network: MemoryNetwork, data: dict[str, Any] | None = None, **links: Any) -> None:
        self.network = network
        self.transport = LoggedTransport(network)
        self.facts: list[Fact] = []
        self.handled: list[tuple[Origin, Envelope, Ticket]] = []
        self.told: list[tuple[str, ...]] = []
        settings = Settings(data=DataSettings(**data or {}), links=LinkSettings(**links))
        self.plane = DataPlane(
            transport=self.transport,
            greeter=greeter(credit=(settings.data.credit_messages, settings.data.credit_bytes)),
            settings=settings,
            loop=asyncio.get_running_loop(),
            rng=random.Random(7),
            publish=self.facts.append,
        )
        self.plane.handlers[Kind.CALL] = self.plane.handlers[Kind.REPLY] = self._handle
        self.plane.links.on_peer_lost = lambda node, reason: self.told.append(("peer lost", node, reason))
        self.plane.on_caller_gone = lambda node: self.told.append(("caller gone", node))
        self.plane.on_client_session_closed = lambda session: self.told.append(("its session closed", session.peer))
        self.endpoints = {channel: self.plane.listen(channel, f"memory://me.{channel}") for channel in DATA_CHANNELS}
        self.plane.start()

    def of(self, kind: type[F]) -> list[F]:
        return [fact for fact in self.facts if isinstance(fact, kind)]

    def show(self, *members: Member) -> None:
        """A new view, that holds these."""
        self.plane.on_view(View({member.node: member for member in members}, {}))

    async def enter(self, who: Identity, channel: Channel = DATA, **said: Any) -> Dialled:
        transport = MemoryTransport(self.network, asyncio.get_running_loop())
        dialled = await Dialled(transport, self.endpoints[channel], channel).connected()
        dialled.connection.send_exempt(hello(channel, identity=who, **said))
        await dialled.inbox.count(1)
        return dialled

    async def asked_by(self, who: Identity, **said: Any) -> Origin:
        """Somebody calls; returns how to answer."""
        dialled = await self.enter(who, **said)
        before = len(self.handled)
        dialled.connection.send(call(1))
        await until(lambda: len(self.handled) > before)
        return self.handled[-1][0]

    def _handle(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        if envelope.id == 666:
            raise ZeroDivisionError
        self.handled.append((origin, envelope, ticket))


def call(number: int) -> Envelope:
    return Envelope(Kind.CALL, "math.add", number, body=body(number))


def member(who: Identity, status: str = "alive", **fields: Any) -> Member:
    fields.setdefault("endpoints", who.endpoints)
    return Member(
        node=who.node, name=who.name, status=status, incarnation=who.incarnation, tags={}, reason="why", **fields
    )


# -- views


@pytest.mark.parametrize("status", ["dead", "left"])
def test_a_member_that_is_gone(status: str):
    @virtual
    async def scenario() -> None:
        network = MemoryNetwork()
        rig, peer = Rig(network), Peer(network)
        rig.show(member(peer.who))
        link = rig.plane.links.link(peer.node, DATA)
        await link.wait_open()
        caller = await rig.enter(peer.who)
        rig.show(member(peer.who, status))
        assert link.state is LinkState.CLOSED
        if status == "left":  # its last answers may be on their way, too
            assert rig.told == [("caller gone", peer.node)]
            await asyncio.sleep(1.0)
        assert rig.told == [("caller gone", peer.node), ("peer lost", peer.node, f"peer is {status}: why")]
        if status == "dead":
            await caller.inbox.count(2)
            assert caller.inbox.envelopes[1].kind == Kind.BYE
        else:  # what it sent before it left may still be on its way, and its own goodbye behind that
            assert rig.plane.stats().sessions.open == 1
        rig.show(member(peer.who, status))
        assert len(rig.told) == 2  # once
        rig.show(member(peer.who))
        assert rig.plane.links.link(peer.node, DATA) is not link

    scenario()


@virtual
async def test_a_member_that_returns_at_once_is_not_lost_after_its_return():
    network = MemoryNetwork()
    rig, peer = Rig(network), Peer(network)
    rig.show(member(peer.who))
    await rig.enter(peer.who)
    rig.show(member(peer.who, "left"))
    rig.show(member(peer.who))
    told = [("caller gone", peer.node), ("peer lost", peer.node, "peer is left: why")]
    assert rig.told == told
    await asyncio.sleep(2.0)
    assert rig.told == told


@virtual
async def test_members_that_join_stay_or_are_suspected_change_nothing():
    rig, who = Rig(MemoryNetwork()), identity("n1")
    for status in ("alive", "suspect", "alive"):
        rig.show(member(who, status))
    assert rig.told == []


@virtual
async def test_members_that_were_dead_when_we_came():
    rig = Rig(MemoryNetwork())
    rig.show(member(identity("n1"), "dead"))
    assert rig.told == [("caller gone", "n1-id"), ("peer lost", "n1-id", "n1 is dead: why")]


@virtual
async def test_a_member_that_has_moved_or_is_forgotten():
    network = MemoryNetwork()
    rig, peer = Rig(network), Peer(network)
    rig.show(member(peer.who))
    former = rig.plane.links.link(peer.node, DATA)
    rig.show(member(identity("peer", at="elsewhere", generation=2)))
    assert rig.told == [("caller gone", peer.node), ("peer lost", peer.node, "peer has moved")]
    assert former.state is LinkState.CLOSED
    assert rig.plane.links.link(peer.node, DATA).endpoint == "memory://elsewhere.data"
    rig.show()
    assert rig.told[2:] == [("caller gone", peer.node), ("peer lost", peer.node, "it is forgotten")]


# -- what comes in


@virtual
async def test_envelopes_go_to_the_handler_registered_for_their_kind():
    rig = Rig(MemoryNetwork())
    dialled = await rig.enter(identity("n1"))
    dialled.connection.send(call(7))
    await until(lambda: rig.handled)
    ((origin, envelope, _),) = rig.handled
    assert (origin.peer, origin.is_client, envelope.id, said(envelope)) == ("n1-id", False, 7, 7)
    dialled.connection.send(Envelope(99))
    dialled.connection.send(Envelope(200))
    await until(lambda: rig.plane.stats().unknown_kinds == 2)


@virtual
async def test_nothing_is_handled_before_a_hello():
    network = MemoryNetwork()
    rig = Rig(network)
    transport = MemoryTransport(network, asyncio.get_running_loop())
    for channel in DATA_CHANNELS:
        stranger = await Dialled(transport, rig.endpoints[channel], channel).connected()
        stranger.connection.send(call(1))
        stranger.connection.send_exempt(Envelope(Kind.REPLY, id=1))
    await until(lambda: rig.plane.stats().sessions.unintroduced == 4)
    assert rig.handled == []


@virtual
async def test_a_fault_of_ours_costs_one_message(caplog: pytest.LogCaptureFixture):
    rig = Rig(MemoryNetwork())
    dialled = await rig.enter(identity("n1"))
    for number in (1, 666, 2):
        dialled.connection.send(call(number))
    await until(lambda: len(rig.handled) == 2)
    assert [envelope.id for _, envelope, _ in rig.handled] == [1, 2]
    assert rig.plane.stats().handler_faults == 1
    assert "handling an envelope of kind 5 failed" in caplog.text


@virtual
async def test_a_goodbye_ends_the_session():
    rig = Rig(MemoryNetwork())
    node, client = await rig.enter(identity("n1")), await rig.enter(Identity("client-1"), role=Role.CLIENT)
    for dialled in (node, client):
        dialled.connection.send_exempt(Envelope(Kind.BYE))
    await until(lambda: rig.plane.stats().sessions.open == 0)
    # A node's end shows in the view.
    assert rig.told == [("its session closed", "client-1")]
    assert rig.plane.stats().unknown_kinds == 0


# -- credit


async def credits_of(rig: Rig, sent: int, take: Callable[[list[Ticket]], None]) -> list[Any]:
    """What a caller is granted after it has sent so many calls in one batch."""
    peer = Peer(rig.network)
    dialled = await rig.enter(peer.who, epoch=77)
    connection = dialled.connection
    connection.grant(*said(dialled.inbox.envelopes[0], Welcome).credit)
    connection.send(call(0))  # alone; the others leave together
    for number in range(1, sent):
        connection.send(call(number))
    await until(lambda: len(rig.handled) == sent)
    take([ticket for _, _, ticket in rig.handled])
    await asyncio.sleep(1)
    return [said(envelope) for envelope in peer.heard if envelope.kind == Kind.CREDIT]


@virtual
async def test_credit_for_messages_handled_at_once_is_granted_anew():
    rig = Rig(MemoryNetwork(), {"credit_messages": 16})
    ((epoch, messages, size),) = await credits_of(rig, 9, lambda tickets: None)
    assert (epoch, messages) == (77, 25)
    assert size > 8 * 1024 * 1024


@virtual
async def test_below_half_a_window_nothing_is_granted():
    rig = Rig(MemoryNetwork(), {"credit_messages": 16})
    assert await credits_of(rig, 7, lambda tickets: None) == []


@virtual
async def test_a_batch_is_granted_anew_when_the_last_of_it_is_taken_up():
    rig = Rig(MemoryNetwork(), {"credit_messages": 16})

    def hold(origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        ticket.held += 1
        rig.handled.append((origin, envelope, ticket))

    rig.plane.handlers[Kind.CALL] = hold
    grants: list[Any] = []

    def take(tickets: list[Ticket]) -> None:
        for ticket in tickets[:-1]:
            ticket.release()
        loop = asyncio.get_running_loop()
        loop.call_later(0.5, lambda: grants.append(rig.plane.stats().links))  # before the last, nothing was answered
        loop.call_later(0.6, tickets[-1].release)

    ((_, messages, _),) = await credits_of(rig, 12, take)
    assert messages == 28
    assert grants == [{}]


@virtual
async def test_of_what_was_sent_without_credit_no_more_is_kept_than_with_it():
    rig = Rig(MemoryNetwork(), {"credit_messages": 1000, "credit_bytes": 100_000})
    kept: list[Ticket] = []

    def keep(origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        ticket.held += 1
        kept.append(ticket)

    rig.plane.handlers[Kind.CALL] = keep
    dialled = await rig.enter(identity("n1"))
    dialled.connection.grant(10**9, 10**12)

    async def send() -> None:
        before = rig.plane.stats().overdrawn
        for number in range(100):
            dialled.connection.send(Envelope(Kind.CALL, "math.add", number, body=body(bytes(10_000))))
        await until(lambda: rig.plane.stats().overdrawn >= before + 80)
        await spin()

    await send()
    assert len(kept) <= 40  # twice the window, and a batch over each
    before = len(kept)
    for ticket in kept:
        ticket.release()
    await send()
    assert before < len(kept) < 3 * before


@virtual
async def test_nothing_that_needs_credit_hides_behind_what_needs_none():
    rig = Rig(MemoryNetwork())
    dialled = await rig.enter(identity("n1"))
    connection = dialled.connection
    assert isinstance(connection, MemoryConnection)
    connection._pass_on(encode_batch([Envelope(Kind.REPLY, "", 1), call(2), Envelope(Kind.REPLY, "", 3), call(4)]))
    await until(lambda: len(rig.handled) == 2)
    await spin()
    assert [envelope.id for _, envelope, _ in rig.handled] == [1, 3]
    assert rig.plane.stats().malformed == 2


@virtual
async def test_replies_need_no_credit():
    rig = Rig(MemoryNetwork(), {"credit_messages": 16})
    peer = Peer(rig.network)
    dialled = await rig.enter(peer.who)
    for number in range(100):
        dialled.connection.send_exempt(Envelope(Kind.REPLY, id=number))
    await until(lambda: len(rig.handled) == 100)
    assert all(isinstance(ticket, NoTicket) for _, _, ticket in rig.handled)
    ticket = rig.handled[0][2]
    ticket.release()
    await asyncio.sleep(1)
    assert peer.heard == []


@virtual
async def test_credit_opens_the_link_that_it_means():
    network = MemoryNetwork()
    rig, peer = Rig(network), Peer(network)
    peer.answer = lambda hello: Envelope(
        Kind.WELCOME, body=body(Welcome(1, "fdn", peer.who, hello.epoch, credit=(1, 1 << 20), release=fdn.__version__))
    )
    rig.show(member(peer.who))
    link = rig.plane.links.link(peer.node, DATA)
    connection = await link.wait_open()
    for number in range(4):
        connection.send(call(number))
        await spin()
    receiver, other = await rig.enter(peer.who), await rig.enter(identity("other"))
    client = await rig.enter(Identity(peer.node), role=Role.CLIENT)
    for said_by, epoch in ((receiver, link.epoch + 1), (other, link.epoch), (client, link.epoch)):
        said_by.connection.send_exempt(Envelope(Kind.CREDIT, body=body((epoch, 100, 1 << 30))))
    await asyncio.sleep(1)
    calls = lambda: [envelope.id for envelope in peer.heard if envelope.kind == Kind.CALL]  # noqa: E731
    assert calls() == [0]
    receiver.connection.send_exempt(Envelope(Kind.CREDIT, body=body((link.epoch, 3, 1 << 20))))
    await until(lambda: len(calls()) > 1)
    await asyncio.sleep(1)
    assert calls()[:3] == [0, 1, 2]
    assert rig.plane.stats().malformed == 0


@pytest.mark.parametrize("content", [None, [], [1, 2], [1, "2", 3], {"a": 1}, "x", [1.5, 2, 3]], ids=repr)
def test_credit_that_cannot_be_read(content: Any):
    @virtual
    async def scenario() -> None:
        rig = Rig(MemoryNetwork())
        dialled = await rig.enter(identity("n1"))
        dialled.connection.send_exempt(Envelope(Kind.CREDIT, body=body(content)))
        await until(lambda: rig.plane.stats().malformed == 1)
        assert rig.plane.stats().handler_faults == 0

    scenario()


def test_a_garbled_credit_past_the_transport():
    @virtual
    async def scenario() -> None:
        rig = Rig(MemoryNetwork())
        origin = await rig.asked_by(identity("n1"))
        rig.plane._on_credit(origin, Envelope(Kind.CREDIT, body=GARBAGE), NoTicket())
        assert rig.plane.stats().malformed == 1

    scenario()


# -- life


@virtual
async def test_closing_sends_goodbye_to_nodes_and_clients():
    network = MemoryNetwork()
    rig, peer = Rig(network), Peer(network)
    rig.show(member(peer.who))
    await rig.plane.links.link(peer.node, DATA).wait_open()
    client = await rig.enter(Identity("client-1"), role=Role.CLIENT)
    await rig.plane.close()
    await until(lambda: peer.heard)
    assert said(peer.heard[0], Bye) == Bye("stopping")
    await client.inbox.count(2)
    assert said(client.inbox.envelopes[1], Bye) == Bye("stopping")
    assert rig.transport._closed
    assert (rig.plane.links.first, rig.plane.links._sweep) == ({}, None)
    await rig.plane.close()
    rig.show()


@virtual
async def test_ports_can_be_given_free_again():
    rig = Rig(MemoryNetwork())
    assert set(rig.plane.stats().listeners) == {"data", "events"}
    rig.plane.unlisten()
    assert rig.plane.stats().listeners == {}
    for channel in DATA_CHANNELS:
        assert rig.plane.listen(channel, rig.endpoints[channel]) == rig.endpoints[channel]


# -- what was long on its way


@virtual
async def test_a_message_that_expired_in_flight_is_dropped_and_counted():
    network = MemoryNetwork()
    rig = Rig(network)
    caller = await rig.enter(identity("caller"))
    clock = Envelope(Kind.SENT, "", 7_000_000)
    loop = asyncio.get_running_loop()

    def calls(sent_ago_s: float, *left_ms: int) -> None:
        """What left so long ago, each with so much time."""
        caller.connection.send(Envelope(Kind.SENT, "", clock.id + int(1000 * (loop.time() - begin - sent_ago_s))))
        for number, left in enumerate(left_ms, 1):
            caller.connection.send(Envelope(Kind.CALL, "math.add", number, left, None, body(number)))

    begin = loop.time()
    calls(0.0, 1000, 10)
    await until(lambda: len(rig.handled) == 2)
    assert [envelope.deadline_ms for _, envelope, _ in rig.handled] == [1000, 10]
    await asyncio.sleep(5.0)
    calls(0.5, 1000, 400, 501, 0)
    await until(lambda: len(rig.handled) == 4)
    (_, first, _), (_, last, _) = rig.handled[2:]
    assert (first.id, round(first.deadline_ms, -1)) == (1, 500), "the age is taken off"
    assert (last.id, last.deadline_ms) == (4, 0), "what has no deadline has time"
    assert rig.plane.stats().expired == 2
    await asyncio.sleep(1.0)
    calls(0.0, 100)
    await until(lambda: len(rig.handled) == 5)
    assert rig.handled[4][1].deadline_ms == 100, "the queue is gone"
    await asyncio.sleep(1.0)
    calls(0.8, 860, 100)
    await until(lambda: len(rig.handled) == 6)
    calls(0.8, 860, 950)
    await until(lambda: len(rig.handled) == 7)
    assert [it.id for _, it, _ in rig.handled[5:]] == [1, 2], "after a miss, a call needs more time for its answer"
    await rig.plane.close()
