"""What is done with messages that want an ACK, on whole nodes on the in-memory twin."""

import asyncio
from typing import Any
from unittest import mock

import pytest

from fdn.events.delivery.intake import DeliveryIntake
from fdn.settings import DeliverySettings
from fdn.transports.channel import Channel
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey
from tests.unit.fdn.events.delivery.lossy import Line, payloads, stats
from tests.unit.fdn.harness import Mallory, World, body, until, virtual


@virtual
async def test_a_lost_ack_costs_a_retransmission_and_no_second_event(line: Line):
    async with World() as world:
        first, second = await world.cluster(2)
        subscription = await second.subscribe("a")
        line.lose_acks = True
        first._data._congestion.close()  # which would take the count of the link away
        await first.publish("a", 1, delivery="at_least_once")
        await until(lambda: first._acked_delivery.stats().sender.retransmitted >= 2)
        assert first._data.links.link(second.id, Channel.EVENTS).retransmitted >= 2
        line.lose_acks = False
        await first.flush(60)
        assert await payloads(subscription, 1) == [1]
        assert subscription.pending == 0
        assert (await stats(second)).receiver.duplicates >= 2


@virtual
async def test_a_full_subscription_keeps_everything_and_holds_its_publisher():
    async with World(delivery=DeliverySettings(buffer_max=50, retransmit_min_s=0.1)) as world:
        first, second = await world.cluster(2, data={"credit_messages": 64})
        subscription = await second.subscribe("a", queue_max=4)
        published = 0

        async def publish() -> None:
            nonlocal published
            for number in range(3000):
                await first.publish("a", number, delivery="at_least_once")
                published += 1

        publishing = asyncio.create_task(publish())
        await asyncio.sleep(3)
        assert published < 1500
        assert await payloads(subscription, 3000) == list(range(3000))
        await publishing
        assert await first.flush(30) == 0
        assert subscription.pending == 0


@virtual
async def test_a_reply_is_not_delivered_before_its_cause():
    """n1 asks n2 and n3; n2 answers; the way from n1 to n3 is cut meanwhile."""
    async with World() as world:
        first, second, third = await world.cluster(3)
        asked = await second.subscribe("cart")
        heard = await third.subscribe("cart")
        await first.publish("cart", "hello", causal="cart", confirm=True)
        world.cut(first, third)
        await first.publish("cart", "question", causal="cart")
        assert await payloads(asked, 2) == ["hello", "question"]
        await second.publish("cart", "answer", causal="cart")
        await second.publish("cart", "by the way", delivery="at_least_once")
        await asyncio.sleep(1)
        assert await payloads(heard, 2) == ["hello", "by the way"]
        assert heard.pending == 0
        assert (await stats(third)).receiver.held == 1
        world.heal()
        assert await payloads(heard, 2) == ["question", "answer"]
        await first.flush(30)
        await second.flush(30)


@virtual
async def test_a_cause_that_does_not_come_is_not_waited_for_for_ever():
    async with World(delivery=DeliverySettings(held_max_s=2.0)) as world:
        first, second, third = await world.cluster(3)
        asked, heard = await second.subscribe("cart"), await third.subscribe("cart")
        await first.publish("cart", "hello", causal="cart", confirm=True)
        world.cut(first, third)
        await first.publish("cart", "question", causal="cart")
        await payloads(asked, 2)
        await second.publish("cart", "answer", causal="cart")
        assert await payloads(heard, 2) == ["hello", "answer"]
        assert (await stats(third)).receiver.overdue == 1


@virtual
async def test_hostile_frames_are_counted_and_dropped():
    async with World() as world:
        first, _second = await world.cluster(2)
        subscription = await first.subscribe("a")
        peer = await Mallory(world).dial(first, Channel.EVENTS)
        strange: list[Any] = [None, 7, [], [1], [0, 1, 0], [1, 0, 0], ["1", 1, 0], [2**63, 1, 1]]
        for tag in strange:
            peer.connection.send(Envelope(Kind.EVENT, "a", 3, 0, {int(MetaKey.DELIVERY): tag}, body(1)))
        for said in (None, 5, [1], ["x", [], []], [1, [[5, 1]], []], [2**64 - 1, [[0, 2**63]], [2**63]]):
            peer.connection.send_exempt(Envelope(Kind.ACK, "", 7, 0, None, body(said)))
        peer.connection.send(Envelope(Kind.EVENT, "a", 1, 0, {int(MetaKey.DELIVERY): [7, 1, 0]}, body("good")))
        assert await payloads(subscription, 1) == ["good"]
        assert (await stats(first)).malformed == len(strange) + 5
        assert subscription.pending == 0


@virtual
async def test_an_event_that_needs_no_ack_is_delivered_normally():
    async with World() as world:
        first, second = await world.cluster(2)
        subscription = await second.subscribe("a")
        assert await first.publish("a", 1, delivery="at_most_once") == 1
        assert await first.publish("a", 2, key="k") == 1
        assert await payloads(subscription, 2) == [1, 2]
        assert (await stats(first)).sender.messages == 0


@pytest.mark.parametrize(("deadline_at", "outcome", "expired"), [(5.0, "ACCEPTED", 1), (6.0, "REFUSED", 0)])
def test_expired_and_denied_messages_reach_no_handler(deadline_at, outcome, expired):
    receipt = mock.Mock()
    intake = mock.Mock(expired=0, _loop=mock.Mock(time=lambda: 5.0), check_permission=lambda *args: "denied")
    intake._issue_receipt.return_value = receipt
    assert DeliveryIntake._dispatch(intake, mock.Mock(deadline_at=deadline_at)).name == outcome
    assert intake.expired == expired
    assert receipt.handled.call_count == expired
    assert intake._events.recorder.drops.report.call_count == expired
    assert intake._events.take.mock_calls == intake._dispatcher.mock_calls == []
