"""An actor's answer and state are final: through reloads, new versions, late copies and outages. In virtual time."""

import asyncio
import collections
import dataclasses
import datetime
import decimal
import enum
import pathlib
import uuid
import zoneinfo
from typing import Any

import msgspec
import pydantic
import pytest

import fdn
from fdn.services.actors.actor_store import ActorStore
from fdn.services.actors.state_codec import LoadedState, StateCodec
from fdn.settings.config_file import load
from fdn.testing import Cluster, virtual
from tests.integration.actors.test_actors import kinds_of_problems

PRICE = decimal.Decimal("1.50")
NEW_YEAR = datetime.datetime(2027, 1, 1, 0, 30, tzinfo=datetime.timezone(datetime.timedelta(hours=1)))
SUMMER = datetime.datetime(2027, 7, 1, tzinfo=zoneinfo.ZoneInfo("Europe/Berlin"))


class Colour(enum.StrEnum):
    RED = "red"


@dataclasses.dataclass(frozen=True)
class Entry:
    at: Any


@dataclasses.dataclass(frozen=True)
class Refund(Entry):
    reason: str = ""


class Booking(msgspec.Struct, frozen=True, rename="camel"):
    due_at: datetime.datetime


class Model(pydantic.BaseModel):
    due: datetime.datetime
    extra: Any


@dataclasses.dataclass
class Order:
    password: str
    lines: list[Any]
    number: uuid.UUID = dataclasses.field(init=False)

    def __post_init__(self) -> None:
        self.password += "#"
        self.lines = [*self.lines, PRICE]
        self.number = uuid.uuid4()


class Batch(msgspec.Struct, frozen=True, rename="camel"):
    all_orders: dict[str, Order]

    def __post_init__(self) -> None:
        self.all_orders.pop("closed", None)


class Payment(pydantic.BaseModel):
    cents: int = 1

    @pydantic.field_validator("cents")
    @classmethod
    def _doubled(cls, cents: int) -> int:
        return 2 * cents


class Card(Payment):
    token: str = "t"


class Till(pydantic.BaseModel):
    last: Payment


def closed_batch() -> Batch:
    batch = Batch({"a": Order("p", [])})
    batch.all_orders["closed"] = Order("q", [SUMMER])
    return batch


def reordered() -> collections.OrderedDict[str, int]:
    ordered = collections.OrderedDict(a=1, b=2)
    ordered.move_to_end("a")
    return ordered


def reloaded(kind: Any, value: Any) -> Any:
    encoded, notes = StateCodec(kind, 1, {}).save("a/b", LoadedState(value))
    msgspec.msgpack.decode(encoded)  # the state is plain MessagePack without its notes
    return StateCodec(kind, 1, {}).load("a/b", encoded, 1, notes).value


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (dict[str, Any], {"a": PRICE, "b": [(1, {PRICE})], "c": frozenset({(1, 2)}), "d": uuid.UUID(int=1)}),
        (Any, {PRICE: NEW_YEAR.date(), (1, PRICE): datetime.timedelta(1), 3: NEW_YEAR.replace(tzinfo=None)}),
        (dict[str, datetime.datetime], {"a": NEW_YEAR, "b": SUMMER, "c": NEW_YEAR.astimezone(datetime.UTC)}),
        (list[datetime.datetime], [NEW_YEAR.astimezone(zoneinfo.ZoneInfo("Europe/London"))]),
        (dict[str, int], collections.defaultdict(int, a=1)),
        (dict[datetime.datetime, int], {NEW_YEAR: 1}),
        (set[Booking], {Booking(NEW_YEAR)}),
        (tuple[Entry, ...], (Entry(PRICE), Entry((SUMMER,)))),
        (Model, Model(due=NEW_YEAR, extra={"a": {1}})),
        (collections.deque[Entry], collections.deque([Entry(PRICE)], 3)),
        (collections.Counter[str], collections.Counter("aab")),
        (collections.defaultdict[str, list[decimal.Decimal]], collections.defaultdict(list, a=[PRICE])),
        (collections.OrderedDict[str, int], reordered()),
        (Any, [collections.Counter("a"), collections.defaultdict(set), collections.deque([1]), PRICE]),
        (dict[str, Any], {"a": pathlib.Path("a/b"), "b": pathlib.PureWindowsPath("C:/c")}),
        (list[Order], [Order("p", [(1, 2)])]),
        (Batch, closed_batch()),
        (Till, Till(last=Payment(cents=3))),
        (list[datetime.datetime], [datetime.datetime(2027, 10, 31, 2, 30, tzinfo=SUMMER.tzinfo, fold=1)]),
        (Any, [datetime.datetime(2027, 3, 28, 2, 30, tzinfo=SUMMER.tzinfo, fold=it) for it in (0, 1)]),  # skipped
    ],
)
def test_state_comes_back_with_its_types(kind: Any, value: Any):
    assert repr(reloaded(kind, value)) == repr(value)


