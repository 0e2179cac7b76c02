import asyncio
import gc
from typing import Any
from unittest import mock

import pytest

import fdn
from fdn.client.inbox import ClientEvent
from fdn.client.streams import ClientStream
from fdn.testing import Cluster, virtual
from tests.unit.fdn.client.asking import hears, run
from tests.unit.fdn.client.fake_node import (
    CANCEL,
    ERROR,
    EVENT,
    REPLY,
    SUBSCRIBE,
    UNSUBSCRIBE,
    FakeNode,
    countdown,
)

pytestmark = pytest.mark.timeout(30)


def test_a_streamed_reply(node: FakeNode):
    node.answer = countdown

    async def main() -> None:
        async with fdn.Client(node.endpoint) as client:
            assert [item async for item in client.stream("count", 5)] == [0, 1, 2, 3, 4]
            assert [item async for item in client.stream("count", 0)] == []
            node.answer = lambda channel, envelope: [[REPLY, "", envelope[2], 0, None, "one"]]
            assert [item async for item in client.stream("one")] == ["one"]

    run(main)


def test_a_stream_left_early_is_cancelled(node: FakeNode):
    node.answer = lambda channel, envelope: countdown(channel, envelope)[:-1]

    async def main() -> None:
        async with fdn.Client(node.endpoint) as client:
            async with client.stream("count", 5) as stream:
                async for item in stream:
                    if item == 2:
                        break
            await hears(node, "data", CANCEL)
            assert [item async for item in stream] == []
            abandoned: ClientStream | None = client.stream("count", 5)
            assert abandoned is not None
            assert await anext(abandoned) == 0
            abandoned = None
            gc.collect()
            await hears(node, "data", CANCEL, 2)
            silent = client.stream("count", 0, timeout=0.05)
            with pytest.raises(fdn.DeadlineExceeded, match="no item"):
                await anext(silent)
            await hears(node, "data", CANCEL, 3)

    run(main)


def test_a_subscription(node: FakeNode):
    async def main() -> None:
        async with fdn.Client(node.endpoint) as client:
            async with await client.subscribe("a.>", queue="q") as subscription:
                asked = await hears(node, "events", SUBSCRIBE)
                assert (asked[1], asked[5]["queue"], subscription.unaware) == ("a.>", "q", ())
                node.say("events", *([EVENT, "a.b", asked[2], 0, {7: "n1-1"}, n] for n in range(3)))
                assert await anext(subscription) == ClientEvent("a.b", 0, "n1-1", 0)
                assert [(await subscription.next(20.0)).payload for _ in range(2)] == [1, 2]  # type: ignore[union-attr]
                assert await subscription.next(0.01) is None
            assert [event async for event in subscription] == []
            await hears(node, "events", UNSUBSCRIBE)

    run(main)


def test_a_handler_of_events(node: FakeNode, caplog: pytest.LogCaptureFixture):
    async def main() -> None:
        heard: list[Any] = []
        enough = asyncio.Event()

        async def handler(event: ClientEvent) -> None:
            if event.payload == 1:
                raise ValueError("not this one")
            heard.append(event.payload)
            if event.payload == 2:
                enough.set()

        async with fdn.Client(node.endpoint) as client:
            subscription = await client.subscribe("a", handler)
            asked = await hears(node, "events", SUBSCRIBE)
            node.say("events", *([EVENT, "a", asked[2], 0, None, n] for n in range(3)))
            await enough.wait()
            await subscription.close()
            assert heard == [0, 2]
            assert "not this one" in caplog.text
            plain = await client.subscribe("b", lambda event: heard.append(event.payload))
            asked = await hears(node, "events", SUBSCRIBE, 2)
            node.say(
                "events", [EVENT, "b", asked[2], 0, None, "plain"], [ERROR, "", asked[2], 0, None, {"code": "denied"}]
            )
            await plain._consumer.wait_ended()
            assert heard[-1] == "plain"
            assert "has ended" in caplog.text

    run(main)


@pytest.mark.parametrize("retries", [1, 2, 3])
@virtual
async def test_a_handler_is_rerun_until_it_succeeds_or_retries_end(retries):
    handler = mock.Mock(side_effect=[KeyError("first"), KeyError("second"), None])
    async with Cluster(1) as cluster, cluster.client() as client:
        await client.subscribe("a", handler, retries=retries)
        await cluster[0].publish("a")
        await asyncio.sleep(10)
    assert handler.call_count == min(retries + 1, 3)
