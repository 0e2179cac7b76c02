import asyncio

import msgspec
import pytest

import fdn
from fdn.errors import Unreachable
from fdn.runtime.data.data_links import DATA_CHANNELS
from fdn.runtime.diagnostics.facts import HandshakeRefused, LinkDown, LinkUp
from fdn.runtime.links.link import LinkState
from fdn.transports.channel import Channel
from fdn.transports.memory import MemoryNetwork
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.transports.wire.handshake import Bye, Welcome
from tests.unit.fdn.harness import body, until, virtual
from tests.unit.fdn.runtime.data.test_data_plane import DATA, EVENTS, Rig, call, member
from tests.unit.fdn.runtime.harness import Peer, identity, refused, said, spin


@virtual
async def test_a_link_to_a_member_is_made_once_and_opened_on_first_use():
    network = MemoryNetwork()
    rig, peer = Rig(network), Peer(network)
    rig.show(member(peer.who))
    link = rig.plane.links.link(peer.node, DATA)
    assert rig.plane.links.link(peer.node, DATA) is link
    assert rig.plane.links.link(peer.node, EVENTS) is not link
    assert (link.kept, link.endpoint, rig.transport.dials) == (False, peer.endpoint, [])
    connection = await link.wait_open()
    connection.send(call(1))
    await until(lambda: peer.heard)
    assert [(fact.node, fact.channel) for fact in rig.of(LinkUp)] == [(peer.node, "data")]
    assert set(rig.plane.stats().links) == {f"{peer.node} data"}


@virtual
async def test_messages_held_until_a_link_opens_count_as_waiting_to_leave():
    """Or a node that stops when its last call is done would take the answer along."""
    network = MemoryNetwork()
    rig, peer = Rig(network), Peer(network)
    rig.show(member(peer.who))
    assert rig.plane.links.link(peer.node, DATA).send_exempt(Envelope(Kind.REPLY, "", 1))
    assert rig.plane.links.queued() == 1
    await until(lambda: not rig.plane.links.queued())
    await until(lambda: peer.heard)


@virtual
async def test_non_members_and_members_without_an_endpoint_have_no_route():
    rig = Rig(MemoryNetwork())
    rig.show(member(identity("deaf", EVENTS)))
    for node in ("stranger-id", "deaf-id"):
        with pytest.raises(Unreachable, match=f"no route to node {node} on the data channel: it is not a member"):
            rig.plane.links.link(node, DATA)
    await rig.plane.close()
    with pytest.raises(Unreachable, match="this node is stopping"):
        rig.plane.links.link("deaf-id", EVENTS)


@pytest.mark.parametrize("channel", DATA_CHANNELS)
def test_calls_fail_when_an_open_link_is_lost(channel: Channel):
    @virtual
    async def scenario() -> None:
        network = MemoryNetwork()
        rig, peer = Rig(network), Peer(network, channel)
        rig.show(member(peer.who))
        await rig.plane.links.link(peer.node, channel).wait_open()
        peer.crash()
        await until(lambda: rig.of(LinkDown))
        (down,) = rig.of(LinkDown)
        assert (down.node, down.channel, down.reason) == (peer.node, channel.value, "closed: closed by the peer")
        lost = ("peer lost", peer.node, "the data link to it was lost (closed: closed by the peer)")
        assert rig.told == ([lost] if channel is DATA else [])

    scenario()


@virtual
async def test_a_refusing_and_a_silent_peer_are_unreachable_but_only_the_first_is_lost():
    network = MemoryNetwork()
    rig, mute = Rig(network, handshake_timeout_s=1.0), Peer(network, name="mute", answer=lambda hello: None)
    gone = identity("gone")
    rig.show(member(gone), member(mute.who))
    for node in (gone.node, mute.node):
        with pytest.raises(Unreachable):
            await rig.plane.links.link(node, DATA).wait_open()
    # That nobody answers is no proof that calls sent before have not been carried out.
    assert rig.told == [
        ("peer lost", gone.node, "the data link to it was lost (refused: nobody listens there)"),
    ]


@virtual
async def test_a_refusal_is_a_fact():
    network = MemoryNetwork()
    rig, peer = Rig(network), Peer(network, answer=lambda hello: refused("no"))
    rig.show(member(peer.who))
    with pytest.raises(Unreachable, match="refused: no"):
        await rig.plane.links.link(peer.node, DATA).wait_open()
    (fact,) = rig.of(HandshakeRefused)
    assert (fact.endpoint, fact.reason, fact.inbound) == (peer.endpoint, "no", False)
    await rig.enter(identity("n1"), cluster="west")
    assert [fact.inbound for fact in rig.of(HandshakeRefused)] == [False, True]


@virtual
async def test_idle_links_are_closed_and_used_ones_stay():
    network = MemoryNetwork()
    rig = Rig(network, idle_close_s=10.0)
    idle, used = Peer(network, name="idle"), Peer(network, name="used")
    rig.show(member(idle.who), member(used.who))
    await rig.plane.links.link(idle.node, DATA).wait_open()
    connection = await rig.plane.links.link(used.node, DATA).wait_open()
    for number in range(10):
        connection.send(call(number))
        await asyncio.sleep(4)
    assert rig.plane.links.link(idle.node, DATA).state is LinkState.IDLE
    assert said(idle.heard[0], Bye) == Bye("idle")
    assert rig.plane.links.link(used.node, DATA).connection is connection
    await rig.plane.links.link(idle.node, DATA).wait_open()  # and back again
    assert rig.told == []


