"""Lazy annotations, generic bases, recursive aliases, and the types of recent Python versions."""

import builtins
import dataclasses
import datetime as dt
import ipaddress
import pathlib
import sys
import types
from decimal import Decimal
from typing import TYPE_CHECKING, Protocol

import attrs
import pydantic
import pytest

import fdn
from fdn.services.schema.requests import DescribeCluster
from fdn.testing import Cluster, virtual
from fdn.workers import pickling
from fdn.workers.snapshots import snapshot

if TYPE_CHECKING:
    from pathlib import PurePosixPath

    from only_for_type_checkers import Connection

needs_3_15 = pytest.mark.skipif(sys.version_info < (3, 15), reason="needs Python 3.15")


@dataclasses.dataclass
class Order:
    price: Decimal
    count: int = 1


ORDER = Order(Decimal("19.90"))
type Json = dict[str, Json] | list[Json] | str | int | float | bool | None
type Orders = Order | list[Orders]


async def result_of(node, task, *args):
    return await (await node.submit(task, *args)).result(30)


@virtual
async def test_an_unquoted_name_may_be_imported_only_for_type_checkers():
    app = fdn.App("lazy")

    def name(path: PurePosixPath) -> str:
        return path.name

    def connect(path: str) -> Connection:
        return path

    @app.workflow
    async def relay(flow: fdn.Flow) -> str:
        return await flow.step(name, pathlib.PurePosixPath("a/b"))

    @app.actor("counter")
    class Counter:
        state: int
        folder: PurePosixPath | None = None

        async def add(self) -> int:
            self.state += 1
            return self.state

    app.service("name")(name)
    app.service("connect")(connect)
    async with Cluster(1, app=app) as cluster, cluster.client() as client:
        await client.serve("on_client", name)
        assert [await cluster[0].call(it, "a/b") for it in ("name", "on_client", "connect")] == ["b", "b", "a/b"]
        assert await result_of(client, relay) == "b"
        assert await client.actor(Counter, "a").add() == 1
        assert "connect" in str((await client._port.send_request(DescribeCluster())).document)


class Declined(fdn.Conflict):
    order: Order
    connection: Connection | None = None


@virtual
async def test_an_unreadable_annotation_of_an_error_leaves_the_others_in_force():
    def pay() -> None:
        error = Declined("declined")
        error.order = ORDER
        raise error

    async with Cluster(1) as cluster, cluster.client() as client:
        cluster[0].serve("pay", pay)
        with pytest.raises(Declined) as caught:
            await client.call("pay")
        assert caught.value.order == ORDER


@virtual
async def test_a_method_named_list_hides_no_annotation():
    class Tags:
        async def add(self, orders: list[Order]) -> str:
            return repr(orders)

        async def list(self) -> list[str]:
            return []

    async with Cluster(1) as cluster:
        cluster[0].serve("tags", Tags())
        assert await cluster[0].proxy(Tags, "tags").add([ORDER]) == repr([ORDER])


class Store[T]:
    async def put(self, item: T) -> T:
        assert type(item) is Order
        return item

    async def put_quoted(self, item: "T") -> "list[T]":
        return [item]


class Cache[K, V](Store[V]):
    pass


class OrderCache(Cache[str, Order]):
    pass


class Repository[T](Protocol):
    async def put(self, item: T) -> T: ...


class OrderRepository(Repository[Order], Protocol): ...


@virtual
async def test_a_method_of_a_generic_base_gets_the_types_of_its_subclass():
    app = fdn.App("generic")
    app.service("orders")(OrderCache)
    app.service("anything")(Store)
    app.actor("cache")(OrderCache)
    async with Cluster(1, app=app) as cluster, cluster.client() as client:
        for protocol in (OrderRepository, Repository[Order], OrderCache):
            assert await client.proxy(protocol, "orders").put(ORDER) == ORDER
        assert await client.proxy(OrderCache, "orders").put_quoted(ORDER) == [ORDER]
        assert await client.actor(OrderCache, "a").put(ORDER) == ORDER
        assert await client.call("anything.put_quoted", 1) == [1]
        with pytest.raises(fdn.BadRequest):
            await client.call("orders.put", "junk")


