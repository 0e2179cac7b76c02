"""Closed is not deleted: at each step of a stop and of a start, a node says "ask again", and never "there is none".

The restarted node pauses between its steps, so that every intermediate state meets every request.
"""

import asyncio
import contextlib

import pytest

import fdn
from fdn.errors import is_outage
from fdn.runtime.parts.part_host import PartHost
from fdn.testing import Cluster, virtual

PAUSE_S = 0.25
app = fdn.App("plant")
app.stream("readings", ["reading.>"])


def make_section():
    """Return a local class. A node would find one of a module by itself, unless another test has its name."""

    class Shop(fdn.Config):
        batch: int = 16

    return Shop


Shop = make_section()


@app.lifespan
async def warm_up(node: fdn.Node):
    await asyncio.sleep(PAUSE_S)
    node.config(Shop)
    yield


@app.subscribe("reading.>", durable="archive")
async def archive(number: int) -> None:
    await asyncio.sleep(1)


@app.task
async def double(number: int) -> int:
    return 2 * number


@fdn.App("outside").task
async def negate(number: int) -> int:
    return -number


@app.workflow
async def approval(flow: fdn.Flow) -> str:
    return await flow.signal("go")


@app.actor("walker")
class Walker:
    state: int = 0

    async def step(self) -> int:
        self.state += 1
        return self.state


@app.child
async def idle() -> None:
    await asyncio.Event().wait()


@pytest.fixture
def slow_steps(monkeypatch):
    """Pause before each step of a start and of a teardown, in which the node can be reached."""

    async def paused(step, *arguments):
        await asyncio.sleep(PAUSE_S)
        return await step(*arguments)

    def slow_down(kind, name):
        step = getattr(kind, name)
        monkeypatch.setattr(kind, name, lambda *arguments: paused(step, *arguments))

    for name in ("_start_apps", "_tear_down"):
        slow_down(fdn.Node, name)
    slow_down(PartHost, "start")
    slow_down(PartHost, "leave")
    close = PartHost._close

    async def close_and_pause(host, name):
        await close(host, name)
        await asyncio.sleep(PAUSE_S if host.get(name) else 0)

    monkeypatch.setattr(PartHost, "_close", close_and_pause)


async def prepare(api, replicas):
    await asyncio.gather(*(api.publish("reading.power", number, durable=True) for number in range(300)))
    await api.kv.put("key", "value")
    await (await api.submit(double, 4, id="done")).result()
    await api.submit(approval, id="waits")
    await api.tasks.schedule(double, [1], id="yearly", every="300d")
    await api.actor(Walker, "w").step()
    await api.queue("jobs").put("job")
    await api.eventual.counter("hits").add(1)
    await api.quorum("register", replicas).write("key", "value")
    return await api.spawn(idle, name="tree")


async def read_all(iterable, pause_s=0.0):
    async for _ in iterable:
        await asyncio.sleep(pause_s)


async def first(iterable):
    async with contextlib.aclosing(iterable):
        return await anext(iterable)


def reads(api, replicas):
    """Return requests for things that exist. So each reply is true."""
    return {
        "key": lambda: api.kv.get("key"),
        "keys": lambda: api.kv.list("key"),
        "queue": lambda: api.queue("jobs").size(),
        "counter": lambda: api.eventual.counter("hits").value(),
        "register": lambda: api.quorum("register", replicas).read("key"),
        "stream": lambda: api.streams.info("readings"),
        "streams": lambda: api.streams.list(),
        "replay": lambda: first(api.replay("reading.>")),
        "publish": lambda: published(api),
        "task": lambda: api.tasks.get("done"),
        "tasks": lambda: api.tasks.list("double"),
        "counts": lambda: api.tasks.counts(),
        "schedules": lambda: api.tasks.schedules(double),
        "actor": lambda: api.actor(Walker, "w").step(),
        "actor record": lambda: api.actors.show("walker", "w"),
        "children": lambda: api.children.ls(),
        "subscribe": lambda: subscribed(api),
        "config": lambda: api.config(Shop).get(),
        "code": lambda: api.code.find("double"),
        "lock": lambda: api.lock("held").look(),
        "actors": lambda: api.actors.ls("walker"),
    }


async def published(api):
    return await api.publish("reading.power", 0, durable=True) is not None


async def subscribed(api):
    async with await api.subscribe("reading.>", durable="visitor"):
        return True


