"""A client without the feature `notes` gets plain values at every exit of a node (spec 0001, section 4.25).

Each exit is also tried with the feature, so that no case passes because its value never had a note.
"""

import asyncio
import decimal
from collections.abc import AsyncIterator

import msgpack
import pytest

import fdn
from fdn.client.connection import ClientConnection
from fdn.messages.payloads import PLAIN
from fdn.services.actors.messages import ActorCall, CallOutcome
from fdn.settings import DataSettings
from fdn.testing import Cluster, until, virtual
from fdn.values.type_notes import NOTES, may_have_notes
from tests.doubles.plain_clients import omit_feature
from tests.doubles.readers import next_handled
from tests.interop.exits_app import CHUNKS, FILE, LOOKALIKE, SMALL, Shelf, app, cart, idle, plain, shown, typed

SMALL_FRAMES = DataSettings(frame_bytes_max=1024 * 1024)
WINDOW_ITEMS = 40_000  # their notes alone exceed a stream's window of bytes
EXITS = {}


def exit_of(*sizes):
    """Register a function that returns the values that its client has got, and runs once for each size."""

    def register(function):
        EXITS.update({f"{function.__name__} {size}": (function, size) for size in sizes or (SMALL,)})
        return function

    return register


async def system(client, name, /, **fields):
    return await client.call(name, fields, channel="coordination")


@exit_of(SMALL, 300_000, CHUNKS)
async def reply(cluster, client, size):
    return [await client.call(f"sample.reply@{it.name}", size) for it in cluster for _ in range(3)]


@exit_of()
async def reply_of_all(cluster, client, size):
    return [*(await client.call_all("sample.reply", size)).values()]


@exit_of()
async def items(cluster, client, size):
    async with client.stream("sample.items", WINDOW_ITEMS) as stream:
        return [it async for it in stream][::1000]


@exit_of(SMALL, 300_000, CHUNKS)
async def call_of_its_service(cluster, client, size):
    got = []
    await client.serve("mine", lambda value: got.append(value))
    await cluster.settle()
    for node in cluster:
        await node.call("mine", typed(size))
    return got


@exit_of()
async def request_items(cluster, client, size):
    got = []

    async def take(values: AsyncIterator[object]):
        got.extend([it async for it in values])

    async def values():
        for _ in range(WINDOW_ITEMS):
            yield typed()

    await client.serve("mine", take)
    async with cluster[0].stream("mine", items=values()) as replies:
        await anext(replies)
    return got[::1000]


@exit_of()
async def runs_of_casts(cluster, client, size):
    got = []
    await client.serve("mine", lambda value: got.append(value))
    await cluster.settle()
    for node in cluster:
        for _ in range(200):
            await node.cast("mine", typed())
    await until(lambda: len(got) == 400)
    return got


@exit_of(SMALL, 300_000, CHUNKS)
async def events(cluster, client, size):
    count = 1 if size else 200
    async with await client.subscribe("news") as news:
        for options in ({}, {"delivery": "at_least_once"}):
            for node in cluster:
                for _ in range(count):
                    await node.publish("news", typed(size), **options)
        return [(await next_handled(news, 5)).payload for _ in range(4 * count)]


@exit_of()
async def latest_event(cluster, client, size):
    async with await client.subscribe("news", latest=True) as news:
        await cluster[1].publish("news", typed(), latest="price")
        return [(await news.next(5)).payload]


async def store_event(cluster, size):
    await cluster[0].streams.create("stored", "stored.>", copies=1)
    await cluster[0].publish("stored.one", typed(size), durable=True)


@exit_of(SMALL, 300_000)
async def durable_event(cluster, client, size):
    await store_event(cluster, size)
    async with await client.subscribe("stored.>", durable="billing") as stored:
        event = await stored.next(5)
    return [event.payload, *[it.payload async for it in client.replay("stored.>")]]


@exit_of()
async def dead_letter(cluster, client, size):
    def fail(event):
        raise ValueError("no")

    await store_event(cluster, size)
    await cluster[0].subscribe("stored.>", fail, durable="billing", retries=0)
    await asyncio.sleep(5)
    letter = await system(client, "fdn.stream.dead.show", stream="stored", group="billing", sequence=1)
    return [unpacked(letter["event"])[0][3]]


@exit_of(SMALL, 16_260, FILE, CHUNKS)
async def task_result(cluster, client, size):
    run = await client.submit("make", size)
    result = await run.result()
    async with client.stream("fdn.task.get", {"name": "make", "id": run.id}) as reply:
        pieces = [it async for it in reply]
    return [result, (pieces[0] if len(pieces) == 1 else unpacked(b"".join(pieces)))["result"]]


@exit_of(SMALL, FILE, CHUNKS)
async def task_for_its_worker(cluster, client, size):
    got = []

    @fdn.App().task(name="mine")
    async def mine(value):
        got.append(value)

    await client.work(mine)
    await cluster[1].call("sample.assign", {"task": "mine", "size": size})
    return got


