"""A handler forwards the incoming headers through each client of their cluster, and through no other."""

import asyncio

import pytest

import fdn
from fdn.testing import Cluster, until, virtual

app = fdn.App("headers")
app.stream("stored", ["stored"])
seen = []


@app.service("end")
def end(context: fdn.Context) -> None:
    seen.append(dict(context.headers))


@app.subscribe("end")
def on_end(context: fdn.Context) -> None:
    seen.append(dict(context.headers))


@app.task
async def last(context: fdn.Context) -> None:
    seen.append(dict(context.headers))


SENDS = {
    "call": lambda client: client.call("end"),
    "cast": lambda client: client.cast("end"),
    "cast_many": lambda client: client.cast_many("end", [None]),
    "call_all": lambda client: client.call_all("end"),
    "stream": lambda client: anext(client.stream("end")),
    "publish": lambda client: client.publish("end"),
    "at_least_once": lambda client: client.publish("end", delivery="at_least_once"),
    "submit_many": lambda client: client.tasks.submit_many(last, [()]),
    "submit": lambda client: client.submit(last),
}


async def arriving(sending):
    seen.clear()
    with fdn.headers({"tenant": "acme"}):
        await sending()
    await until(lambda: seen)
    await asyncio.sleep(1)
    return seen[0]


@pytest.mark.parametrize("place", ["call", "plain def", "cast", "event", "durable", "task"])
@virtual
async def test_each_kind_of_handler_forwards_the_headers(place):
    async def relay(event=None):
        await client.call("end")

    def start_relay():
        started.append(asyncio.ensure_future(relay()))

    async with Cluster(1, app=app) as cluster, cluster.client() as client:
        node, started = cluster[0], []
        await client.serve("relay", start_relay if place == "plain def" else relay)
        await client.subscribe("relay", relay)
        await client.subscribe("stored", relay, durable="relay")
        await client.work(task := fdn.App("other").task(name="relay")(relay))
        sends = {
            "cast": lambda: node.cast("relay"),
            "event": lambda: node.publish("relay"),
            "durable": lambda: node.publish("stored"),
            "task": lambda: node.submit(task),
        }
        assert await arriving(sends.get(place, lambda: node.call("relay"))) == {"tenant": "acme"}


@pytest.mark.parametrize("way", ["itself", "the same cluster", "another cluster", "from a node"])
@virtual
async def test_the_headers_stay_within_their_cluster(way):
    async def relay(verb: str):
        # Any other client connects only for this message.
        sender = client if way == "itself" else (other if way == "another cluster" else cluster).client(target)
        with fdn.headers({"step": "2"}):
            await SENDS[verb](sender)

    async with Cluster(2, app=app) as cluster, Cluster(app=app, seed=1) as other:
        client, target = cluster.client(cluster[0]), cluster[1]
        if way == "another cluster":
            target = await other.start("far")  # both clusters have the default name
        cluster[0].serve("relay", relay) if way == "from a node" else await client.serve("relay", relay)
        for verb in SENDS:
            inherited = {} if way == "another cluster" else {"tenant": "acme"}
            got = await arriving(lambda verb=verb: cluster[0].call("relay", verb))
            assert got == {**inherited, "step": "2"}, verb
