"""A node among hostile messages, and those that once did harm. Long runs are for `python3 -m tools fuzz`."""

import pytest

from tests.fuzz.siege import Message, besiege, kept

KEPT = kept()


@pytest.mark.parametrize("messages", KEPT.values(), ids=KEPT.keys())
def test_formerly_harmful_messages_are_harmless(messages: tuple[Message, ...]):
    assert besiege(messages) == []


@pytest.mark.parametrize("seed", range(3))
def test_a_node_goes_on_whatever_it_is_sent(seed: int):
    assert besiege(200, seed) == []
