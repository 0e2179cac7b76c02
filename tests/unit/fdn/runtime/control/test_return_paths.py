"""A non-neighbour's reply comes back on the requester's own connection."""

import asyncio
import contextlib

import pytest

from fdn.coordination.raft_group.detours import Detours
from fdn.runtime.control import idle_links
from fdn.runtime.links.link import LinkState
from fdn.settings import OverlaySettings
from fdn.testing import Cluster, until, virtual
from fdn.transports.channel import Channel

CHAIN = {"topology": "static", "overlay": OverlaySettings(links=("n1:n2", "n2:n3"))}


@contextlib.asynccontextmanager
async def ends_of_a_chain(*, requester_offers=True):
    async with Cluster(1, **CHAIN) as cluster:
        replier, _, requester = cluster[0], await cluster.start(stateless=True), await cluster.start(stateless=True)
        replier._control.links.use_return_paths()
        if requester_offers:
            requester._control.links.use_return_paths()
        await cluster.advance(10)
        yield cluster, requester, replier


@pytest.mark.parametrize("requester_offers", [True, False])
@virtual
async def test_a_leader_dials_only_a_member_that_offers_no_return_path(requester_offers):
    async with ends_of_a_chain(requester_offers=requester_offers) as (cluster, requester, leader):
        await leader.kv.put("found", "1")
        await cluster.advance(10)
        async with requester.lock("job"):
            await requester._control.ping(leader.id, Channel.COORDINATION, 1)
            assert leader._control.links.is_open(requester.id) is not requester_offers


@virtual
async def test_a_reply_that_crosses_the_requesters_bye_arrives():
    async with ends_of_a_chain() as (cluster, requester, replier):
        links, release = requester._control.links, asyncio.get_running_loop().create_future()
        replier._control.requests.handlers["fdn.test"] = lambda _: release
        request = asyncio.ensure_future(requester._control.send_request(replier.id, "fdn.test", None, 60))
        await until(lambda: links.is_open(replier.id))
        await cluster.advance(1)
        link = links._links[replier.id, Channel.COORDINATION]
        cluster.slow(requester, replier, 0.2)
        while links.is_open(replier.id):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        release.set_result("late")
        assert await request == "late"
        assert not replier._control.links.is_open(requester.id)
        await cluster.advance(1)
        assert link.state is LinkState.CLOSED


@virtual
async def test_a_reply_after_the_requesters_bye_takes_a_link():
    async with ends_of_a_chain() as (_, requester, replier):
        replier._control.requests.handlers["fdn.test"] = lambda _: asyncio.sleep(3 * idle_links._TRANSIENT_IDLE_S, 7)
        assert await requester._control.send_request(replier.id, "fdn.test", None, 60) == 7


@virtual
async def test_only_a_huge_cluster_offers_return_paths(monkeypatch):
    monkeypatch.setattr("fdn.runtime.control.cluster_load.HUGE_MEMBERS", 1)
    async with Cluster(2) as cluster:
        assert not cluster[0]._control.links._returns.is_on
        await cluster.start()
        assert cluster[0]._control.links._returns.is_on


@virtual
async def test_the_replies_of_a_huge_clusters_leader_cause_no_probes(monkeypatch):
    monkeypatch.setattr("fdn.runtime.control.cluster_load.HUGE_MEMBERS", 1)
    async with ends_of_a_chain() as (cluster, requester, leader):
        await leader.kv.put("found", "1")
        await cluster.advance(10)
        probed = []
        monkeypatch.setattr(Detours, "_post", lambda detours, hop, *_: probed.append(hop))
        async with requester.lock("job"):
            await cluster.advance(20)
        assert requester.id not in probed
