import asyncio

import pytest

import fdn
from fdn.messages.offers import ClientOffer, Interest, Offer, Offers, decode_offers
from fdn.runtime.membership.own_record import OFFERS_BYTES_MAX
from fdn.testing import Cluster, virtual


async def same(value: int) -> int:
    return value


@virtual
async def test_many_services_work_here_at_once_and_reach_members_in_few_records():
    async with Cluster(2) as cluster:
        node, peer = cluster[0], cluster[1]
        records = set()
        for number in range(100):
            node.serve(f"s{number}", same)
            node.registry.register(f"r{number}", endpoint="db:1")
            assert len(node.offers()[node.id]) == number + 1
            assert node.registry.instances(f"r{number}")
            assert await node.call(f"s{number}", number) == number
            records.add(node._announcer.encoded)
        await node.withdraw("s0")
        assert not node.registry.instances("s0")
        await asyncio.sleep(1)
        assert len(records) < 20
        assert len(peer.registry.services()) == 199
        assert peer.registry.services() == node.registry.services()

        node.registry.register("brief", endpoint="db:1")
        node.registry.deregister("brief")  # the record is as it was
        await asyncio.sleep(1)
        assert not node.registry.instances("brief")

        node.serve("last", same)
        await node.subscribe("news")
        assert await peer.call("last", 1) == 1


@virtual
async def test_the_service_that_overfills_the_record_is_refused_and_all_before_it_are_published(monkeypatch):
    monkeypatch.setattr("fdn.registry.announcer.oldest_running", lambda members: "0.6.0")
    async with Cluster(2) as cluster:
        served = set()

        def fill():
            for number in range(300):
                cluster[0].serve(f"s{number}", same, labels={"text": "x" * 256})
                served.add(f"s{number}")

        with pytest.raises(fdn.Overloaded, match="members accept"):
            fill()
        await asyncio.sleep(2)
        assert set(cluster[0].registry.services()) == set(cluster[1].registry.services()) == served


def declare_clients(node, monkeypatch, count: int) -> None:
    clients = [(ClientOffer(f"worker-{number}-{'0' * 26}", f"worker-{number}", 64),) for number in range(500)]
    offers = Offers(tuple(Offer(f"tenant{n}.render", clients=clients[n % 500]) for n in range(count)))
    monkeypatch.setattr(node._announcer, "_compose", lambda: node._own_services.compose(offers.services))


@pytest.mark.parametrize("topology", ["full-mesh", "hyparview"])
@virtual
async def test_ten_thousand_services_and_subscriptions_reach_the_members(topology, monkeypatch):
    async with Cluster(3, topology=topology) as cluster:
        interests = tuple(Interest(f"tenants.{number}.orders.created") for number in range(10_000))
        declare_clients(cluster[0], monkeypatch, 10_000)
        monkeypatch.setattr(cluster[0]._announcer, "_interests", lambda: interests)
        assert await cluster[0]._announce(5.0) == ()
        assert len(cluster[1].registry.services()) == 10_000
        assert cluster[2].registry.instances("tenant9999.render")[0].client_name == "worker-499"
        assert len(decode_offers(cluster[2]._view.offers[cluster[0].id]).interests) == 10_000


@virtual
async def test_changes_that_arrive_together_share_a_large_record_and_its_confirmation(monkeypatch):
    async with Cluster(2) as cluster:
        node, records = cluster[0], []
        declare_clients(node, monkeypatch, 1000)
        await node._announce(5.0)
        send = node._announcer._send
        monkeypatch.setattr(node._announcer, "_send", lambda: records.append(send()))
        declare_clients(node, monkeypatch, 1001)
        assert await asyncio.gather(*(node._announce(5.0) for _ in range(500))) == [()] * 500
        assert len(records) == 1
        assert len(cluster[1].registry.services()) == 1001


@virtual
async def test_a_record_too_large_for_the_last_release_leaves_out_the_clients_while_such_a_member_lives(monkeypatch):
    async with Cluster(2) as cluster:
        node, peer = cluster[0], cluster[1]
        with monkeypatch.context() as patch:
            patch.setattr("fdn.registry.announcer.oldest_running", lambda members: "0.6.0")
            declare_clients(node, monkeypatch, 1000)
            await node._announce(5.0)
            assert len(node._announcer.gossiped) <= OFFERS_BYTES_MAX
            assert node.registry.instances("tenant1.render")[0].client_name == "worker-1"
            assert peer.registry.instances("tenant1.render")[0].client_name == ""
        peer.serve("anything", same)  # any new view
        await asyncio.sleep(2)
        assert peer.registry.instances("tenant1.render")[0].client_name == "worker-1"
