import random
import types

import pytest

from fdn.events.delivery.receipt_tracker import ReceiptTracker
from fdn.events.delivery.wire_format import read_handled
from fdn.transports.wire.envelope import Envelope, Kind


@pytest.mark.parametrize("ranges_max", [3, 5000])
def test_a_query_gives_the_true_status_or_requests_redelivery(ranges_max):
    sent = []
    session = types.SimpleNamespace(peer="n", reply=sent.append)
    ledger = ReceiptTracker(1, ranges_max, lambda: None, lambda receipt: None)
    numbers = random.Random(0).sample(range(1, 5001), 5000)
    receipts = [ledger.issue(session, 7, Envelope(Kind.EVENT, "a", number), "g", 0.0) for number in numbers]
    for receipt in receipts[:3000]:
        receipt.handled()
    for receipt in receipts[3000:4000]:
        receipt.give_back()
    assert ledger.report() == []
    sent.clear()
    ledger.on_query(session, 7, [*numbers, 9999])
    ledger.report()
    handled, returned = ({number for each in sent for number in read_handled(each.body)[part]} for part in (0, 1))
    assert handled | returned == {*numbers[:4000], 9999}
    assert handled < set(numbers[:3000]) if ranges_max == 3 else handled == set(numbers[:3000])
