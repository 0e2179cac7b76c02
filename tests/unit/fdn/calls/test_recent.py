from fdn.calls.sliding_counter import SlidingWindowCounter


def test_only_events_within_the_window_are_counted() -> None:
    recent = SlidingWindowCounter(window_s=10.0)
    for second in range(20):
        recent.add(1000.0 + second)
    assert recent.total(1019.0) == 10
    assert recent.total(1024.0) == 5
    assert recent.total(1100.0) == 0


def test_a_long_silence_forgets_all() -> None:
    recent = SlidingWindowCounter(window_s=10.0)
    recent.add(0.0)
    recent.add(12345.6)
    assert recent.total(12345.7) == 1


def test_the_counter_can_be_cleared() -> None:
    recent = SlidingWindowCounter()
    recent.add(1.0)
    recent.clear()
    recent.add(1.0)
    assert recent.total(1.0) == 1
