"""Each function gets the results of pydantic's validators, which run once on each value that it sees."""

import asyncio
import contextlib
import itertools
from collections.abc import Iterable
from typing import Annotated

import pydantic
import pytest
from pydantic import AfterValidator, BeforeValidator, Field, PositiveInt, SecretStr

import fdn
from fdn.runtime.membership.version_gate import OLDEST_VERSION
from fdn.testing import Cluster, virtual

Loud = Annotated[str, Field(min_length=1), AfterValidator(lambda it: it + "!")]
_serials = itertools.count()
Numbered = Annotated[str, AfterValidator(lambda it: f"{it}-{next(_serials)}")]  # each run gives another result


@pydantic.dataclasses.dataclass
class Pay:
    cents: Annotated[int, Field(le=5), AfterValidator(lambda it: it * 100)]


@contextlib.asynccontextmanager
async def unconfirmed(app):
    async with Cluster(1, app=app) as cluster:
        await cluster[0].kv.put("k", "v")
        identity = cluster[0]._identity
        await cluster.stop("n1")
        identity.confirm(OLDEST_VERSION)
        await cluster.start("n1")
        yield cluster


async def replay(cluster):
    """Restart the node, so that each waiting workflow runs again from its start."""
    await cluster.advance(1)
    await cluster.stop("n1")
    await cluster.start("n1")


def echoing(kind, events):
    app = fdn.App("echo")

    @app.task
    async def echo(value: kind) -> str:
        return repr(value)

    @app.task
    async def echo_all(*values: kind, **named: kind) -> str:
        return repr(*values, *named.values())

    @app.workflow
    async def relay(value: kind, flow: fdn.Flow) -> str:
        await flow.sleep(1)
        return repr(value)

    @app.workflow
    async def parent(value, flow: fdn.Flow) -> str:
        return await flow.child(echo, value)

    @app.actor("parrot")
    class Parrot:
        async def echo(self, value: kind) -> str:
            return repr(value)

    @app.service("on_node")
    async def on_node(value: kind, other: int = 0) -> str:
        return repr(value)

    @app.subscribe("said")
    async def on_event(value: kind) -> None:
        events.put_nowait(repr(value))

    return app, echo, echo_all, relay, on_event


@pytest.mark.parametrize(
    ("kind", "sent", "expected", "wrong"),
    [
        (Loud, "a", "a!", ""),
        (Annotated[list[str], BeforeValidator(str.split)], "a b", ["a", "b"], 1),
        (Annotated[str, AfterValidator(int)], "1", 1, "a"),
        (pydantic.HttpUrl, "https://a.example", pydantic.HttpUrl("https://a.example/"), "a"),
        (Pay, {"cents": 2}, Pay(2), {"cents": 6}),
        (Pay, Pay(2), Pay(2), {}),
    ],
)
@virtual
async def test_each_carrier_validates_once_and_refuses_invalid_input(kind, sent, expected, wrong):
    events = asyncio.Queue()
    app, echo, echo_all, relay, on_event = echoing(kind, events)
    async with Cluster(1, app=app) as cluster:
        node, client = cluster[0], cluster.client()
        node.serve("note", on_event)
        await client.serve("on_client", echo)
        await client.subscribe("said", on_event)
        readers = [await it.subscribe("said", payload=kind) for it in (node, client)]

        async def result(task, *args, **kwargs):
            return await (await client.submit(task, *args, **kwargs)).result(30)

        for ask in (
            lambda it: client.call("on_node", {"value": it}),
            lambda it: node.call("on_client", it),
            lambda it: client.actor("parrot", "a").echo(it),
            lambda it: result(echo_all, it),
            lambda it: result("echo_all", named=it),
            *(lambda it, task=task: result(task, it) for task in (echo, "echo", relay, "relay")),
        ):
            assert await ask(sent) == repr(expected)
            with pytest.raises(fdn.BadRequest):
                await ask(wrong)
        if not isinstance(sent, Pay):  # a parameter without an annotation gets a map
            assert await result("parent", sent) == repr(expected)
        for value in (wrong, sent):
            await client.cast("note", value)
        await node.publish("said", sent)
        assert [await events.get() for _ in range(3)] == [repr(expected)] * 3
        assert [(await anext(it)).payload for it in readers] == [expected] * 2


