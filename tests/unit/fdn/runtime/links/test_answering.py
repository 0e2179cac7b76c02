import asyncio

from fdn.transports.memory import MemoryNetwork
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.transports.wire.handshake import Identity, Role
from tests.unit.fdn.harness import until, virtual
from tests.unit.fdn.runtime.data.test_data_plane import DATA, Rig, call, member
from tests.unit.fdn.runtime.harness import Peer, identity


@virtual
async def test_a_node_gets_replies_on_our_own_link():
    network = MemoryNetwork()
    rig, peer = Rig(network), Peer(network)
    origin = await rig.asked_by(peer.who)
    origin.reply(Envelope(Kind.REPLY, id=1))
    origin.reply(Envelope(Kind.REPLY, id=2))
    await until(lambda: len(peer.heard) == 2)
    origin.reply(Envelope(Kind.REPLY, id=3))
    await until(lambda: len(peer.heard) == 3)
    assert [envelope.id for envelope in peer.heard] == [1, 2, 3]
    assert len(rig.transport.dials) == 1


@virtual
async def test_a_client_gets_replies_on_the_connection_of_its_request():
    rig = Rig(MemoryNetwork())
    client = await rig.enter(Identity("client-1"), role=Role.CLIENT)
    client.connection.send(call(1))
    await until(lambda: rig.handled)
    rig.handled[0][0].reply(Envelope(Kind.REPLY, id=1))
    await client.inbox.count(2)
    assert client.inbox.envelopes[1].kind == Kind.REPLY
    assert rig.transport.dials == []


@virtual
async def test_an_impostor_is_not_sent_the_replies_of_the_real_node():
    network = MemoryNetwork()
    rig, peer = Rig(network), Peer(network)
    thief = Peer(network, name="peer", at="thief")
    rig.show(member(peer.who))
    origin = await rig.asked_by(thief.who)
    origin.reply(Envelope(Kind.REPLY, id=1))
    await until(lambda: peer.heard)
    assert (thief.hellos, thief.heard) == ([], [])


@virtual
async def test_a_newer_incarnation_overrides_the_known_address():
    network = MemoryNetwork()
    rig, reborn = Rig(network), Peer(network, at="elsewhere")
    rig.show(member(identity("peer")))
    origin = await rig.asked_by(identity("peer", at="elsewhere", generation=2))
    origin.reply(Envelope(Kind.REPLY, id=1))
    await until(lambda: reborn.heard)


@virtual
async def test_a_peer_claiming_a_newer_incarnation_gets_only_replies_at_its_new_address():
    network = MemoryNetwork()
    rig, peer = Rig(network), Peer(network)
    thief = Peer(network, at="thief")
    rig.show(member(peer.who))
    robber = await rig.asked_by(identity("peer", at="thief", generation=2))
    robber.reply(Envelope(Kind.REPLY, id=1))
    await until(lambda: thief.heard)
    honest = await rig.asked_by(peer.who)
    honest.reply(Envelope(Kind.REPLY, id=2))
    await until(lambda: peer.heard)
    assert rig.plane.links.link(peer.node, DATA).endpoint == peer.endpoint
    thief.crash()
    await asyncio.sleep(1)
    assert [envelope.id for envelope in thief.heard] == [1]
    assert rig.told == []  # the loss of that link says nothing of the member


@virtual
async def test_an_impersonated_member_is_found_at_its_membership_address():
    network = MemoryNetwork()
    rig, peer = Rig(network), Peer(network)
    thief = Peer(network, at="thief")
    early = await rig.asked_by(thief.who)
    early.reply(Envelope(Kind.REPLY, id=1))
    await until(lambda: thief.heard)
    rig.show(member(peer.who))
    assert rig.plane.links.link(peer.node, DATA).endpoint == peer.endpoint


@virtual
async def test_replies_without_a_route_are_counted():
    network = MemoryNetwork()
    rig, mute = Rig(network, pending_messages_max=2), Peer(network, name="mute", answer=lambda hello: None)
    unheard = await rig.asked_by(Identity("bare-id", "bare"))
    unheard.reply(Envelope(Kind.REPLY, id=1))
    assert rig.plane.stats().unanswerable == 1
    waiting = await rig.asked_by(mute.who)
    for number in range(5):
        waiting.reply(Envelope(Kind.REPLY, id=number))
    assert rig.plane.stats().unanswerable == 4
    late = await rig.asked_by(identity("late"))
    await rig.plane.close()
    late.reply(Envelope(Kind.REPLY, id=1))
    assert rig.plane.stats().unanswerable == 5
