"""Actors on whole clusters in virtual time."""

import asyncio
import collections
import datetime
import enum
import os
import threading
import unittest.mock
import uuid
from pathlib import Path
from typing import Any

import msgspec
import pytest

import fdn
from fdn.keys.rules import Rule
from fdn.settings import CallSettings
from fdn.testing import Cluster, until, virtual
from tests.integration.node.keyed import Keys

app = fdn.App("shop")


class Basket(msgspec.Struct):
    items: list[str] = []


class Size(enum.Enum):
    SMALL = "s"


class Parcel(msgspec.Struct, rename="camel"):
    parcel_id: uuid.UUID
    sent_on: datetime.date
    size: Size


@app.actor("cart", idle="1m", mailbox_max=50)
class Cart:
    state: Basket
    me: fdn.ActorContext
    node: fdn.Node

    async def add(self, item: str, *, wait_s: float = 0.0) -> int:
        before = self.state.items
        await asyncio.sleep(wait_s)
        self.state.items = [*before, item]
        return len(self.state.items)

    def items(self) -> list[str]:
        return self.state.items

    def where(self) -> str:
        return self.me.node

    def echo(self, parcel: Parcel) -> Parcel:
        return parcel

    def spoil(self, how: str) -> None:
        self.state.items.append({"size": "x" * 2**20, "type": 5}.get(how, how))  # type: ignore[arg-type]
        self.me.alarm(self.add, "spoiled", after=1)
        if how == "raise":
            raise KeyError(how)

    def mark_retransmits(self, after: str, method: str = "add") -> None:
        self.me.alarm(method, "raise" if method == "spoil" else "reminder", after=after)

    def forget(self) -> None:
        self.me.delete()

    async def visit(self, keys: list[str], wait_s: float = 0.0) -> None:
        await asyncio.sleep(wait_s)
        if keys:
            await self.node.actor(Cart, keys[0]).visit(keys[1:])


@app.actor("tally")
class Tally:
    def __init__(self, me: fdn.ActorContext) -> None:
        self.count, self.node = 0, me.node

    def add(self) -> tuple[int, str]:
        self.count += 1
        return self.count, self.node


async def kinds_of_problems(cluster: Cluster) -> set[str]:
    return {it.kind for node in cluster._running() for it in await node._parts.problems("data")}


async def with_voters(cluster: Cluster) -> None:
    """Wait until the cluster survives the loss of a node."""
    await cluster[0].actor(Cart, "first").items()
    await cluster.advance(10)


@virtual
async def test_an_actor_runs_one_call_at_a_time_for_every_kind_of_caller():
    async with Cluster(3, app=app) as cluster:
        client = cluster.client()
        faces = [*cluster.nodes, client]
        counts = await asyncio.gather(*(it.actor(Cart, 7).add("tea", wait_s=0.1) for it in faces * 3))
        assert sorted(counts) == [*range(1, 13)]
        assert await client.call("cart.add", {"key": "7", "args": {"item": "milk"}}) == 13
        assert await client.actor("cart", "7").add(item="jam") == 14
        assert await client.actor(Cart.add, "7")("egg") == 15
        parcel = Parcel(uuid.uuid4(), datetime.date(2026, 1, 2), Size.SMALL)
        assert await client.actor(Cart, 7).echo(parcel) == parcel
        for wrong in ([], [1], ["a", "b"]):
            with pytest.raises(fdn.BadRequest, match=r"cart\.add"):
                await client.actor(Cart, 7).add(*wrong)
        with pytest.raises(fdn.NotFound):
            await client.actor("carts", 7).add("tea")


