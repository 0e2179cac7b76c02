"""A node that restarts quickly handles the messages for its former process, or one process logs them."""

import asyncio
import contextlib
import re

import pytest

import fdn
from fdn.testing import Cluster, virtual

NUMBERS = list(range(10))


def app_of(form, handled, lifespan_s=0.0):
    app = fdn.App()

    async def bill(number: int, node: fdn.Node) -> None:
        await node.stats()
        await (await node.subscribe("needs.a.running.node")).close()
        handled.append(number)

    if form == "cast":
        app.service("bill")(bill)
    else:
        app.subscribe("bill", queue="g" if form == "group" else "")(bill)
    if lifespan_s:

        @app.lifespan
        @contextlib.asynccontextmanager
        async def warm_up(node):
            await asyncio.sleep(lifespan_s)
            yield

    return app


async def send_to_the_killed(cluster, form, app, delivery="at_least_once"):
    sender = await cluster.start("sender")
    await cluster.start("receiver", app)
    await cluster.settle()
    cluster.kill("receiver")
    for number in NUMBERS:
        await (sender.cast if form == "cast" else sender.publish)("bill", number, delivery=delivery)
    return sender


def lost(caplog):
    return sum(map(int, re.findall(r"(?:gave up|dropped) (\d+) ", caplog.text)))


@pytest.mark.parametrize("form", ["plain", "group", "cast"])
@pytest.mark.parametrize("lifespan_s", [0, 20])
@virtual
async def test_the_restarted_app_handles_them(form, lifespan_s, caplog):
    handled = []
    async with Cluster() as cluster:
        sender = await send_to_the_killed(cluster, form, app_of(form, []))
        await cluster.start("receiver", app_of(form, handled, lifespan_s))
        assert await sender.flush(30) == 0
        await cluster.advance(1)
    assert (handled, lost(caplog)) == (NUMBERS, 0)


@virtual
async def test_a_subscription_right_after_the_start_gets_them(caplog):
    handled = []
    async with Cluster() as cluster:
        sender = await send_to_the_killed(cluster, "plain", app_of("plain", []))
        receiver = await cluster.start("receiver", fdn.App())
        await cluster.advance(1)
        await receiver.subscribe("bill", lambda number: handled.append(number))
        assert await sender.flush(30) == 0
        await cluster.advance(1)
    assert (handled, lost(caplog)) == (NUMBERS, 0)


@virtual
async def test_a_subscription_of_a_lifespan_does_not_take_them_from_the_app():
    handled, overheard = [], []
    app = app_of("plain", handled)

    @app.lifespan
    @contextlib.asynccontextmanager
    async def overhear(node):
        await asyncio.sleep(3)
        await node.subscribe("bill", lambda number: overheard.append(number))
        await asyncio.sleep(20)
        yield

    async with Cluster() as cluster:
        sender = await send_to_the_killed(cluster, "plain", app_of("plain", []))
        await cluster.start("receiver", app)
        assert await sender.flush(30) == 0
        await cluster.advance(1)
    assert handled == overheard == NUMBERS


@pytest.mark.parametrize("form", ["plain", "group", "cast"])
@virtual
async def test_the_sender_logs_them_if_the_new_process_has_no_handler(form, caplog):
    async with Cluster() as cluster:
        sender = await send_to_the_killed(cluster, form, app_of(form, []))
        await cluster.start("receiver", fdn.App())
        await cluster.advance(90 * (form == "group"))  # a group's events wait for its next member
        assert await sender.flush(30) == len(NUMBERS)
    assert lost(caplog) == len(NUMBERS)


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("form", ["group", "cast"])
@virtual
async def test_another_member_takes_them_during_a_long_start(form):
    handled = []
    async with Cluster() as cluster:
        sender = await send_to_the_killed(cluster, form, app_of(form, []))
        await cluster.start("other", app_of(form, handled), join=[sender.endpoint])
        starting = asyncio.create_task(cluster.start("receiver", app_of(form, [], 50)))
        assert await sender.flush(30) == 0
        await starting
    assert sorted(handled) == NUMBERS


async def kill_unnoticed(cluster, form, monkeypatch):
    """Kill the receiver. The sender's routes keep the offers of that process."""
    sender = await cluster.start("sender")
    await cluster.start("receiver", app_of(form, []))
    await cluster.settle()
    for routes in (sender._events, sender._directory):
        monkeypatch.setattr(routes, "on_view", lambda _: [])
    cluster.kill("receiver")
    return sender


@pytest.mark.parametrize("form", ["plain", "group", "cast"])
@virtual
async def test_one_process_logs_each_at_most_once_message(form, caplog, monkeypatch):
    async with Cluster() as cluster:
        sender = await kill_unnoticed(cluster, form, monkeypatch)
        await cluster.start("receiver", fdn.App())
        await cluster.advance(1)
        for number in NUMBERS:
            await (sender.cast if form == "cast" else sender.publish)("bill", number)
        await cluster.advance(30)
    assert lost(caplog) == len(NUMBERS)


@virtual
async def test_a_call_that_meets_the_start_may_be_repeated(monkeypatch):
    async with Cluster() as cluster:
        sender = await kill_unnoticed(cluster, "cast", monkeypatch)
        starting = asyncio.create_task(cluster.start("receiver", app_of("cast", [], 20)))
        await cluster.advance(5)
        with pytest.raises(fdn.Unreachable, match="yet") as raised:
            await sender.call("bill", 1)
        assert raised.value.retryable
        await starting


@virtual
async def test_an_event_for_a_closed_subscription_is_no_loss(caplog):
    async with Cluster() as cluster:
        sender = await cluster.start("sender")
        await cluster.start("receiver")
        await cluster.stop("receiver")
        subscription = await (await cluster.start("receiver")).subscribe("bill.*")
        await cluster.advance(10)
        await subscription.close()
        assert await sender.publish("bill.late", 1) == 1
        assert await sender.publish("bill.late", 1, delivery="at_least_once", confirm=True) == 1
    assert lost(caplog) == 0
