"""Blocking nodes and clients report what they have handled, over real sockets."""

import asyncio
import contextlib
import queue

import pytest

import fdn
import fdn.sync
from fdn.settings import DeliverySettings


@pytest.fixture
def node():
    with fdn.sync.Node(bind="tcp://127.0.0.1:0", delivery=DeliverySettings(retransmit_max_s=0.5)) as node:
        yield node


@pytest.fixture(params=["node", "client"])
def subscriber(request, node):
    with fdn.sync.Client(node.endpoint) as client:
        yield node if request.param == "node" else client


def publish(node, count):
    for number in range(count):
        node.publish("bill", number, delivery="at_least_once")


def take(events, count):
    taken = []
    for _ in range(count):
        with events.next(30) as event:
            taken.append((event.payload, event.attempt))
    return sorted(taken)


@pytest.mark.parametrize("fails", [False, True])
def test_a_closed_iterator_gives_back_what_it_has_not_handled(node, subscriber, fails):
    with contextlib.suppress(ValueError), subscriber.subscribe("bill", queue="g") as events:
        publish(node, 4)
        assert take(events, 1) == [(0, 1)]
        assert events.next(30).payload == 1
        successor = node.subscribe("bill", queue="g")
        if fails:
            raise ValueError
    assert take(successor, 3) == [(1, 2), (2, 2), (3, 2)]


def test_a_blocking_handler_is_retried(node, subscriber):
    runs = queue.Queue()

    def bill(event):
        runs.put((event.payload, event.attempt))
        assert event.redelivered

    with subscriber.subscribe("bill", bill, queue="g", retries=3):
        publish(node, 2)
        assert [runs.get(timeout=30) for _ in range(4)] == [(0, 1), (0, 2), (1, 1), (1, 2)]


def test_an_async_client_retries_and_gives_back(node):
    async def main():
        runs, stuck = [], asyncio.Event()

        async def bill(event):
            runs.append((event.payload, event.attempt))
            if event.payload == 1:
                stuck.set()
                await asyncio.Future()
            assert event.redelivered

        async with (
            asyncio.timeout(30),
            fdn.Client(node.endpoint) as client,
            await client.subscribe("bill", bill, queue="g", retries=1),
        ):
            publish(node, 3)
            await stuck.wait()
        return runs

    assert asyncio.run(main()) == [(0, 1), (0, 2), (1, 1)]
    assert take(node.subscribe("bill", queue="g"), 2) == [(1, 2), (2, 2)]
