import asyncio

import pytest

import fdn
from fdn.calls.attempts import OpenAttempts
from fdn.testing import Cluster
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey
from tests.unit.fdn.calls.streaming import no_streams_left
from tests.unit.fdn.calls.test_gateway import FrameClient
from tests.unit.fdn.harness import World, body, until, virtual

app = fdn.App("attempts")


@app.service("who")
class Who:
    def __init__(self, node: fdn.Node) -> None:
        self.node = node

    def name(self) -> str:
        return self.node.name


def status(node, other):
    return next(member.status for member in node.members() if member.node == other.id)


async def vanish(world, warm=True):
    """n1 and n3, of which n3 has just been cut off."""
    n1, n2, n3 = await world.cluster(3, app)
    if warm:
        await n1.call("who.name@n3")
    world.cut(n1, n3)
    world.cut(n2, n3)
    return n1, n3


@pytest.mark.long(keep_one_in=6)
@pytest.mark.parametrize("warm", [True, False], ids=["waits for the answer", "waits for the link"])
@pytest.mark.parametrize("options", [{}, {"priority": 1}, {"policy": fdn.Policy(retries=1)}])
@virtual
async def test_calls_with_a_retry_left_leave_a_suspect_node(options, warm):
    async with World() as world:
        n1, n3 = await vanish(world, warm)
        more_than_the_retry_budget = [n1.call("who.name", retry=1, **options) for _ in range(120)]
        assert set(await asyncio.gather(*more_than_the_retry_budget)) == {"n1", "n2"}
        assert status(n1, n3) == "suspect"


@pytest.mark.parametrize(
    ("target", "options", "count"),
    [("who.name", {}, 1), ("who.name", {"policy": fdn.Policy(retries=1)}, 1), ("who.name@n3", {"retry": 3}, 3)],
)
@virtual
async def test_a_call_that_cannot_go_elsewhere_outlasts_a_suspicion(target, options, count):
    async with World() as world:
        n1, n3 = await vanish(world)
        calls = asyncio.gather(*(n1.call(target, **options) for _ in range(3)))
        await until(lambda: status(n1, n3) == "suspect")
        world.heal()
        assert (await calls).count("n3") == count
        assert (await n1.stats()).calls.retried == 0


@virtual
async def test_a_call_that_was_lost_on_a_cut_link_is_retried_over_a_relay():
    async with World() as world:
        n1, _, n3 = await world.cluster(3, app)
        await n1.call("who.name@n3")
        world.cut(n1, n3)
        assert await n1.call("who.name@n3", retry=1, timeout=10) == "n3"


@pytest.mark.parametrize(("cancelled", "raised"), [(False, fdn.Unreachable), (True, asyncio.CancelledError)])
@virtual
async def test_abandoning_swallows_no_cancellation(cancelled, raised):
    attempts = OpenAttempts(None)

    async def hang():
        with attempts.begin("n1", "who.name", None):
            await asyncio.Event().wait()

    task = asyncio.create_task(hang())
    await asyncio.sleep(0)
    attempts.on_rerouted("n1")
    if cancelled:
        task.cancel()
    with pytest.raises(raised):
        await task
    assert task.cancelling() == cancelled


@pytest.mark.parametrize(("meta", "failed_when"), [({int(MetaKey.RETRIES): 1}, "suspect"), (None, "dead")])
@virtual
async def test_a_client_with_a_retry_left_hears_of_a_suspect_node(meta, failed_when):
    async with World() as world:
        n1, n3 = await vanish(world)
        client = await FrameClient(world).connect(n1)
        for number in (1, 2, 3):
            client.line.connection.send(Envelope(Kind.CALL, "who.name", number, 9000, meta, body(None)))
        assert [(await client.answer(number)).kind for number in (1, 2, 3)].count(Kind.ERROR) == 1
        assert status(n1, n3) == failed_when


@pytest.mark.parametrize("sender", ["client", "member"])
@pytest.mark.parametrize("has_keys", [False, True])
@virtual
async def test_a_call_without_a_task_leaves_a_suspect_node(sender, has_keys):
    async with Cluster(3, app=app) as cluster, cluster.client(cluster[0]) as client:
        caller = client if sender == "client" else cluster[0]
        names = {await caller.call("who.name") for _ in range(3)}
        cluster.partition([cluster[0], cluster[1]], [cluster[2]])
        calls = [caller.call("who.name", retry=1, key=str(it) if has_keys else None, timeout=30) for it in range(30)]
        replies = asyncio.gather(*calls)
        await asyncio.sleep(0.1)
        assert bool(cluster[0]._streams.switch.calls) == (sender == "client")
        assert set(await replies) == names - {cluster[2].name}
        assert status(cluster[0], cluster[2]) == "suspect"
        assert no_streams_left(cluster[0])


@virtual
async def test_a_switched_call_that_cannot_go_elsewhere_outlasts_a_suspicion():
    async with World() as world:
        n1, n3 = await vanish(world)
        client = await FrameClient(world).connect(n1)
        client.line.connection.send(Envelope(Kind.CALL, "who.name@n3", 1, 9000, {int(MetaKey.RETRIES): 1}, body(None)))
        await until(lambda: status(n1, n3) == "suspect")
        assert n1._streams.switch.calls
        world.heal()
        assert (await client.answer(1)).kind == Kind.REPLY


@pytest.mark.parametrize("sender", ["client", "member"])
@virtual
async def test_a_call_without_a_task_is_retried_when_its_connection_is_replaced(sender):
    async with Cluster(3, app=app) as cluster, cluster.client(cluster[0]) as client:
        caller, name = client if sender == "client" else cluster[0], cluster[2].name
        await caller.call(f"who.name@{name}")
        cluster.partition([cluster[0]], [cluster[2]])
        reply = asyncio.ensure_future(caller.call(f"who.name@{name}", retry=1, key="k", timeout=10))
        await asyncio.sleep(0.1)
        assert bool(cluster[0]._streams.switch.calls) == (sender == "client")
        assert await reply == name
