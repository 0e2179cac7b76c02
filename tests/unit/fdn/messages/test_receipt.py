import pytest

from fdn.messages.delivery_receipt import Receipt, attempt_of
from fdn.transports.wire.envelope import Envelope


@pytest.mark.parametrize(
    ("group", "subscriptions", "steps", "ends"),
    [
        ("g", 1, "handled give_back", [True]),
        ("g", 1, "give_back handled give_back", [False]),
        ("", 2, "handled", []),
        ("", 2, "handled give_back", [True]),
    ],
)
def test_a_receipt_ends_once(group, subscriptions, steps, ends):
    told = []
    receipt = Receipt(Envelope(14), group, 0.0, lambda _, handled: told.append(handled))
    receipt.open = subscriptions
    for step in steps.split():
        getattr(receipt, step)()
    assert told == ends


def test_a_malformed_attempt_counts_as_the_first():
    assert [attempt_of({14: before}) for before in (2, None, "2", -1, 2**64 - 1)] == [3, 1, 1, 1, 1]