def waits(api, tree):
    """Return waits whose condition never comes true."""

    async def consume(group):
        await read_all(await api.subscribe("reading.>", durable=group), 0.2)

    async def hold():
        async with api.lock("held", ttl="1m") as held:
            await held.wait_lost()

    return {
        "hold": hold,
        "lock": lambda: api.lock("held", ttl="1m").acquire(timeout="1h"),
        "group": lambda: consume("recorder"),
        "follow": lambda: read_all(api.replay("reading.>", follow=True)),
        "watch": lambda: read_all(api.kv.watch("key")),
        "key": lambda: api.kv.wait("never", bool, timeout="1h"),
        "latch": lambda: api.latch("latch", 1).wait(timeout="1h"),
        "election": lambda: read_all(api.election("chair").observe()),
        "barrier": lambda: api.barrier("barrier", 9, ttl="10m").wait(timeout="1h"),
        "queue": lambda: read_all(api.queue("empty", ttl="10m")),
        "workflow": lambda: api.tasks.run(approval, "waits").result(),
        "config": lambda: read_all(api.config(Shop).watch()),
        "monitor": lambda: read_all(tree.monitor()),
    }


async def keep_reading(name, read, wrong, interval_s):
    while True:
        try:
            if not (reply := await read()):
                wrong.add(f"{name}: {reply!r}")
        except fdn.Error as error:
            if not is_outage(error):
                wrong.add(f"{name}: {error!r}")
        await asyncio.sleep(interval_s)


@pytest.mark.long
@pytest.mark.parametrize("user", ["client", "member", "client of a member"])
@pytest.mark.parametrize("count", [1, 3])
@virtual
async def test_no_request_or_wait_takes_a_restart_for_a_deletion(count, user, slow_steps, caplog):
    wrong = set()
    async with Cluster(count, app=app, stop_timeout_s=30) as cluster:
        restarted = list(cluster.nodes)
        replicas = [node.name for node in restarted]
        member = await cluster.start("member", fdn.App(), stateless=True)
        member.config(Shop)  # a section exists only while a running node declares it
        api = member if user == "member" else cluster.client(*restarted if user == "client" else [member])
        await cluster.advance(10)
        tree = await prepare(api, replicas)
        await cluster.client(*restarted).work(negate)
        await cluster.advance(5)
        waiting = {name: asyncio.create_task(wait()) for name, wait in waits(api, tree).items()}
        await cluster.advance(1)
        interval_s = 0.8 * PAUSE_S * count**2  # a larger cluster costs more time to simulate
        readers = [
            asyncio.create_task(keep_reading(name, read, wrong, interval_s))
            for name, read in reads(api, replicas).items()
        ]
        for node in restarted[:2]:
            await cluster.advance(3)
            await cluster.stop(node)
            await cluster.start(node)
        await cluster.advance(10)
        assert await (await api.submit(negate, 1)).result(timeout=60) == -1
        wrong |= {f"the wait {name} has ended: {it.exception()!r}" for name, it in waiting.items() if it.done()}
        assert not any(reader.done() and reader.result() for reader in readers)
        for task in (*waiting.values(), *readers):
            task.cancel()
        await asyncio.gather(*waiting.values(), *readers, return_exceptions=True)
    wrong |= {it.getMessage() for it in caplog.records if it.levelname == "ERROR"}
    assert not wrong, "\n".join(sorted(wrong))


@pytest.mark.parametrize(
    ("part", "request_name"), [("federation", "fdn.federation.ls"), ("models", "fdn.model.replicas")]
)
@virtual
async def test_a_closed_part_does_not_answer_from_its_emptied_state(part, request_name):
    async with Cluster(2) as cluster:
        asking, stopping = cluster.nodes
        await asking.ask("n2", request_name, {})
        await stopping._parts._close(part)
        with pytest.raises(fdn.Unreachable, match="stops") as raised:
            await asking.ask("n2", request_name, {})
        assert raised.value.retryable


@pytest.mark.long
@virtual
async def test_the_only_node_does_not_deny_a_section_that_its_app_has_yet_to_declare(slow_steps):
    wrong = set()
    async with Cluster(1, app=app, stop_timeout_s=30) as cluster:
        section = cluster.client().config(Shop)
        await section.get()
        await cluster.stop(0)
        reader = asyncio.create_task(keep_reading("config", section.get, wrong, PAUSE_S / 5))
        await cluster.start(0)
        assert (await section.get()).batch == 16
        reader.cancel()
    assert not wrong
