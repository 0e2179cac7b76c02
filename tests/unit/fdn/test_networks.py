"""Far regions, and members that cannot be dialled, in virtual time."""

import asyncio
import contextlib

import pytest

import fdn
from fdn.runtime.links.dial_back import DialBack
from fdn.testing import Cluster, virtual
from fdn.transports.memory import MemoryTransport
from tests.unit.fdn.services.streams.test_disk_faults import part


def leadership(node):
    return max(
        (it.raft_status.term, it.name) for it in node.members() if it.raft_status and it.raft_status.role == "leader"
    )


@pytest.fixture
def behind_nat(monkeypatch):
    """Let every dial to the node `w` go unanswered."""
    dial = MemoryTransport.dial

    def dial_in_vain(self, channel, endpoint, *more):
        if not endpoint.startswith("memory://w."):
            return dial(self, channel, endpoint, *more)
        with monkeypatch.context() as patch:
            patch.setattr(self.network, "post", lambda *_: None)
            return dial(self, channel, endpoint, *more)

    monkeypatch.setattr(MemoryTransport, "dial", dial_in_vain)


@pytest.mark.parametrize("preset", ["lan", "wan"])
@virtual
async def test_far_voters_elect_one_lasting_leader_which_serves_their_reads(preset):
    cluster = Cluster(3, expect=3, preset=preset)
    cluster.network.delay_s = 0.15
    async with cluster:
        await cluster[0].kv.put("key", "before", timeout=30)
        await cluster.advance(5)
        term, lost = leadership(cluster[0])
        cluster.partition([lost])
        survivors = [it for it in cluster.nodes if it.name != lost]
        await survivors[0].kv.put("key", "after", timeout=10)
        await cluster.advance(10)
        for node in survivors:
            assert (await node.kv.get("key", timeout=1)).value == b"after"
            assert leadership(node)[0] == term + 1


@virtual
async def test_a_far_member_opens_its_link_for_the_reply_while_the_caller_dials():
    cluster = Cluster(2, preset="wan")
    cluster.network.delay_s = 0.2
    async with cluster:
        cluster[1].serve("echo", lambda value: value)
        await cluster.advance(5)
        assert await cluster[0].call("echo", 1, timeout=1.3) == 1  # two handshakes in a row would need 1.6 s


@virtual
async def test_a_joiner_behind_nat_holds_up_only_the_subjects_of_its_stream_and_names_its_address(behind_nat, caplog):
    app = fdn.App("shop")
    app.stream("orders", ["orders.>"], keep="7d")
    async with Cluster(2, preset="wan") as cluster:
        await cluster[0].streams.create("old", ["old"])
        joining = asyncio.create_task(cluster.start("w", app, stateless=True))
        await cluster.advance(1)
        assert "w" in [it.name for it in cluster[1].members()]
        with fdn.deadline(0.1):
            await cluster[1].publish("weather", 1)
            await cluster[1].publish("old", 1, durable=True)
        with pytest.raises(fdn.DeadlineExceeded), fdn.deadline(1):
            await cluster[1].publish("orders.new", 1)
        await cluster.advance(5)
        assert "which advertises memory://w.coordination" in caplog.text
        with pytest.raises(fdn.Unreachable, match=r"(?s)advertises memory://w.*`advertise`"):
            await joining


@virtual
async def test_subscriptions_and_new_streams_do_not_wait_for_a_suspect_that_was_never_reached(behind_nat):
    async with Cluster(2, preset="wan") as cluster:
        await cluster[0].streams.create("old", ["old"])
        joining = asyncio.create_task(cluster.start("w", stateless=True))
        await cluster.advance(8)
        assert {it.name: it.status for it in cluster[1].members()}["w"] == "suspect"
        async with asyncio.timeout(1):
            await cluster[1].subscribe("news", lambda event: None)
            await cluster[1].streams.create("new", ["new"])
        with pytest.raises(fdn.Unreachable):
            await joining


@pytest.mark.parametrize("preset", ["lan", "wan"])
@virtual
async def test_a_replacement_waits_for_the_name_of_its_vanished_predecessor(preset):
    async with Cluster(2, preset=preset) as cluster:
        await cluster.start("w", data_dir="", stateless=True)
        await cluster.settle()
        settings = {"data_dir": "", "stateless": True, "bind": "memory://new", "join": ["memory://n1"]}
        for name in ("n1", "n2"):
            cluster.network.cut("memory://w.coordination", f"memory://{name}.coordination")
        await cluster.start("w", join_timeout_s=3, **settings)


@virtual
async def test_a_worker_that_gets_no_replies_reports_its_own_view_and_no_outage():
    async with Cluster(2, expect=2) as cluster:
        await cluster[0].streams.create("s", ["s"])
        worker = await cluster.start("w", stateless=True)
        await worker.publish("s", 0)
        part(worker)._messenger._on_message = lambda sender, message: None
        with contextlib.suppress(fdn.DeadlineExceeded), fdn.deadline(10):
            await worker.publish("s", 1)
        [problem] = part(worker).problems()
        assert problem.id == "port_unreachable:streams@w"
        assert "only the view of w" in problem.reason


@virtual
async def test_a_lease_that_is_granted_late_is_renewed_in_time():
    async with Cluster(2, preset="wan") as cluster:
        await cluster[1].kv.put("key", "value")
        cluster.partition([0])
        asyncio.get_running_loop().call_later(2.2, cluster.heal)
        async with cluster[1].lock("lock", ttl=3) as hold:
            await cluster.advance(5)
            assert hold.state == fdn.LeaseState.SAFE


@virtual
async def test_a_worker_whose_data_port_is_closed_gets_no_calls_and_no_actors_until_it_opens(monkeypatch):
    app = fdn.App("shop")

    @app.service("where")
    async def where(node: fdn.Node) -> str:
        return node.name

    @app.actor("cart")
    class Cart:
        async def where(self, node: fdn.Node) -> str:
            return node.name

    async def places(keys):
        with fdn.deadline(1):
            services = {await cluster[0].call("where") for _ in keys}
            return services, {await cluster[0].actor(Cart, key).where() for key in keys}

    dial, build = MemoryTransport.dial, DialBack.__init__
    monkeypatch.setattr(DialBack, "__init__", lambda *args, **kwargs: build(*args, **kwargs | {"is_remote": True}))

    def dial_closed_port(self, channel, endpoint, *more):
        return dial(self, channel, endpoint.replace("memory://w.data", "memory://closed.data"), *more)

    async with Cluster(2, app=app) as cluster:
        with monkeypatch.context() as patch:
            patch.setattr(MemoryTransport, "dial", dial_closed_port)
            await cluster.start("w", app, stateless=True)
            await cluster.advance(10)
            assert {it.node_name: it.is_well for it in cluster[0].registry.instances("where")}["w"] is False
            assert ["w" in it for it in await places(range(30))] == [False, False]
        await cluster.advance(30)
        assert "w" in (await places(range(30, 60)))[1]
        assert all(it.is_well for it in cluster[0].registry.instances("where"))