@virtual
async def test_a_failed_call_changes_nothing_and_a_repeated_call_changes_nothing_twice():
    async with Cluster(1, app=app) as cluster:
        node = cluster[0]
        cart = node.actor(Cart, "a")
        assert await node.actor(Cart, "a", id="order-1").add("tea") == 1
        for how, error in (("raise", "KeyError"), ("size", "state_bytes_max"), ("type", "does not fit its type")):
            with pytest.raises(fdn.Error, match=error):
                await cart.spoil(how)
        with pytest.raises(fdn.DeadlineExceeded, match="has been running add"):
            await node.actor(Cart, "a", timeout=1).add("late", wait_s=2)
        assert "actor_state_full" in await kinds_of_problems(cluster)
        await cluster.advance(70)
        assert (await node.actors.show(Cart, "a")).status == "stored"
        assert await node.actor(Cart, "a", id="order-1").add("tea") == 1
        with pytest.raises(fdn.Conflict, match="another call"):
            await node.actor(Cart, "a", id="order-1").add("jam")
        assert await cart.items() == ["tea"]
        await cart.forget()
        assert await cart.items() == []
        assert not await kinds_of_problems(cluster)


@virtual
async def test_a_method_has_a_task_of_its_own_from_its_first_line():
    owning = fdn.App("owning")

    @owning.actor("odd")
    class Odd:
        calls = 0

        async def run(self, how: str) -> int:
            self.calls += 1
            if how.startswith("cancel"):
                asyncio.current_task().cancel()
            if how == "cancel and return":
                return self.calls
            async with asyncio.timeout(float(how != "time out")), asyncio.TaskGroup() as group:
                await group.create_task(asyncio.sleep(0.1))
            return self.calls

    async with Cluster(1, app=owning) as cluster:
        ways = ("wait", "time out", "cancel", "cancel and return", "wait")
        odd = cluster[0].actor(Odd, "a")
        for first in (1, 6):
            ends = await asyncio.gather(*map(odd.run, ways), return_exceptions=True)
            assert [*map(type, ends[1:3])] == [fdn.RemoteError, fdn.Cancelled]
            assert [ends[0], *ends[3:]] == [first, first + 3, first + 4]


@virtual
async def test_a_full_mailbox_refuses_at_once_and_is_a_problem():
    async with Cluster(1, app=app) as cluster:
        cart = cluster[0].actor(Cart, "a")
        ends = await asyncio.gather(*(cart.add("tea", wait_s=0.01) for _ in range(55)), return_exceptions=True)
        assert collections.Counter(map(type, ends)) == {int: 50, fdn.Overloaded: 5}
        assert "actor_mailbox_full" in await kinds_of_problems(cluster)


@virtual
async def test_a_cycle_raises_at_once_and_crossing_calls_name_the_running_call():
    async with Cluster(2, app=app) as cluster:
        node = cluster[0]
        with pytest.raises(fdn.Conflict, match=r"cart/a\.visit -> cart/b\.visit -> cart/c\.visit -> cart/a\.visit"):
            await node.actor(Cart, "a").visit(["b", "c", "a"])
        calls = node.actor(Cart, "a").visit(["b"], 1), node.actor(Cart, "b").visit(["a"], 1)
        assert "has been running visit" in str(await asyncio.gather(*calls, return_exceptions=True))


@pytest.mark.long
@virtual
async def test_moves_a_kill_and_a_drain_under_traffic_lose_and_double_nothing():
    async with Cluster(4, app=app) as cluster:
        await with_voters(cluster)
        client, added, is_over = cluster.client(timeout=30), list[str](), False
        cart = client.actor(Cart, "a")

        async def shop(name: str) -> None:
            while not is_over:
                added.append(item := f"{name}{len(added)}")
                await cart.add(item, wait_s=0.05)

        traffic = asyncio.gather(*map(shop, "xyz"))
        await until(lambda: len(added) > 3)
        for name in ("n1", "n2", "n3"):
            assert await client.actors.move(Cart, "a", name) == name == await cart.where()
        with pytest.raises(fdn.BadRequest, match="cannot move to 'n9'"):
            await client.actors.move(Cart, "a", "n9")
        cluster.kill("n3")
        holder = await cart.where()
        await cluster.start("n3")
        await cluster[holder].drain()
        assert (await client.actors.show(Cart, "a")).node not in ("", holder)
        is_over = True
        await traffic
        assert sorted(await cart.items()) == sorted(added)


