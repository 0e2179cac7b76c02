"""What a sender may ask for, and what does not fit together."""

from typing import Any

import pytest

import fdn
from fdn.events.delivery.guarantees import DeliveryGuarantees, delivery_guarantees
from fdn.runtime.data.send_options import NO_OPTIONS, SendOptions


@pytest.mark.parametrize(
    ("delivery", "causal", "confirm", "options", "expected"),
    [
        ("at_most_once", None, False, NO_OPTIONS, None),
        ("at_least_once", None, False, NO_OPTIONS, DeliveryGuarantees()),
        ("effectively_once", None, False, SendOptions(b"k"), DeliveryGuarantees(identified=True, key=b"k")),
        (None, "cart", False, NO_OPTIONS, DeliveryGuarantees(label="cart")),
        (None, None, True, NO_OPTIONS, DeliveryGuarantees(confirm=True)),
        (
            None,
            None,
            True,
            SendOptions(priority=2, refuse=True),
            DeliveryGuarantees(confirm=True, refuse=True, priority=2),
        ),
    ],
)
def test_delivery_options_select_the_guarantee(
    delivery: Any, causal: Any, confirm: bool, options: SendOptions, expected: DeliveryGuarantees | None
):
    assert delivery_guarantees(delivery, causal, confirm, options) == expected


@pytest.mark.parametrize(
    ("delivery", "causal", "confirm", "says"),
    [
        ("exactly_once", None, False, "delivery='exactly_once'"),
        ("at_most_once", None, True, "confirm=True with"),
        ("at_most_once", "cart", False, "causal='cart' with"),
        (None, "", False, "causal=''"),
        (None, "x" * 257, False, "causal='xxx"),
    ],
)
def test_invalid_delivery_options_are_a_bad_request(delivery: Any, causal: Any, confirm: bool, says: str):
    with pytest.raises(fdn.BadRequest, match=says):
        delivery_guarantees(delivery, causal, confirm, NO_OPTIONS)
