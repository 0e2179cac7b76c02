"""An error counts against the handler that has caused it, wherever that handler runs."""

import asyncio
import contextlib
import uuid
from collections.abc import AsyncIterator

import pytest

import fdn
from fdn.errors import from_wire
from fdn.services.healing.sensors import calls_of
from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.dashboard.details.asking import feed


class SoldOut(fdn.Conflict):
    pass


class Passing(fdn.Interceptor):
    async def on_send(self, outgoing, proceed):
        return await proceed(outgoing)

    async def on_dispatch(self, incoming, proceed):
        return await proceed(incoming)


# Whether each way to fail counts against the handler.
WAYS = {
    **dict.fromkeys(("wrong type", "unknown", "gathered", "bad name", "bad result"), True),
    **dict.fromkeys(("stream", "returns", "no stream", "no method"), True),
    **dict.fromkeys(("denied", "conflict", "actor", "chain", "remote actor", "client", "old node"), False),
    **dict.fromkeys(("refusal", "translated", "own class", 7), False),
}


async def fail(via, way):
    match way:
        case "wrong type":
            await via.call("stock", "one")
        case "unknown":
            await via.call("stokc", 1)
        case "denied" | "conflict" | "own class":
            await via.call("stock", ["denied", "conflict", "own class"].index(way))
        case "gathered":
            await asyncio.wait_for(asyncio.gather(via.call("stock", "one")), 5)
        case "stream":
            await drained(via.stream("stock", "one"))
        case "actor":
            await via.actor(Shelf, "7").take()
        case "remote actor":
            await asyncio.gather(*(via.actor(Shelf, str(it)).take() for it in range(4)))
        case "no method":
            await via.call("stock.count", 1)
        case "chain":
            await via.call("middle")
        case "client":
            await via.call("users")
        case "old node":
            raise from_wire({"code": "not_found", "message": "no such user", "node": "n9-1"})
        case "returns":
            await via.call("upload", items=[1], returns=uuid.UUID)
        case "no stream":
            await via.streams.info("none")
        case "bad name":
            await via.publish("a b.*", 1)
        case "bad result":
            return object()
        case "translated":
            try:
                await via.call("stock", 0)
            except fdn.Denied as error:
                raise fdn.NotFound("no such item") from error
    raise fdn.BadRequest("refused")


app = fdn.App()


@app.service("stock")
def stock(count: int) -> None:
    raise (fdn.Denied, fdn.Conflict, SoldOut)[count]("no")


@app.service("middle")
async def middle(node: fdn.Node):
    return await node.call("stock@n2", 0)


@app.service("buy")
async def buy(way: str, node: fdn.Node):
    return await fail(node, way)


@app.service("front")
async def front(way: str, node: fdn.Node):
    return await node.call("buy", way)


@app.service("browse")
async def browse(way: str, node: fdn.Node):
    yield 1
    yield await fail(node, way)


@app.service("upload")
async def upload(items: AsyncIterator[int]):
    return [it async for it in items]


@app.actor("cart")
class Cart:
    async def add(self, way: str, node: fdn.Node):
        return await fail(node, way)


@app.actor("shelf")
class Shelf:
    def take(self):
        raise fdn.NotFound("empty")


def counted(cluster, service):
    """Return the errors of a service as the healer reads them: the higher count of handlers and callers."""
    samples = [calls_of(node._parts.get("metrics").kernel, [service]) for node in cluster]
    keys = f"in {service}", f"out {service}"
    return max(sum(it[key].errors for it in samples if key in it) for key in keys)


async def drained(stream):
    return [it async for it in stream]


@pytest.mark.long
@pytest.mark.parametrize("interceptors", [[], [Passing()]])
@virtual
async def test_an_error_counts_against_the_handler_from_whose_own_call_it_escapes(interceptors):
    async with Cluster(2, app=app, interceptors=interceptors) as cluster, cluster.client() as client:
        node = cluster[0]

        async def served(way: str):
            return await fail(client, way)

        async def streamed(way: str):
            yield 1
            yield await fail(client, way)

        async def users():
            raise fdn.NotFound("no such user")

        await client.serve("users", users)
        await client.serve("served", served)
        await client.serve("streamed", streamed)
        await node.metrics.query()
        await asyncio.sleep(2)
        for service, send in [
            ("buy", lambda way: node.call("buy", way)),
            ("buy", lambda way: client.call("buy", way)),
            ("browse", lambda way: drained(client.stream("browse", way))),
            ("served", lambda way: cluster[1].call("served", way)),
            ("served", lambda way: client.call("served", way)),
            ("streamed", lambda way: drained(node.stream("streamed", way))),
            ("cart", lambda way: node.actor(Cart, str(way).replace(" ", "")).add(way)),
            ("cart", lambda way: client.actor(Cart, "7").add(way)),  # some of these calls are forwarded
        ]:
            for way, counts in WAYS.items():
                before = counted(cluster, service)
                with pytest.raises((fdn.BadRequest, fdn.NotFound, fdn.Denied, fdn.Conflict)) as caught:
                    await send(way)
                assert not caught.value.transient
                assert (service, way, counted(cluster, service) - before) == (service, way, counts)
        for way, counts in WAYS.items():
            before = counted(cluster, "buy")
            await node.cast("buy", way)
            await asyncio.sleep(10)
            assert (way, counted(cluster, "buy") - before) == (way, counts and way != "bad result")
        assert [counted(cluster, it) for it in ("stock", "shelf", "upload", "middle", "users")] == [0] * 5


@virtual
async def test_a_bad_request_stream_is_the_callers_fault():
    async def refused():
        yield 1
        raise fdn.NotFound("no more")

    async def typed(items: AsyncIterator[uuid.UUID | int]):
        return [it async for it in items]

    async with Cluster(1, app=app) as cluster, cluster.client() as client:
        await client.serve("typed", typed)
        await cluster[0].metrics.query()
        for service in ("upload", "typed"):
            for items in (["one"], refused()):
                with pytest.raises((fdn.BadRequest, fdn.NotFound)):
                    await client.call(service, items=items)
            await asyncio.sleep(1)
            assert (service, counted(cluster, service)) == (service, 0)


@pytest.mark.long
@virtual
async def test_the_problems_and_the_pages_name_the_guilty_service_of_a_chain():
    async with Cluster(2, app=app) as cluster:
        node = cluster[0]
        for _ in range(30):
            for service, way in (("front", "wrong type"), ("buy", "refusal")):
                with contextlib.suppress(fdn.BadRequest):
                    await node.call(service, way)
            await asyncio.sleep(1)
            problems = await node.problems.ls()
        assert [(it.id, it.under) for it in problems] == [
            ("error_budget:buy", ""),
            ("error_budget:front", "error_budget:buy"),
        ]
        assert problems.problems[0].look == "fdn trace errors buy"
        rows = (await node.ask(node.name, "fdn.dashboard.overview", {}))["services"]
        assert [rows[it]["errors"] for it in ("front", "buy", "stock")] == [1, 0.5, 0]
        assert (await feed(node, "service", name="buy"))["methods"]["buy"]["errors"] == 0.5