@pytest.mark.long
@virtual
async def test_a_restarted_holder_finds_that_an_actor_is_still_its_own():
    async with Cluster(3, app=app) as cluster:
        await with_voters(cluster)
        for key in "abcd":
            await cluster[0].actor(Cart, key).add("tea")
            await cluster[0].actors.move(Cart, key, "n3")
        cluster.kill("n3")
        node = await cluster.start("n3")
        await cluster.settle()
        assert [await node.call("cart.items@n3", {"key": key}) for key in "abcd"] == [["tea"]] * 4


@pytest.mark.long
@virtual
async def test_a_holder_that_is_cut_off_commits_nothing():
    async with Cluster(3, app=app) as cluster:
        await with_voters(cluster)
        await cluster[0].actor(Cart, "a").add("first")
        await cluster[0].actors.move(Cart, "a", "n3")
        cluster.partition(["n3"])
        with pytest.raises(fdn.DeadlineExceeded):
            await cluster[2].actor(Cart, "a").add("stale")
        assert await cluster[0].actor(Cart, "a", timeout=60).add("second") == 2
        cluster.heal()
        await cluster.settle()
        assert await cluster[2].actor(Cart, "a").items() == ["first", "second"]


@virtual
async def test_an_alarm_fires_once_after_an_outage_and_a_failing_alarm_is_a_problem():
    async with Cluster(1, app=app) as cluster:
        await cluster[0].actor(Cart, "a").mark_retransmits("20s")
        await cluster[0].actor(Cart, "b").mark_retransmits("2d")
        cluster.kill(0)
        await asyncio.sleep(60)
        node = await cluster.start("n1")
        await cluster.advance(5)
        assert (await node.actors.show(Cart, "a")).state == {"items": ["reminder"]}
        await cluster.skip("47h")
        assert await node.actor(Cart, "b").items() == []
        await cluster.skip("2h")
        assert [await node.actor(Cart, key).items() for key in "ab"] == [["reminder"]] * 2
        await node.actor(Cart, "c").mark_retransmits("1s", "spoil")
        await cluster.advance(5)
        assert "actor_alarm_failing" in await kinds_of_problems(cluster)
        await node.actors.stop(Cart, "c", delete=True)
        assert not await kinds_of_problems(cluster)
        assert [it.key for it in await node.actors.ls(Cart)] == ["a", "b"]


@virtual
async def test_a_call_waits_while_no_node_has_its_class_and_a_failing_alarm_outlives_the_leader(tmp_path: Path):
    async with Cluster() as cluster:
        node = await cluster.start("n1", app, data_dir=tmp_path)
        await node.actor(Cart, "a").add("tea")
        await node.actor(Cart, "a").mark_retransmits("1s", "spoil")
        await cluster.advance(130)
        await node.stop()
        node = await cluster.start("n1", fdn.App("empty"), data_dir=tmp_path)
        with pytest.raises(fdn.Unreachable, match="no running node has the actor class"):
            await node.actor("cart", "a", timeout=3).items()
        with pytest.raises(fdn.NotFound):
            await node.actor("carts", "a").items()
        waiting = asyncio.ensure_future(node.actor("cart", "a", timeout=30).items())
        await cluster.advance(2)
        await cluster.start("n2", app)
        assert await waiting == ["tea"]
        with pytest.raises(fdn.NotFound):
            await node.actor("cart", "a").itmes()
        assert "actor_alarm_failing" in await kinds_of_problems(cluster)


@virtual
async def test_a_task_is_submitted_only_by_a_call_that_commits():
    mailing, sent = fdn.App("mailing"), list[str]()

    @mailing.task
    async def send(text: str) -> None:
        sent.append(text)

    @mailing.actor("sender")
    class Sender:
        state: int

        def order(self, text: str, me: fdn.ActorContext) -> str:
            task_id = me.submit(send, text)
            self.state = int(text)
            return task_id

    async with Cluster(1, app=mailing) as cluster:
        with pytest.raises(fdn.RemoteError, match="ValueError"):
            await cluster[0].actor("sender", "a").order("no number")
        first, again = [await cluster[0].actor("sender", "a", id="once").order("7") for _ in range(2)]
        await cluster.advance(3)
        assert (sent, again, (await cluster[0].tasks.get(first)).state) == (["7"], first, "succeeded")


