import asyncio
from typing import Any

import pytest

import fdn
from fdn.client import handshake
from fdn.forwarding.client_receipts import ClientReceipts
from fdn.messages.delivery_receipt import Receipt
from fdn.runtime.membership.identity import NodeIdentity
from fdn.settings import DeliverySettings
from fdn.testing import Cluster, until
from fdn.transports.wire.envelope import Envelope
from tests.unit.fdn.harness import body, virtual


@virtual
async def test_reports_are_cumulative_and_receipts_are_bounded(caplog):
    ends = []
    receipts = ClientReceipts("script", DeliverySettings(unhandled_max=3), asyncio.get_running_loop())
    for number in range(1, 5):
        assert receipts.add(Receipt(Envelope(14, body=b"x"), "g", 0.0, lambda _, end: ends.append(end))) == number
    assert ends == [True]
    assert "cannot be redelivered" in caplog.text
    for report in ("4", None, 3, 3, -1):
        receipts.on_handled(body(report))
    receipts.give_back()
    assert ends == [True, True, True, False]


async def join_group(client: fdn.Client) -> list[int]:
    heard: list[int] = []

    def hear(number: int) -> None:
        heard.append(number)

    await client.subscribe("orders", hear, queue="billing")
    return heard


async def join_as_mute_member(client: fdn.Client, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    def without_handled(**options: bool) -> list[str]:
        return [it for it in handshake.client_features(**options) if it != "handled"]

    with monkeypatch.context() as patch:
        patch.setattr("fdn.client.connection.client_features", without_handled)
        return await join_group(client)


@pytest.mark.parametrize("reporter_node", [0, 1])
@virtual
async def test_at_least_once_events_avoid_a_member_that_cannot_report(reporter_node: int, monkeypatch: Any):
    async with Cluster(2) as cluster:
        mute = await join_as_mute_member(cluster.client(0), monkeypatch)
        plain = await cluster[1].subscribe("orders")
        for publisher in (cluster[0], cluster[1], cluster.client(1)):
            with pytest.raises(fdn.BadRequest, match="consumer group billing"):
                await publisher.publish("orders", -1, delivery="at_least_once")
        await cluster[1].publish("orders", 0)
        await until(lambda: mute == [0])
        assert plain.pending == 1
        reporting = await join_group(cluster.client(reporter_node))
        for number in range(12):
            key = str(number) if number % 3 else None
            await cluster[number % 2].publish("orders", number, delivery="at_least_once", key=key)
        await until(lambda: sorted(reporting) == list(range(12)))
        assert mute == [0]


@virtual
async def test_a_member_that_cannot_report_gets_its_events_until_an_upgrade_is_confirmed(monkeypatch: Any):
    monkeypatch.setattr(NodeIdentity, "may_write", lambda _, name: name != "client_instances")
    async with Cluster(1) as cluster:
        mute = await join_as_mute_member(cluster.client(0), monkeypatch)
        await cluster[0].publish("orders", 1, delivery="at_least_once")
        await until(lambda: mute == [1])