@virtual
async def test_a_recursive_alias_carries_plain_values_and_is_refused_with_records():
    app, value = fdn.App("recursive"), {"a": [1, {"b": None}]}

    class Document(pydantic.BaseModel):
        body: Json

    @dataclasses.dataclass
    class Page:
        body: Json

    @app.task
    async def body_of(document: Document) -> Json:
        return document.body

    def with_records(orders: Orders) -> None: ...

    def with_field(page: Page) -> None: ...

    async with Cluster(1, app=app) as cluster:
        node = cluster[0]
        node.serve("value", lambda: value)
        assert await node.call("value", returns=Json) == value
        assert await result_of(node, body_of, Document(body=value)) == value
        for handler in (with_records, with_field):
            with pytest.raises(fdn.ConfigError, match="recursive"):
                node.serve(handler.__name__, handler)


@virtual
async def test_a_class_of_attrs_and_a_steps_model_with_an_address_arrive_equal():
    app = fdn.App("hosts")

    @attrs.define
    class Point:
        x: int
        y: int = 2

    class Host(pydantic.BaseModel):
        address: pydantic.IPvAnyAddress

    @app.service("mirror")
    def mirror(point: Point) -> Point:
        return Point(point.y, point.x)

    def ping(host: Host) -> str:
        return str(host.address)

    @app.workflow
    async def provision(host: Host, flow: fdn.Flow) -> str:
        return await flow.step(ping, host)

    async with Cluster(1, app=app) as cluster:
        assert await cluster[0].call("mirror", Point(1), returns=Point) == Point(2, 1)
        assert await result_of(cluster[0], provision, Host(address=ipaddress.ip_address("192.0.2.1"))) == "192.0.2.1"


@needs_3_15
@virtual
async def test_a_frozendict_carries_its_values_as_a_dict_does():
    app, frozendict = fdn.App("frozen"), builtins.frozendict
    value = frozendict(due=dt.datetime.fromisoformat("2027-02-01T00:30+01:00"))

    @app.service("typed")
    def typed(times: frozendict[str, dt.datetime]) -> str:
        return times["due"].isoformat()

    @app.service("orders")
    def orders(orders: frozendict[str, Order]) -> str:
        return repr(orders)

    @app.actor("calendar")
    class Calendar:
        state: frozendict[str, dt.datetime]

        async def put(self) -> None:
            self.state = value

        async def get(self) -> str:
            return repr(self.state)

    async with Cluster(1, app=app) as cluster:
        node = cluster[0]
        node.serve("untyped", lambda it: repr(it["price"]))
        assert await node.call("typed", value) == "2027-02-01T00:30:00+01:00"
        assert await node.call("untyped", frozendict(price=ORDER.price)) == "Decimal('19.90')"
        assert await node.call("orders", {"a": {"price": "19.90"}}) == repr(frozendict(a=ORDER))
        with pytest.raises(fdn.BadRequest, match="its base Order"):
            await node.call("orders", frozendict(a=types.new_class("Refund", (Order,))(ORDER.price)))
        await node.actor(Calendar, "a").put()
        await node.actors.stop(Calendar, "a")
        assert await node.actor(Calendar, "a").get() == repr(value)
    items = [1]
    copy = snapshot(frozendict(items=items))
    items.clear()
    assert copy == {"items": [1]}


@needs_3_15
def test_a_function_with_a_lazy_import_reaches_a_worker():
    script = {"__name__": "__main__"}
    exec("lazy import fractions\ndef half(n): return str(fractions.Fraction(n, 2))", script)  # noqa: S102
    assert pickling.loads(pickling.dumps(script["half"]))(1) == "1/2"
