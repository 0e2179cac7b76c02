"""Against a stand-in for a node; loopback, ephemeral ports."""

import asyncio
import time

import pytest

from fdn.errors import Unreachable
from fdn.messages.payloads import decode
from fdn.services.federation.gateway_client import FederationClient
from tests.unit.fdn.client.asking import hears, run
from tests.unit.fdn.client.fake_node import CALL, CAST, EVENT, FakeNode

pytestmark = pytest.mark.timeout(30)
META = {1: (b"t" * 16, b"s" * 8, 1), 23: ["east"]}


def crossing(node: FakeNode, timeout_s: float = 5.0) -> FederationClient:
    return FederationClient((node.endpoint,), "fdn", timeout_s, "")


def test_a_forwarded_message_keeps_its_meta(node: FakeNode):
    async def main() -> None:
        west = crossing(node)
        async with west:
            assert decode(await west.ask("math.add", [2, 3], 5.0, META)) == [2, 3]
            async with west.forward_stream("math.add", 7, None, 5.0, META) as answer:
                assert [decode(item) async for item in answer] == [7]
                assert answer.one
            await west.forward_cast("log.line", "text", META)
            await west.forward_event("orders.eu", 1, META, "", False)
        for channel, kind in (("data", CALL), ("data", CAST), ("events", EVENT)):
            heard = await hears(node, channel, kind)
            assert heard[4][23] == ["east"]
            assert heard[4][1][0] == b"t" * 16

    run(main)


def test_a_call_in_flight_ends_when_it_is_given_up(node: FakeNode):
    node.answer = lambda channel, envelope: []

    async def main() -> None:
        west = crossing(node)
        await west.connect()
        under_way = asyncio.create_task(west.ask("slow", None, 60.0, META))
        await hears(node, "data", CALL)
        began = time.monotonic()
        await west.abandon(Unreachable("it is silent"))
        with pytest.raises(Unreachable, match="it is silent") as lost:
            await under_way
        assert lost.value.facts["maybe_carried_out"]
        assert time.monotonic() - began < 10

    run(main)


def test_a_call_waiting_for_one_connection_does_not_wait_for_another(node: FakeNode):
    node.greet = lambda hello: None

    async def main() -> None:
        west = crossing(node)
        waiting = asyncio.create_task(west.ask("slow", None, 60.0, META))
        await hears(node, "coordination", 1)
        await west.abandon(Unreachable("it is silent"))
        with pytest.raises(Unreachable, match="it is silent"):
            await waiting

    run(main)
