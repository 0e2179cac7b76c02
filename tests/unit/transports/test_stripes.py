import random

import pytest

from fdn.transports.detours import STRIPED
from fdn.transports.stripes import STRIPES_MAX, StripeGroup


@pytest.mark.parametrize("seed", range(5))
def test_messages_come_out_in_the_order_of_sending(seed):
    rng, group = random.Random(seed), StripeGroup(b"0", b"")
    wires = {number: [] for number in range(4)}
    for number in (1, 2, 3):
        group.join(b"%d" % number, number)
    sent = [b"message %d" % count for count in range(300)]
    for message in sent:
        number = rng.randrange(4)
        wires[number].append(message)
        wires[0] += [bytes((STRIPED, number))] if number else []
    received = []
    while busy := [number for number, wire in wires.items() if wire]:
        number = rng.choice(busy)
        received += [frame for frame, _ in group.put(b"%d" % number, wires[number].pop(0), ())]
    assert (received, group.held_bytes) == (sent, 0)


@pytest.mark.parametrize("number", [1, STRIPES_MAX])
def test_a_taken_or_high_number_cannot_join(number):
    group = StripeGroup(b"main", b"")
    group.join(b"one", 1)
    with pytest.raises(ValueError, match="cannot join"):
        group.join(b"two", number)
