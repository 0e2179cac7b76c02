"""A serving client is an instance at its node: beside the node's handler, under overload, and for acked casts."""

import asyncio
import collections
import contextlib

import msgspec
import pytest

import fdn
from fdn.forwarding.client_switch import TargetSwitch
from fdn.keys.authorized import AuthorizedKey
from fdn.keys.key_files import KeyFolder
from fdn.keys.rules import Rule
from fdn.testing import Cluster, until, virtual
from fdn.transports.wire.envelope import Kind, MetaKey
from fdn.transports.zmq.keypair import new_keypair
from tests.unit.fdn.calls.test_client_services import begun, cluster, known, serving
from tests.unit.fdn.calls.test_serving_clients import app  # noqa: F401
from tests.unit.fdn.harness import World
from tests.unit.fdn.services.client_workers.test_workers import blocked, vanish

ACKED = {"delivery": "at_least_once"}


@virtual
async def test_the_methods_of_a_service_share_its_concurrency_and_a_second_subscribe_updates_it():
    async with World() as world:
        first, second = await cluster(world)
        options = {"methods": ["add", "get"], "idempotent": ["get"], "concurrency": 1, "labels": {"zone": "a"}}
        client = await serving(world, first, "math", options)
        await known(second, "math")
        calls = [asyncio.create_task(second.call(it, match="zone=a")) for it in ("math.add", "math.get")]
        await asyncio.sleep(0.5)
        assert [it.to for it in client.calls()] == ["math.add"]
        client.say(Kind.SUBSCRIBE, 1, options | {"concurrency": 2, "weight": 3, "health": "warning"}, to="math")
        for call in await begun(client, 2):
            client.say(Kind.REPLY, call.id, call.to)
        assert await asyncio.gather(*calls) == ["math.add", "math.get"]
        await asyncio.sleep(0.5)
        (instance,) = second._directory.index.instances("math")
        assert (instance.weight, instance.health, instance.idempotent) == (3, "warning", {"math.get"})


@pytest.mark.parametrize("first", ["node", "client"])
@pytest.mark.parametrize("sender", ["n1", "n2"])
@virtual
async def test_a_client_and_its_node_share_one_name(app, first, sender):  # noqa: F811
    runs = collections.Counter()

    def handler_of(name: str):
        async def job(number: int) -> str:
            runs[name] += 1
            return name

        return job

    async with Cluster(2, app=app) as nodes, nodes.client("n1") as client:
        if first == "node":
            nodes[0].serve("job", handler_of("node"))
        await client.serve("job", handler_of("client"))
        if first == "client":
            nodes[0].serve("job", handler_of("node"))
        await nodes.advance(1)
        for caller in (nodes[sender], nodes.client(sender)):
            runs.clear()
            for number in range(10):
                await caller.call("job", number)
            await caller.cast_many("job", range(20))
            await nodes.advance(1)
            assert runs == {"node": 15, "client": 15}
        await nodes[0].withdraw("job")
        assert {await nodes[sender].call("job", 0) for _ in range(4)} == {"client"}


@pytest.mark.parametrize("how", ["blocks", "dies"])
@virtual
async def test_the_own_handler_takes_what_waits_for_a_lost_client(app, how):  # noqa: F811
    async def hang() -> None:
        await asyncio.Event().wait()

    async with Cluster(1, app=app) as nodes:
        client = nodes.client()
        await client.serve("job", hang, concurrency=1)
        sent, *waiting = [asyncio.create_task(nodes[0].call("job", timeout=60)) for _ in range(4)]
        await nodes.advance(0.1)
        nodes[0].serve("job", lambda: "node")
        with blocked(client) if how == "blocks" else contextlib.nullcontext(how == "dies" and await vanish(client)):
            assert await asyncio.gather(*waiting) == ["node"] * 3
        sent.cancel()