@exit_of(SMALL, FILE, CHUNKS)
async def workflow(cluster, client, size):
    run = client.tasks.run(cart, (await cluster[0].submit(cart, typed(size))).id)
    replies = [await run.update("value", 0), await run.query("value")]
    export = unpacked(await run.export())
    return [unpacked(export["packed"])[0][0], *([] if size else replies)]


@exit_of()
async def actor(cluster, client, size):
    return [await client.call(f"shelf.fill@{it.name}", {"key": "a"}) for it in cluster]


@exit_of()
async def alarm(cluster, client, size):
    await cluster[0].actor(Shelf, "a").fill()
    found, start = [], (0, "")
    while start is not None:
        page = await system(client, "fdn.actors.states", name="shelf", start=start, has_alarms=True)
        found += [unpacked(arguments[0]) for _, _, arguments in page["alarms"]]
        start = page["next"]
    return found


@exit_of()
async def child(cluster, client, size):
    await cluster[0].spawn(idle, typed(), name="idle")
    listed = await system(client, "fdn.child.ls", name="idle", has_tree=True)
    [spec] = listed["tree"]["children"]
    return [unpacked(spec.get("noted", spec["arguments"]))[0][0]]


def unpacked(packed):
    return PLAIN.decode(packed)


@pytest.fixture
def frames(monkeypatch):
    """Everything that a client receives."""
    received, on_frame = [], ClientConnection.on_frame

    def record(self, channel, frame, now, attachments=()):
        received.extend(map(bytes, (frame, *attachments)))
        on_frame(self, channel, frame, now, attachments)

    monkeypatch.setattr(ClientConnection, "on_frame", record)
    return received


def has_notes(frames):
    return any(may_have_notes(it.replace(LOOKALIKE, b"")) for it in frames)


@pytest.fixture(params=[True, False], ids=["notes", "plain"])
def reads_notes(request, monkeypatch):
    if not request.param:
        omit_feature(monkeypatch, NOTES)
    return request.param


@pytest.mark.long(keep_one_in=7)
@pytest.mark.parametrize("name", EXITS)
@virtual
async def test_an_exit_gives_the_form_that_its_client_reads(name, reads_notes, frames):
    receive, size = EXITS[name]
    async with (
        Cluster(2, app=app, data=SMALL_FRAMES) as cluster,
        cluster.client(0) as client,
    ):
        got = await receive(cluster, client, size)
    assert {*map(shown, got)} == {shown(typed(size) if reads_notes else plain(size))}
    assert has_notes(frames) == reads_notes


@virtual
async def test_an_error_has_the_form_that_its_client_reads(reads_notes, frames):
    async def stream():
        async with client.stream("sample.break_off") as items:
            return [it async for it in items]

    async with Cluster(2, app=app) as cluster, cluster.client(0) as client:
        task, workflow = await client.submit("reject"), await client.submit(cart, 0)
        await workflow.update("value", 0)
        calls = [client.call(f"sample.refuse@{it.name}") for it in cluster]
        errors = await asyncio.gather(
            *calls, stream(), task.result(), workflow.update("refused"), return_exceptions=True
        )
        errors += (await client.call_all("sample.refuse")).values()
    assert [type(it) for it in errors] == [fdn.Conflict] * 7
    assert {it.facts.get("price") for it in errors} == {decimal.Decimal("19.90") if reads_notes else None}
    assert has_notes(frames) == reads_notes


@virtual
async def test_an_actor_handle_of_the_last_release_gets_a_plain_result():
    async with Cluster(2, app=app) as cluster:
        for node in cluster:
            outcome = await node.call(f"shelf.fill@{node.name}", ActorCall("a", hop=1), returns=CallOutcome)
            assert outcome.result == msgpack.packb(plain(), datetime=True)
            assert shown(await node.actor(Shelf, "a").fill()) == shown(typed())


@pytest.mark.parametrize("size", [SMALL, 16_260, 16_280, FILE, CHUNKS])
@virtual
async def test_a_plain_client_gets_the_description_of_a_task_with_plain_values(size, monkeypatch):
    @(plain_app := fdn.App()).task(name="make_plain")
    async def make_plain(size, argument):
        return plain(size)

    async def described(name, argument):
        run = await cluster[1].submit(name, size, argument, id="one")
        await run.result()
        [end] = await system(client, "fdn.task.wait", name=name, ids=["one"])
        file = end.get("file", {})
        indexes = range(-(-file.get("size", 0) // (512 * 1024)))
        chunks = [await system(client, "fdn.task.read", name=name, file=file, index=it) for it in indexes]
        info = await system(client, "fdn.task.get", name=name, id="one")
        fields = {key: info[key] for key in ("args", "result", "arguments_bytes", "result_bytes")}
        return end | {"file": file and file | {"id": ""}}, chunks, fields

    omit_feature(monkeypatch, NOTES)
    async with Cluster(2, app=[app, plain_app]) as cluster, cluster.client(0) as client:
        assert await described("make", typed(size)) == await described("make_plain", plain(size))