@pytest.mark.parametrize(
    ("kind", "sent", "expected", "wrong"),
    [(Loud, "a", "a!", ""), (Iterable[int], [1], [1], ["1"]), (Pay, Pay(2), Pay(2), {})],
)
@virtual
async def test_a_durable_event_is_read_as_a_live_one_is(kind, sent, expected, wrong):
    seen = asyncio.Queue()

    async def on_event(value: kind) -> None:
        seen.put_nowait(value)

    async def on_whole_event(event) -> None:
        seen.put_nowait(event.payload)

    async with Cluster(1) as cluster:
        node, client = cluster[0], cluster.client()
        await node.streams.create("said", ["said"])
        await client.serve("echo", on_event)
        await node.call("echo", sent)
        await node.subscribe("said", on_event, durable="a", retries=0)
        await client.subscribe("said", on_event, durable="b", retries=0)
        await client.subscribe("said", on_whole_event, payload=kind, durable="c", retries=0)
        reader = await node.subscribe("said", payload=kind, durable="d", retries=0)
        for value in (sent, wrong):
            await node.publish("said", value)
        await cluster.advance(5)
        assert [seen.get_nowait() for _ in range(seen.qsize())] == [expected] * 4
        assert (await anext(reader)).payload == expected
        assert (await anext(aiter(client.replay("said", payload=kind)))).payload == expected


@pytest.mark.parametrize("size", [1, 300_000])
@pytest.mark.parametrize("is_by_name", [False, True])
@virtual
async def test_retries_and_replays_get_the_first_result(is_by_name, size):
    app, seen = fdn.App("shop"), {"task": [], "workflow": []}

    @app.task(retries=3, backoff=0.1)
    async def pay(order: Numbered, left: PositiveInt) -> None:
        seen["task"].append(order)
        if len(seen["task"]) == 1:
            raise ConnectionError
        if left:
            raise fdn.RetryAfter(0.1, kwargs={"left": 0})

    @app.workflow
    async def ship(order: Numbered, flow: fdn.Flow, rounds: int = 1) -> None:
        seen["workflow"].append(order)
        await flow.signal("go")
        if rounds:
            await flow.restart(order, 0)

    async with Cluster(1, app=app) as cluster:
        client, order = cluster.client(), "a" * size
        for _ in range(2):  # a repeated id is no conflict, although its validator gives another result
            paying = await client.submit("pay" if is_by_name else pay, order, 1, id="a")
            shipping = await client.submit("ship" if is_by_name else ship, order, id="a")
            await paying.result(30)
            await replay(cluster)
        await shipping.signal("go")
        if size == 1:  # the arguments of a restart must be small
            await shipping.signal("go")
            await shipping.result(30)
        await cluster.advance(5)
    for values in seen.values():
        assert len(values) >= 2
        assert [it.count("-") for it in {*values}] == [1]


def waiting(kind, seen):
    app = fdn.App("bank")

    def accept(value: kind) -> str:
        return value

    @app.workflow
    async def wait(first: kind, flow: fdn.Flow) -> list[str]:
        values = [first, await flow.signal("pay", type=kind, timeout=100), await flow.answer("add", accept)]
        seen.append(values)
        return [*values, await flow.signal("pay", type=kind)]

    @app.task
    async def later(value: kind) -> str:
        return value

    return app