@virtual
async def test_a_message_goes_to_the_instance_that_it_names_unless_that_is_full():
    async with World() as world:
        first, _ = await cluster(world)
        clients = {who: await serving(world, first, wanted={"concurrency": 1}, who=who) for who in ("one", "two")}
        switch = first._dispatcher.client_targets["job"]
        assert isinstance(switch, TargetSwitch)
        named = {int(MetaKey.INSTANCE): "two"}
        assert {switch.choose(named).workers.id for _ in range(3)} == {"two"}
        call = asyncio.create_task(first.call("job@two"))
        await begun(clients["two"])
        assert switch.choose(named).workers.id == "one"
        for binding in ({int(MetaKey.PINNED): True}, {int(MetaKey.PARTITION_KEY): "k"}):
            assert switch.choose(named | binding).workers.id == "two"
        assert switch.choose({int(MetaKey.INSTANCE): "gone"}).workers.id == "one"
        assert switch.choose({int(MetaKey.INSTANCE): "gone", int(MetaKey.PINNED): True}) is None
        call.cancel()


@pytest.mark.parametrize("caller", ["member", "client"])
@virtual
async def test_an_overloaded_client_still_answers_what_it_can(app, caller):  # noqa: F811
    async def job() -> bool:
        await asyncio.sleep(0.5)
        return True

    async with Cluster(1, app=app) as nodes, nodes.client() as server, nodes.client() as client:
        await server.serve("job", job, concurrency=4)
        calls = []
        for _ in range(600):  # five times its capacity, for 15 s
            calls.append(asyncio.create_task((client if caller == "client" else nodes[0]).call("job", timeout=2)))
            await asyncio.sleep(0.025)
        assert (await asyncio.gather(*calls, return_exceptions=True))[200:].count(True) >= 70


@virtual
async def test_a_stop_chooses_again_once_for_each_name(monkeypatch):
    changes, on_change = [], TargetSwitch.on_change
    async with Cluster(2) as nodes, nodes.client("n1", "n2") as client:
        await asyncio.gather(*(client.serve(f"job{number}", lambda: 1) for number in range(100)))
        monkeypatch.setattr(TargetSwitch, "on_change", lambda switch: changes.append(on_change(switch)))
        await nodes[0].stop()
        assert await nodes[1].call("job99") == 1
        assert len(changes) <= 6 * 100


@pytest.mark.parametrize("how", ["client dies", "client closes", "tasks are cancelled", "node dies", "node stops"])
@virtual
async def test_an_at_least_once_cast_waits_until_a_client_has_handled_it(app, how):  # noqa: F811
    begun, handled = [], []

    async def hang(number: int) -> None:
        begun.append(asyncio.current_task())
        await asyncio.Event().wait()

    async with Cluster(3, app=app, drain_timeout_s=2.0) as nodes:
        lost = nodes.client("n2", reconnect=False)
        await lost.serve("mail", hang, concurrency=2)
        for number in range(6):
            await nodes[0].cast("mail", number, **ACKED)
        await until(lambda: len(begun) == 2)
        await nodes.client("n3").serve("mail", lambda number: handled.append(number) or object())
        match how:
            case "client dies":
                await vanish(lost)
            case "client closes":
                await lost.close()
            case "tasks are cancelled":  # as at the end of `asyncio.run`
                for task in begun:
                    task.cancel()
                await nodes.advance(0.05)
                await vanish(lost)
            case "node dies":
                nodes.kill("n2")
            case _:
                await nodes[1].stop()
        await nodes.advance(40)
        assert sorted(handled) == list(range(6))


@virtual
async def test_a_raising_handler_of_an_at_least_once_cast_runs_again(app):  # noqa: F811
    attempts = collections.defaultdict(list)

    async def mail(failures: int, context: fdn.Context) -> None:
        attempts[failures].append(context.attempt)
        if context.attempt <= failures:
            raise ValueError(failures)

    async with Cluster(2, app=app) as nodes, nodes.client("n2") as client:
        await client.serve("mail", mail)
        for failures in (2, 99):
            await nodes[0].cast("mail", failures, **ACKED)
        await nodes.advance(30)
        assert attempts == {2: [1, 2, 3], 99: [1, 2, 3, 4, 5, 6]}