def profile_app(version: int, fields: list[Any], **options: Any) -> fdn.App:
    versioned, kind = fdn.App("profiles"), msgspec.defstruct("Stored", fields)

    @versioned.actor("profile", version=version, **options)
    class Profile:
        state: kind  # type: ignore[valid-type]

        def update(self, changes: dict[str, Any]) -> Any:
            self.state = msgspec.structs.replace(self.state, **changes)
            return self.state

    return versioned


@virtual
async def test_old_code_never_erases_new_fields_and_unreadable_state_is_an_error():
    name, age = ("name", str, ""), ("age", int, 0)
    async with Cluster() as cluster:

        async def deploy(version: int, fields: list[Any], **options: Any) -> Any:
            for node in cluster.nodes:
                await node.stop()
            return (await cluster.start("n1", profile_app(version, fields, **options))).actor("profile", "ann")

        await (await deploy(1, [name, age])).update({"name": "Ann", "age": 3})
        assert await (await deploy(1, [name])).update({"name": "Anna"}) == {"name": "Anna"}
        assert await (await deploy(1, [name, age])).update({}) == {"name": "Anna", "age": 3}
        with pytest.raises(fdn.Corrupt, match="cannot read it"):
            await (await deploy(2, [("name", list[str], [])])).update({})
        assert "actor_state_unreadable" in await kinds_of_problems(cluster)
        profile = await deploy(2, [("name", list[str], [])], migrations={1: lambda old: {"name": [old["name"]]}})
        assert await profile.update({}) == {"name": ["Anna"]}
        await profile.update({"name": ["Anna", "B"]})
        with pytest.raises(fdn.VersionMismatch, match="has version 2"):
            await (await deploy(1, [name, age])).update({})


@virtual
async def test_an_actor_without_state_needs_no_disk_and_keeps_its_memory_when_a_node_joins():
    async with Cluster(2, app=app, data_dir="") as cluster:
        for key in range(8):
            counts = await asyncio.gather(*(node.actor(Tally, key).add() for node in cluster.nodes))
            assert sorted(count for count, _ in counts) == [1, 2]
        node = await cluster.start()
        await cluster.settle()
        assert {(await node.actor(Tally, key).add())[0] for key in range(8)} == {3}
        assert all(it._parts.get("partitions") is None for it in cluster.nodes)


@pytest.mark.long
@virtual
async def test_placement_follows_tags_weights_and_groups_and_a_new_node_gets_its_share():
    placed = fdn.App("placed")

    def declare(name: str, **options: Any) -> None:
        placed.actor(name, **options)(type(name, (Cart,), {}))

    declare("any")
    declare("picky", match="!spot & gpu?")
    declare("left", together=lambda key: key)
    declare("right", together=lambda key: key.partition("/")[0])
    async with Cluster(app=placed, parts={"actors": {"moves_max": 8}}) as cluster:
        node = await cluster.start(tags={"gpu": "1", "spot": "1"})
        await cluster.start(tags={"gpu": "1"})
        await cluster.settle()
        await asyncio.gather(*(node.actor("any", key).add("tea") for key in range(60)))
        await cluster.start(parts={"actors": {"weight": 2}})
        await cluster.advance(4)
        assert len(await node.actors.ls(node="n3")) <= 16
        await cluster.advance(25)
        assert 25 <= len(await node.actors.ls(node="n3")) <= 32
        for key in "abcdef":
            assert await node.actor("picky", key).where() == "n2"
            assert await node.actor("left", key).where() == await node.actor("right", f"{key}/1").where()