@virtual
async def test_an_invalid_signal_or_update_has_no_effect_and_each_replay_agrees(caplog):
    seen = []
    async with Cluster(1, app=waiting(Annotated[Loud, Numbered.__metadata__[0]], seen)) as cluster:
        client = cluster.client()
        run = await client.submit("wait", "a")
        for value in ("", 1, "b"):
            await run.signal("pay", value)
        with pytest.raises(fdn.BadRequest, match="at least 1"):
            await run.update("add", "")
        answer = await run.update("add", "c")
        await replay(cluster)
        await run.signal("pay", "d")
        result = await run.result(30)
    assert [it.partition("-")[0] for it in result] == ["a!", "b!", "c!", "d!"]
    assert (seen[0], seen[-1], answer, len(seen) > 1) == (result[:3], result[:3], result[2], True)
    assert caplog.text.count("skips a signal pay") == 2


@virtual
async def test_an_invalid_signal_neither_wins_a_race_nor_extends_a_timeout(caplog):
    app = fdn.App("bank")

    @app.workflow
    async def wait(flow: fdn.Flow) -> list[int]:
        began = await flow.now()
        with contextlib.suppress(fdn.DeadlineExceeded):
            await flow.signal("pay", type=PositiveInt, timeout=10)
        winner, _ = await flow.race(flow.signal("pay", type=PositiveInt), flow.sleep(10))
        return [winner, round((await flow.now() - began).total_seconds())]

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(wait)
        for _ in range(2):
            await cluster.advance(7)
            await run.signal("pay", 0)
        assert await run.result(30) == [1, 20]
    assert "fdn warning" not in caplog.text


@virtual
async def test_work_from_before_the_confirmation_keeps_its_values():
    async with unconfirmed(waiting(Loud, [])) as cluster:
        client = cluster.client()
        run = await client.submit("wait", "a")
        task = await client.submit("later", "a", after=60, id="once")
        await run.signal("pay", "")
        assert await run.update("add", "c") == "c"
        with pytest.raises(fdn.BadRequest, match="at least 1"):
            await (await client.submit("later", "")).result(30)
        await cluster[0].ask("n1", "fdn.upgrade.confirm")
        await replay(cluster)
        await client.submit("later", "a", after=60, id="once")
        await run.signal("pay", "d")
        assert await run.result(30) == ["a", "", "c", "d!"]
        assert await task.result(100) == "a"


@virtual
async def test_a_dataclass_is_not_converted_again_before_the_confirmation():
    events = asyncio.Queue()
    app, echo, *_ = echoing(Pay, events)
    async with unconfirmed(app) as cluster:
        node, client = cluster[0], cluster.client()
        await client.serve("on_client", echo)
        await client.publish("said", Pay(2))
        arrived = [
            await events.get(),
            await client.call("on_node", {"value": Pay(2)}),
            await node.call("on_client", Pay(2)),
            await client.actor("parrot", "a").echo(Pay(2)),
            *[await (await client.submit(it, Pay(2))).result(30) for it in (echo, "echo")],
        ]
    assert arrived == [repr(Pay(2))] * 6


@virtual
async def test_a_clients_worker_and_a_schedule_validate_a_submission_by_name():
    app, seen = fdn.App("shop"), asyncio.Queue()

    @app.task
    async def greet(name: Loud) -> None:
        seen.put_nowait(name)

    async with Cluster(1) as cluster:
        await cluster.client().work(greet)
        for task in (greet, "greet"):
            await cluster[0].submit(task, "a")
            await cluster[0].tasks.schedule(task, ["a"], id=str(task is greet), every=60)
        assert [await seen.get() for _ in range(4)] == ["a!"] * 4


@virtual
async def test_no_description_shows_a_secret_argument():
    app = fdn.App("shop")

    async def use(password: SecretStr) -> int:
        return len(password.get_secret_value())

    @app.workflow
    async def login(password: SecretStr, flow: fdn.Flow) -> int:
        return await flow.step(use, password)

    async with Cluster(1, app=app) as cluster:
        for password in (SecretStr("hidden"), "hidden"):
            run = await cluster[0].submit(login, password)
            assert await run.result(30) == 6
            shown = repr([(await run.info()).args, await run.steps()])
            assert ("hidden" in shown, shown.count("**********")) == (False, 2)