@virtual
async def test_the_node_repeats_a_failed_cast_for_a_client_that_does_not():
    async with World() as world:
        first, second = await cluster(world)
        client = await serving(world, first)
        await known(second, "job")
        await second.cast("job", 7, **ACKED)
        client.say(Kind.ERROR, (await begun(client))[0].id, {"code": "remote", "message": "no"})
        again = (await begun(client, 2))[1]
        assert (again.kind, msgspec.msgpack.decode(again.body), again.meta[MetaKey.ATTEMPT]) == (Kind.CALL, 7, 1)
        assert MetaKey.DELIVERY in again.meta
        client.say(Kind.REPLY, again.id)
        await asyncio.sleep(1)
        assert not first._dispatcher.unfinished


@pytest.mark.parametrize("node", ["n2", "n3", None])
@virtual
async def test_an_unfit_at_least_once_cast_goes_to_an_instance_that_fits_and_never_circles(app, node):  # noqa: F811
    handled = []

    def old(number: int) -> None: ...

    async with Cluster(3, app=app) as nodes:
        await nodes.client("n2").serve("mail", old)
        if node is not None:
            await nodes.client(node).serve("mail", lambda text: handled.append(text))
        for text in "abcd":
            await nodes[0].cast("mail", text, **ACKED)
        await nodes.advance(60)
        assert sorted(handled) == (list("abcd") if node else [])
        assert nodes[1]._dispatcher.stats().casts <= 8


@pytest.mark.parametrize("last", ["node", "client"])
@virtual
async def test_a_client_works_beside_its_nodes_own_task(last):
    own, worker = fdn.App("own"), fdn.App("worker")

    def declare(owner: fdn.App):
        @owner.task(name="resize", slots=2)
        async def resize() -> str:
            await asyncio.sleep(1)
            return owner.name

        return resize

    declare(own)
    async with Cluster(1, app=own) as nodes, nodes.client() as client:

        async def run(count: int) -> collections.Counter[str]:
            handles = [await nodes[0].submit("resize") for _ in range(count)]
            return collections.Counter([await it.result(timeout=60) for it in handles])

        service = await client.work(declare(worker))
        assert await run(12) == {"own": 6, "worker": 6}
        if last == "node":
            await service.aclose()
        else:
            nodes[0]._parts.get("tasks").stop_pulling("resize")
        await nodes.advance(1)
        assert await run(4) == {"own" if last == "node" else "worker": 4}


@virtual
async def test_the_casts_that_wait_for_a_lost_client_go_to_another_node():
    handled = []

    async def hang(number: int) -> None:
        await asyncio.Event().wait()

    async with Cluster(2) as nodes:
        await (lost := nodes.client("n1")).serve("mail", hang, concurrency=1)
        call = asyncio.create_task(nodes[1].call("mail", 0))
        await nodes.advance(0.1)
        await nodes[1].cast_many("mail", range(5))
        await nodes.advance(0.1)
        await nodes.client("n2").serve("mail", lambda number: handled.append(number))
        await vanish(lost)
        await until(lambda: handled == list(range(5)))
        await asyncio.gather(call, return_exceptions=True)


@virtual
async def test_a_rule_that_denies_one_method_denies_a_clients_class(tmp_path):
    class Shop:
        def pay(self) -> None: ...

    folder, files = KeyFolder(tmp_path), {}
    folder.init()
    for role, name in (("node", "n1"), ("client", "worker")):
        public, secret = new_keypair()
        files[name] = str(folder.issue(AuthorizedKey(role, name, public), secret))
    for rule in ("allow worker serve *", "deny worker serve shop.pay"):
        folder.set_rule(Rule.parse(rule))
    async with Cluster(1, key_file=files["n1"]) as nodes, nodes.client(key_file=files["worker"]) as client:
        with pytest.raises(fdn.Denied, match=r"shop\.pay"):
            await client.serve("shop", Shop)
        await client.serve("store", Shop)
