"""A tunnel tells the different feeds of two PUBs from replicas and standbys."""

import pytest

from fdn.bridge.tunnels.feeds import FeedSample


def feed(topic, seconds, numbers):
    sample = FeedSample()
    for second in seconds:
        sample.add([[topic, b"%d" % it] for it in numbers(second)], second)
    return sample


@pytest.mark.parametrize(
    ("topic", "seconds", "numbers", "differs"),
    [
        pytest.param(b"b", range(4), lambda it: [it], True, id="another topic"),
        pytest.param(b"a", range(4), lambda it: [it + 100], True, id="other values"),
        pytest.param(b"b", range(4), lambda _: range(1000), True, id="a fast feed with another topic"),
        pytest.param(b"a", range(4), lambda it: [it - 1], False, id="a lagging replica"),
        pytest.param(b"a", range(4), lambda _: range(100, 1100), False, id="a sample with gaps"),
        pytest.param(b"a", range(4), lambda _: [], False, id="a silent standby"),
        pytest.param(b"a", range(4, 9), lambda it: [it], False, id="a standby that takes over"),
    ],
)
def test_only_simultaneous_feeds_without_a_common_message_differ(topic, seconds, numbers, differs):
    one = feed(b"a", range(4), lambda it: [it])
    other = feed(topic, seconds, numbers)
    assert (one.overlaps(other) and one.differs_from(other)) == differs
