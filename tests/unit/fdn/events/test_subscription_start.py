"""A subscription gets each event that is published after `subscribe` has returned."""

import asyncio

from fdn.messages.record_acks import RecordAcks
from fdn.runtime.membership import view_pacer
from fdn.testing import Cluster, virtual


@virtual
async def test_a_member_confirms_a_subscription_only_after_the_cooldown_of_its_view(monkeypatch):
    on_request = RecordAcks.on_request

    async def after_the_record(acks, payload):
        await asyncio.sleep(0.05)
        return await on_request(acks, payload)

    monkeypatch.setattr(RecordAcks, "on_request", after_the_record)
    monkeypatch.setattr(view_pacer, "_MANY", 1)
    monkeypatch.setattr(view_pacer, "_COOLDOWN_S", 0.1)
    async with Cluster(2) as cluster:
        for number in range(5):
            events = await cluster[0].subscribe(f"orders.{number}")
            assert not events.unaware
            await cluster[1].publish(f"orders.{number}", number)
            assert await events.next(5) is not None
