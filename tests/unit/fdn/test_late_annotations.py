"""Aliases and late annotations in every declaration."""

import sys
import types

import pytest

import fdn
from fdn.testing import Cluster, virtual

SOURCE = """
import asyncio, dataclasses, typing
from collections.abc import AsyncIterator
import fdn
if typing.TYPE_CHECKING:
    from numpy import ndarray

app = fdn.App("late")
seen = []

@app.service("service")
async def service(order: Item, node: Host, context: About) -> ndarray:
    return f"{order.id} {node.name} {type(context).__name__}"

@app.service("streams")
async def streams(orders: Orders) -> int:
    return sum([it.id async for it in orders])

@app.subscribe("event")
def event(order: Item, node: Host) -> ndarray:
    seen.append(order)

@app.every(1)
def timer(node: Host) -> ndarray:
    seen.append(node.name)

@app.task(per="shop", concurrency=1)
async def task(shop: Name, order: Item, node: Host) -> Item:
    return Order(order.id + len(node.name))

@app.workflow
async def workflow(order: Item, flow: Steps) -> Item:
    return await flow.step(step, order)

async def step(order: Item) -> Item:
    return Order(order.id + 1)

@app.actor("cart")
class Cart:
    state: Items
    node: Host

    def add(self, order: Item) -> Items:
        self.state.append(Order(order.id + len(self.node.name)))
        return self.state

@app.child
async def child(order: Item, node: Host) -> ndarray:
    seen.append((order, node.name))
    await asyncio.Event().wait()

@app.model("model")
class Model:
    def load(self) -> Later: ...

    async def run(self, orders: Items) -> ndarray:
        return [it.id for it in orders]

@dataclasses.dataclass
class Order:
    id: int

class Later: ...

type Item = Order
type Name = str
type Many[T] = list[T]
type Items = Many[Item]
type Orders = AsyncIterator[Item]
type Host = fdn.Node
type About = fdn.Context
type Steps = fdn.Flow

class Limits(fdn.Config):
    names: Many[Name] = dataclasses.field(default_factory=list)
    token: Token

type Token = fdn.Secret
"""


@pytest.fixture
def late(monkeypatch):
    source = SOURCE
    module = types.ModuleType("late")
    monkeypatch.setitem(sys.modules, "late", module)
    exec(source, vars(module))  # noqa: S102
    return module


@virtual
async def test_each_declaration_takes_aliases_and_types_from_below(late):
    async def orders():
        yield {"id": 4}

    order = late.Order
    async with Cluster(1, app=late.app) as cluster:
        node = cluster[0]
        assert await node.call("service", {"id": 1}) == "1 n1 Context"
        assert await node.call("streams", items=orders()) == 4
        assert await node.call("model", {"id": 2}) == 2
        assert await (await node.submit(late.task, "shop", order(1))).result() == order(3)
        assert await (await node.submit(late.workflow, order(1))).result() == order(2)
        assert await node.actor(late.Cart, "a").add(order(1)) == [order(3)]
        assert not node.config(late.Limits).now.names
        await node.publish("event", {"id": 5})
        await node.spawn(late.child, order(6))
        await cluster.advance(3)
        assert [it for it in (order(5), "n1", (order(6), "n1")) if it not in late.seen] == []


@pytest.mark.parametrize("kind", ["actor", "model", "child"])
@virtual
async def test_a_type_that_is_never_defined_stops_the_start(kind):
    class Declared:
        async def run(self, inputs: "list[Absent]") -> None: ...  # noqa: F821

    app = fdn.App()
    getattr(app, kind)("name")(Declared.run if kind == "child" else Declared)
    with pytest.raises(fdn.ConfigError, match="'Absent' is not defined"):
        async with Cluster(1, app=app):
            pass