def test_state_that_would_change_its_form_or_its_content_is_refused():
    assert reloaded(dict[str, float], {"a": 1, "b": float("nan")})["a"] == 1
    assert reloaded(list[str], [Colour.RED]) == [Colour.RED]
    for kind, value, finding in (
        (Any, {"a": [Colour.RED]}, r"`state\['a'\]\[0\]` is of type Colour, and comes back as str"),
        (Any, {Entry(1)}, r"`state\[0\]` is of type Entry, and comes back as dict"),
        (list[list[int]], [[0]] * 2, "are one object"),
        (collections.defaultdict[str, int], collections.defaultdict(lambda: 1), "loses its default_factory"),
        (list[Entry], [Refund(1)], r"`state\[0\]` is of type Refund, and comes back as Entry"),
        (Till, Till(last=Card()), r"`state\.last` is of type Card"),
        (Any, Till(last=Card()), r"`state\.last\.token` is not stored"),
        (list[float], [2**60 + 1], r"`state\[0\]` comes back with another value"),
    ):
        with pytest.raises(fdn.BadRequest, match=finding):
            reloaded(kind, value)


def test_the_notes_yield_to_a_new_annotation_and_to_a_state_that_the_last_release_has_written():
    encoded, notes = StateCodec(Any, 1, {}).save("a/b", LoadedState({"tags": {1}, "price": PRICE}))
    typed = msgspec.defstruct("Typed", [("tags", list[int]), ("price", Any)])
    assert StateCodec(typed, 2, {}).load("a/b", encoded, 1, notes).value == typed([1], PRICE)
    rewritten = msgspec.msgpack.encode({"price": "2"})
    assert StateCodec(Any, 1, {}).load("a/b", rewritten, 1, notes).value == {"price": "2"}


def test_a_field_that_post_init_has_set_survives_a_migration_unless_that_replaces_it():
    order = Order("p", [])
    encoded, notes = StateCodec(Order, 1, {}).save("a/b", LoadedState(order))
    migrated = StateCodec(Order, 2, {1: lambda old: old | {"password": "new"}}).load("a/b", encoded, 1, notes)
    assert (migrated.value.number, migrated.value.password) == (order.number, "new#")


def bank(fields: list[Any], **options: Any) -> fdn.App:
    app, kind = fdn.App("bank"), msgspec.defstruct("Stored", fields)

    @app.actor("account", **options)
    class Account:
        state: kind  # type: ignore[valid-type]

        def set(self, name: str, value: Any) -> str:
            before = repr(self.state)
            named = {"price": PRICE, "text": "1.50", "refunds": [Refund(1, "broken")], "entries": [Entry(2)]}
            setattr(self.state, name, named.get(str(value), value))
            return before

    return app


@virtual
async def test_a_reload_keeps_types_and_a_new_version_keeps_the_fields_that_it_forgets():
    async with Cluster() as cluster:

        async def deploy(fields: list[Any], **options: Any) -> Any:
            for node in cluster.nodes:
                await node.stop()
            return (await cluster.start("n1", bank(fields, **options))).actor("account", "ann")

        first = [("balance", Any, 0), ("entries", list[Refund], [])]
        account = await deploy(first)
        await account.set("entries", [])
        await account.set("balance", "text")
        await account.set("balance", "price")  # the same bytes
        account = await deploy(first)
        assert await account.set("balance", 5000) == "Stored(balance=Decimal('1.50'), entries=[])"
        await account.set("entries", "refunds")
        account = await deploy([("entries", list[Entry], [])], version=2)
        await account.set("entries", "entries")
        account = await deploy([("cents", int, 0), ("entries", list[Entry], [])], version=2)
        await account.set("cents", 2)
        shown = await cluster["n1"].actors.show("account", "ann")
        assert (shown.state["balance"], shown.undeclared) == (5000, {"entries[0].reason": "broken"})
        repair = {2: lambda old: {"cents": old["cents"] + old["balance"]}}
        account = await deploy([("cents", int, 0)], version=3, migrations=repair)
        assert await account.set("cents", 0) == "Stored(cents=5002)"
        assert not await kinds_of_problems(cluster)


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize("is_nested", [False, True])
def test_a_lost_field_beside_a_new_one_needs_a_migration(version, is_nested):
    def load(stored: Any, version: int, migration: Any = None) -> Any:
        kind: Any = msgspec.defstruct("Money", [("cents", int, 0)])
        migrations = {1: (lambda old: [migration(old[0])]) if is_nested else migration} if migration else {}
        codec = StateCodec(list[kind] if is_nested else kind, version, migrations)
        value = codec.load("a/b", msgspec.msgpack.encode([stored] if is_nested else stored), 1).value
        return (value[0] if is_nested else value).cents

    with pytest.raises(fdn.VersionMismatch, match="lacks the stored field amount, and cents"):
        load({"amount": 500}, version)
    assert load({"amount": 500}, 2, lambda old: {"cents": old.pop("amount"), **old}) == 500
    assert load({"amount": 500}, 2, lambda old: {}) == 0
    assert load({"amount": 500, "cents": 1}, 2 if is_nested else version) == 1


