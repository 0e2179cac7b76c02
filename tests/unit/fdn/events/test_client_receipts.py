import asyncio

from fdn.forwarding.client_receipts import ClientReceipts
from fdn.messages.delivery_receipt import Receipt
from fdn.settings import DeliverySettings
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
