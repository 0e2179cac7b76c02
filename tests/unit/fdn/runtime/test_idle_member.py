"""An idle member's open links and messages, counted in virtual time."""

import asyncio
import collections

import pytest

import fdn
from fdn.runtime.control.control_links import ControlLinks
from fdn.services.blackbox.part import BlackBoxPart
from fdn.testing import Cluster, until, virtual
from fdn.transports.channel import Channel

RESTED_S = 25


async def open_channels(node: fdn.Node) -> dict[str, int]:
    return collections.Counter(key.split()[1] for key in (await node.stats()).control.links)


@pytest.mark.parametrize(("preset", "expected"), [("lan", {"gossip": 2}), ("wan", {"gossip": 2, "coordination": 2})])
@virtual
async def test_an_idle_member_keeps_one_connection_to_each_neighbour_of_its_site(preset, expected):
    async with Cluster(3, preset=preset) as cluster:
        await cluster.advance(RESTED_S)
        for node in cluster.nodes:
            assert await open_channels(node) == expected
            assert len(node.reachable()) == 3


@virtual
async def test_a_request_reopens_a_resting_link_while_its_peer_stays_reachable():
    cluster = Cluster(2, preset="lan")
    cluster.use_latencies()
    async with cluster:
        one, two = cluster.nodes
        await cluster.advance(RESTED_S)
        for _ in range(2):
            assert one._control.links.is_resting(two.id)
            request = asyncio.ensure_future(one.ping("n2", "coordination"))
            while not request.done():
                assert one._control.view().members[two.id].reachable
                await asyncio.sleep(0.0001)
            await request
            await cluster.advance(8)
            assert await open_channels(one) == await open_channels(two) == {"gossip": 1, "coordination": 1}
            await cluster.advance(RESTED_S)


@pytest.mark.parametrize("fault", ["pause", "cut"])
@virtual
async def test_a_request_on_a_resting_link_outlasts_a_short_silence(fault):
    async with Cluster(2, preset="lan") as cluster:
        one, two = cluster.nodes
        await cluster.advance(RESTED_S)
        cluster.pause(two) if fault == "pause" else cluster.partition([one], [two])
        request = asyncio.ensure_future(one._control.ping(two.id, Channel.COORDINATION, 10))
        await cluster.advance(3)
        cluster.resume(two) if fault == "pause" else cluster.heal()
        await request


@virtual
async def test_a_resting_link_that_cannot_reopen_makes_its_peer_unreachable():
    async with Cluster(3, preset="lan") as cluster:
        one, two, _ = cluster.nodes
        await cluster.advance(RESTED_S)
        two._control.links._listeners[Channel.COORDINATION].close()
        with pytest.raises(fdn.Error):
            await one._control.ping(two.id, Channel.COORDINATION, 0.1)
        assert not one._control.view().members[two.id].reachable


@virtual
async def test_a_kill_is_noticed_at_once_over_the_remaining_connection():
    async with Cluster(3, preset="lan") as cluster:
        await cluster.advance(RESTED_S)
        cluster.kill("n3")
        await until(lambda: len(cluster[0].reachable()) == 2, timeout_s=0.1)


@virtual
async def test_a_pinned_link_never_rests():
    async with Cluster(2, preset="lan") as cluster:
        one, two = cluster.nodes
        await cluster.advance(RESTED_S)
        one._control.pin([one.id, two.id])
        await cluster.advance(2 * RESTED_S)
        assert one._control.links.is_open(two.id)
        assert not two._control.links.is_open(one.id)


@virtual
async def test_an_idle_member_sends_little_beside_its_probes(monkeypatch):
    sent, send, tick = collections.Counter(), ControlLinks.send, BlackBoxPart._tick
    ticks_with_own_timer = []

    def count_message(links, node, channel, envelope, endpoint=""):
        sent[channel.value, envelope.to] += 1
        return send(links, node, channel, envelope, endpoint)

    def count_tick(part):
        if part._timer is not None and part._timer.when() <= asyncio.get_running_loop().time():
            ticks_with_own_timer.append(part)
        tick(part)

    monkeypatch.setattr(BlackBoxPart, "_tick", count_tick)
    monkeypatch.setattr("fdn.services.blackbox.part.folded_stacks", lambda *_: [])  # the test's own stack changes
    monkeypatch.setattr("fdn.services.blackbox.part._resident_bytes", lambda: 1 << 25)
    async with Cluster(3, preset="lan", parts={"debug": {"blackbox_interval_s": 2.0}}) as cluster:
        await cluster.advance(RESTED_S)
        monkeypatch.setattr(ControlLinks, "send", count_message)
        ticks_with_own_timer.clear()
        await cluster.advance(120)
        per_minute = {kind: count / 3 / 2 for kind, count in sent.items()}
        assert 120 <= per_minute.pop(("gossip", "fdn.swim")) <= 124
        assert per_minute.pop(("gossip", "fdn.records")) <= 14
        assert per_minute.pop(("gossip", "fdn.blackbox")) == 2
        assert {channel for channel, _ in per_minute} <= {"gossip"}
        assert sum(per_minute.values()) <= 4  # the clock's requests and replies
        assert len(ticks_with_own_timer) <= 18  # of 180 ticks