@virtual
async def test_too_many_links_are_not_kept_for_long():
    network = MemoryNetwork()
    rig = Rig(network, idle_close_s=600.0, open_max=2)
    peers = [Peer(network, name=f"p{number}") for number in range(4)]
    rig.show(*(member(peer.who) for peer in peers))
    for peer in peers[:2]:
        await rig.plane.links.link(peer.node, DATA).wait_open()
    await asyncio.sleep(10)
    assert len(rig.plane.stats().links) == 2
    for peer in peers[2:]:
        await rig.plane.links.link(peer.node, DATA).wait_open()
    await until(lambda: len(rig.plane.stats().links) <= 2, timeout_s=5.0)
    await rig.plane.links.link(peers[0].node, DATA).wait_open()  # and back again


@virtual
async def test_a_link_that_waits_for_credit_is_not_idle():
    network = MemoryNetwork()
    rig, peer = Rig(network, idle_close_s=10.0), Peer(network)
    peer.answer = lambda hello: Envelope(
        Kind.WELCOME, body=body(Welcome(1, "fdn", peer.who, hello.epoch, credit=(1, 1000), release=fdn.__version__))
    )
    rig.show(member(peer.who))
    connection = await rig.plane.links.link(peer.node, DATA).wait_open()
    for number in range(3):
        connection.send(call(number))
        await spin()
    await asyncio.sleep(60)
    assert rig.plane.links.link(peer.node, DATA).connection is connection


@virtual
async def test_links_made_to_reply_to_non_members_are_not_kept_forever():
    network = MemoryNetwork()
    rig = Rig(network, idle_close_s=10.0)
    for number in range(3):
        origin = await rig.asked_by(identity(f"stranger{number}"))
        origin.reply(Envelope(Kind.REPLY, id=1))
    peer = Peer(network)
    (await rig.asked_by(peer.who)).reply(Envelope(Kind.REPLY, id=1))
    await asyncio.sleep(60)
    assert rig.plane.links.first == {}
    assert rig.plane.links._sent_before == {}


@virtual
async def test_messages_that_come_back_on_our_own_link_are_dropped():
    network = MemoryNetwork()
    rig, peer = Rig(network), Peer(network)
    rig.show(member(peer.who))
    await rig.plane.links.link(peer.node, DATA).wait_open()
    peer.say(Envelope(Kind.REPLY, id=1))
    await until(lambda: rig.plane.stats().unknown_kinds == 1)
    assert rig.handled == []


@pytest.mark.parametrize(("backoff_s", "connections"), [(0.0, 1), (0.8, 1), (6.4, 2)])
@virtual
async def test_a_connection_in_long_backoff_is_replaced_when_its_member_returns(backoff_s, connections, monkeypatch):
    network = MemoryNetwork()
    rig, peer = Rig(network), Peer(network)
    rig.show(msgspec.structs.replace(member(peer.who), reachable=False))
    link = rig.plane.links.link(peer.node, DATA)
    monkeypatch.setattr(type(await link.wait_open()), "backoff_s", backoff_s)
    rig.show(msgspec.structs.replace(member(peer.who), reachable=True))
    await link.wait_open()
    assert (link.opened_count, len(rig.of(LinkDown))) == (connections, connections - 1)


@pytest.mark.parametrize(("status", "in_use"), [("alive", {"gone-id": False}), ("dead", None)])
@virtual
async def test_no_relay_is_sought_for_a_dead_member(status, in_use):
    rig = Rig(MemoryNetwork())
    rig.show(msgspec.structs.replace(member(identity("gone", DATA)), status=status))
    with pytest.raises(Unreachable):
        await rig.plane.links.link("gone-id", DATA).wait_open()
    assert rig.plane.links.in_use() == in_use


@pytest.mark.parametrize(("reachable", "backoff_s", "losses"), [(True, 3.2, 0), (True, 6.4, 1), (False, 6.4, 0)])
@virtual
async def test_a_connection_that_stalls_alone_is_replaced(reachable, backoff_s, losses, monkeypatch):
    network = MemoryNetwork()
    rig, peer = Rig(network), Peer(network)
    rig.show(msgspec.structs.replace(member(peer.who), reachable=reachable))
    link = rig.plane.links.link(peer.node, DATA)
    monkeypatch.setattr(type(await link.wait_open()), "backoff_s", backoff_s)
    rig.plane.links.in_use()
    assert link.losses == losses


@pytest.mark.parametrize(("blocked_s", "arrives"), [(7.0, True), (300.0, False)])
@virtual
async def test_a_reply_waits_a_while_for_a_caller_that_answers_no_handshake(blocked_s, arrives):
    network = MemoryNetwork()
    rig, peer = Rig(network), Peer(network)
    rig.show(member(peer.who))
    answer, peer.answer = peer.answer, lambda hello: None
    link = rig.plane.links.link(peer.node, DATA)
    assert link.send_exempt(Envelope(Kind.REPLY, "", 1))
    await asyncio.sleep(blocked_s)
    assert rig.plane.links.queued() == 0, "a stop does not wait for such a peer"
    peer.answer = answer
    await asyncio.sleep(10)
    assert (len(peer.heard), link.held) == (int(arrives), 0)


@pytest.mark.parametrize("is_starved", [False, True])
@virtual
async def test_a_slow_handshake_on_a_starved_machine_starts_no_search_for_a_relay(is_starved):
    network = MemoryNetwork()
    rig, peer = Rig(network), Peer(network, answer=lambda hello: None)
    rig.show(member(peer.who))
    rig.plane.links.is_starved = lambda: is_starved
    with pytest.raises(Unreachable):
        await rig.plane.links.link(peer.node, DATA).wait_open()
    assert (rig.plane.links.in_use() or {}).get(peer.node, True) is is_starved