@virtual
async def test_an_isolated_actor_has_the_codecs_of_its_node(monkeypatch: pytest.MonkeyPatch):
    for table in ("_by_class", "_by_name"):
        monkeypatch.setattr(f"fdn.values.codecs.{table}", {})

    class Money:
        def __init__(self, cents: int = 0) -> None:
            self.cents = cents

    class Unused: ...

    lock = threading.Lock()  # no pickle holds it
    fdn.register_codec(Unused, "isolated.Unused", encode=lambda _: lock.locked(), decode=lambda _: Unused())
    fdn.register_codec(Money, "isolated.Money", encode=lambda it: it.cents, decode=Money)
    isolated = fdn.App("isolated")

    @isolated.actor("purse", isolated=True)
    class Purse:
        state: Money

        def add(self, amount: Money, tip) -> Money:
            self.state = Money(self.state.cents + amount.cents + tip.cents)
            return self.state

    async with Cluster(1, app=isolated, calls=CallSettings(timeout_s=60)) as cluster:
        purse = cluster[0].actor(Purse, "a")
        assert [(await purse.add(Money(2), Money(1))).cents for _ in range(2)] == [3, 6]


@virtual
async def test_an_isolated_actor_survives_the_death_of_its_process(monkeypatch: pytest.MonkeyPatch):
    isolated = fdn.App("isolated")

    @isolated.actor("risky", isolated=True)
    class Risky:
        state: int

        def add(self, dies: bool = False) -> tuple[int, int]:
            self.state += 1
            if dies:
                os._exit(3)
            return self.state, os.getpid()

    async with Cluster(1, app=isolated, calls=CallSettings(timeout_s=60)) as cluster:
        risky = cluster[0].actor(Risky, "a")
        count, pid = await risky.add()
        assert (count, pid != os.getpid()) == (1, True)
        with pytest.raises(fdn.WorkerDied):
            await risky.add(dies=True)
        assert (await risky.add())[0] == 2
        monkeypatch.setattr(
            "fdn.workers.forkserver.ForkServer.fork", unittest.mock.AsyncMock(side_effect=OSError("full"))
        )
        with pytest.raises(fdn.DeadlineExceeded, match=r"its worker process, which cannot start: .*full"):
            await cluster[0].actor(Risky, "b", timeout=2).add()


def test_a_blocking_node_has_the_same_handle():
    with fdn.sync.Node(app, data_dir=":temp:") as node, fdn.sync.Client(node.endpoint) as client:
        assert node.actor(Cart, "a").add("tea") == 1
        assert client.actor(Cart.add, "a")("jam") == 2
        assert client.actors.show("cart", "a").state == {"items": ["tea", "jam"]}


@virtual
async def test_a_client_does_only_what_its_rules_allow(tmp_path: Path):
    keys = Keys(tmp_path / "keys")
    for rule in ("allow shop call cart.add", "allow shop read fdn.actors/cart/a"):
        keys.set_rule(Rule.parse(rule))
    async with Cluster(app=app) as cluster:
        for name in ("n1", "n2"):
            await cluster.start(name, key_file=keys.of(name))
        await cluster.settle()
        client = cluster.client(key_file=keys.of("shop"))
        assert [await client.actor(Cart, key).add("tea") for key in "abcd"] == [1] * 4
        assert (await client.actors.show(Cart, "a")).state == {"items": ["tea"]}
        actors = client.actors
        for verb in (actors.show, actors.move, actors.stop, lambda kind, key: client.actor(kind, key).items()):
            with pytest.raises(fdn.Denied):
                await verb(Cart, "b")
        with pytest.raises(fdn.Denied):
            await actors.ls()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"idle": 0}, "idle=0"),
        ({"version": 0}, "version=0"),
        ({"migrations": {1: str}}, r"migrations\[1\]"),
        ({"match": "gpu &"}, "actor 'wrong'"),
        ({"together": "user"}, "together='user'"),
        ({"isolated": True}, "fdn.Node"),
    ],
)
def test_a_wrong_declaration_fails_at_the_decorator(options: dict[str, Any], message: str):
    with pytest.raises(fdn.ConfigError, match=message):
        fdn.App().actor("wrong", **options)(type("Wrong", (Cart,), {}))