def test_a_model_s_extra_field_beside_a_new_one_needs_a_migration():
    class Money(pydantic.BaseModel, extra="allow"):
        cents: int = 0

    with pytest.raises(fdn.VersionMismatch, match="lacks the stored field amount, and cents"):
        StateCodec(Money, 1, {}).load("a/b", msgspec.msgpack.encode({"amount": 500}), 1)


class Line(msgspec.Struct):
    count: int | None = 0
    tags: dict[str, list[str]] = {}


@pytest.mark.parametrize(
    "lines",
    [
        [Line()] * 2,
        [Line(True)],
        [Line(1, {"a": [1]})],
        [Line(1, dict(zip("ab", [["x"]] * 2, strict=True)))],
        [{"x": 1}],
    ],
)
def test_a_state_of_plain_types_is_refused_if_a_load_would_change_it(lines):
    codec = StateCodec(list[Line], 1, {})
    assert codec.save("a/b", LoadedState([Line(None), Line(1, {"a": ["x"]})]))
    with pytest.raises(fdn.BadRequest):
        codec.save("a/b", LoadedState(lines))


app, paid = fdn.App("bank"), list[int]()


@app.task
async def pay_out(amount: int, id: int = 0) -> None:
    paid.append(amount)


@app.actor("account", idle="30m")
class Account:
    state: int
    me: fdn.ActorContext

    async def book(self, amount: int) -> int:
        if self.state + amount < 0:
            raise ValueError("insufficient funds")
        self.state += amount
        return self.state

    def submit(self, args: list[int], id: str) -> None:
        self.me.submit(pay_out, *args, id=id)


@pytest.mark.parametrize("ids", [{"id": "handle", "number": 1}, {"id": "order-1", "handle": ("handle", 1)}])
@virtual
async def test_a_late_copy_of_a_refused_call_is_refused_and_a_new_call_runs(ids: dict[str, Any]):
    async with Cluster(1, app=app) as cluster:
        node, copy = cluster[0], {"key": "ann", "args": [-100], **ids}
        with pytest.raises(fdn.RemoteError, match="insufficient funds"):
            await node.call("account.book", copy | {"is_repeated": True})
        await node.actor(Account, "ann").book(100)
        for pause in ("0s", "3h"):
            await cluster.skip(pause)
            with pytest.raises(fdn.RemoteError, match="insufficient funds") as raised:
                await node.call("account.book", copy)
            assert raised.value.remote_type == "ValueError"
        assert await node.actor(Account, "ann", id="order-1").book(-100) == 0


@virtual
async def test_the_outcome_of_a_repeated_call_lasts_for_its_window():
    settings = load(env={"FDN_ACTORS__REPEAT_WINDOW_S": "2h"}, files=()).settings
    async with Cluster(1, app=app, settings=settings) as cluster:
        copy = {"key": "ann", "args": [1], "id": "handle", "number": 1}
        assert await cluster[0].call("account.book", copy | {"is_repeated": True}) == 1
        for balance in (1, 2):
            await cluster.skip("90m")
            assert await cluster[0].call("account.book", copy) == balance


