"""The window for chunks, on a model of a link."""

from collections import deque

import pytest

from fdn.transports.chunk_window import ChunkWindow


def transfer(window, bytes_per_s, round_trip_s, seconds):
    """Send for some time. Return the acknowledged bytes, and the longest wait behind the chunks in flight."""
    now = free_at = longest_s = 0.0
    sent = acknowledged = 0
    in_flight = deque()
    while now < seconds:
        while in_flight and in_flight[0][0] <= now:
            acknowledged += in_flight.popleft()[1]
        window.on_sample(now, round_trip_s, acknowledged, sent - acknowledged)
        if size := min(window.chunk_bytes, 1 << 20):
            window.on_sent(size)
            sent += size
            free_at = max(free_at, now) + size / bytes_per_s
            in_flight.append((free_at + round_trip_s, size))
            longest_s = max(longest_s, free_at - now)
        else:
            now += window.poll_s
    return acknowledged, longest_s


@pytest.mark.parametrize("bytes_per_s", [1.25e6, 125e6])
@pytest.mark.parametrize("round_trip_s", [0.0002, 0.04, 0.3])
def test_the_link_stays_full_and_its_queue_short(bytes_per_s, round_trip_s):
    acknowledged, longest_s = transfer(ChunkWindow(), bytes_per_s, round_trip_s, 30)
    assert acknowledged > 0.85 * 30 * bytes_per_s
    assert longest_s < round_trip_s + 0.55


def test_the_window_outlasts_an_idle_time():
    window = ChunkWindow()
    acknowledged, _ = transfer(window, 125e6, 0.04, 2)
    window.on_sample(60.0, 0.04, acknowledged, 0)
    assert window.chunk_bytes > 1 << 20


def test_chunks_that_have_bypassed_tcp_do_not_close_the_window_for_good():
    window = ChunkWindow()
    window.on_sample(0.0, 0.001, 100, 0)
    window.on_sent(1 << 20)
    assert not window.chunk_bytes
    window.on_sample(0.1, 0.001, 100, 0)
    assert window.chunk_bytes