@pytest.mark.parametrize("outage", ["11m", "9d"])
@virtual
async def test_a_steps_id_protects_its_call_while_the_workflow_lives(outage: str):
    flows, keys = fdn.App("flows"), list[str]()

    async def pay(node: fdn.Node, task: fdn.TaskContext) -> int:
        keys.append(f"pay-{task.id}")
        balance = await node.actor(Account, "ann", id=keys[-1]).book(30)
        if len(keys) == 1:
            raise KeyError("after the call")
        return balance

    @flows.workflow(keep="30d")
    async def order(flow: fdn.Flow) -> int:
        return await flow.step(pay, retries=0)

    async with Cluster(1, app=app) as cluster:
        await cluster.start("worker", flows, stateless=True)
        run = await cluster[0].submit("order")
        await cluster.advance(2)
        await cluster.skip(outage)
        await cluster.advance(1)
        await run.retry()
        assert await run.result() == 30
        await cluster.skip("3d")
        await cluster.advance(1)
        assert await cluster[0].actor(Account, "ann", id=keys[0]).book(30) == 60


@virtual
async def test_a_committed_task_runs_or_fails_and_an_ambiguous_keyword_is_refused():
    async with Cluster(1, app=app) as cluster:
        account = cluster[0].actor(Account, "ann")
        paid.clear()
        for amount in (10, 10, 25, 25):
            await account.submit([amount, 0], "invoice")
        with pytest.raises(fdn.BadRequest, match="both an option of submit and a parameter"):
            await account.submit([5], "other")
        await cluster.advance(2)
        [failed] = await cluster[0].tasks.list(state="failed")
        assert (paid, failed.id[:8]) == ([10], "invoice~")
        await cluster[0].tasks.run(pay_out, failed.id).retry()
        await cluster.advance(2)
        assert paid == [10, 25]


@virtual
async def test_a_tasks_id_protects_its_call_until_a_late_retry():
    tasks, balances = fdn.App("tasks"), list[int]()

    @tasks.task(retries=1, backoff="1h")
    async def pay(node: fdn.Node, task: fdn.TaskContext) -> int:
        balances.append(await node.actor(Account, "ann", id=task.id).book(30))
        return balances[1]

    async with Cluster(1, app=app) as cluster:
        await cluster.start("worker", tasks, stateless=True)
        run = await cluster[0].submit("pay")
        await cluster.advance(2)
        await cluster.skip("2h")
        assert await run.result() == 30


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("is_client", [False, True])
@virtual
async def test_a_call_over_a_cut_link_is_repeated_over_the_relay_and_counts_once(is_client: bool):
    async with Cluster(3, app=app) as cluster:
        caller = cluster.client() if is_client else cluster[0]
        await caller.actor(Account, "warm").book(1)
        await cluster.advance(15)
        accounts = [caller.actor(Account, key, timeout=30) for key in range(12)]
        await asyncio.gather(*(it.book(1) for it in accounts))
        cluster.cut(cluster[0], cluster[1])
        assert await asyncio.gather(*(it.book(1) for it in accounts)) == [2] * 12


@pytest.mark.long
@virtual
async def test_many_actors_share_requests_and_one_reply_each_and_lose_nothing_in_a_failover(monkeypatch):
    requests, answer = collections.Counter[str](), ActorStore.handle_request

    def counted(ledger: ActorStore, sender: str, request: bytes) -> Any:
        requests[msgspec.msgpack.decode(request)["type"]] += 1
        return answer(ledger, sender, request)

    monkeypatch.setattr(ActorStore, "handle_request", counted)
    async with Cluster(3, app=app) as cluster:
        await cluster[0].actor(Account, "warm").book(1)
        await cluster.advance(10)

        async def count(key: int, times: int) -> list[int]:
            return [await cluster[0].actor(Account, key, timeout=30).book(1) for _ in range(times)]

        await asyncio.gather(*(count(key, 3) for key in range(120)))
        assert 0 < requests["commits"] < 360 - requests["commit"]
        held = cluster[0]._parts.get("actors").hosts["account"].active.values()
        assert {len(it._replies._short_term.replies) for it in held} == {1}
        asyncio.get_running_loop().call_later(0.003, cluster.kill, cluster[1])
        assert await asyncio.gather(*(count(key, 3) for key in range(120))) == [[4, 5, 6]] * 120


@virtual
async def test_a_refused_retry_does_not_deny_the_first_attempt():
    app, begun = fdn.App("shop"), asyncio.Event()

    @app.actor("till")
    class Till:
        async def charge(self) -> None:
            begun.set()
            await asyncio.sleep(1)

    async with Cluster(1, app=app) as cluster:
        charging = asyncio.ensure_future(cluster.client().actor(Till, 1).charge())
        await begun.wait()
        cluster.kill(0)
        with pytest.raises(fdn.Error) as caught:
            await charging
        assert not caught.value.retryable
