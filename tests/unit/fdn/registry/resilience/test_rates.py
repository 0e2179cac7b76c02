import random

import pytest

from fdn.registry.resilience.rate_limiters import RateLimiter, SlidingWindow, TokenBucket


def let_through(
    rate: RateLimiter, most: float, per_second: int, seconds: float, began_at: float = 1000.0
) -> list[float]:
    times = [began_at + number / per_second for number in range(int(seconds * per_second))]
    return [now for now in times if rate.update(most, now)]


@pytest.mark.parametrize("rate", [TokenBucket(1.0), SlidingWindow(1.0)], ids=["bucket", "window"])
def test_the_rate_is_kept(rate: RateLimiter) -> None:
    assert len(let_through(rate, most=50, per_second=1000, seconds=20)) == pytest.approx(50 * 20, rel=0.06)


def test_a_bucket_lets_a_burst_go_and_then_refills_steadily() -> None:
    bucket = TokenBucket(1.0)
    assert sum(bucket.update(50, 1000.0) for _ in range(100)) == 50
    assert len(let_through(bucket, 50, 1000, 0.5, began_at=1000.0)) == pytest.approx(25, abs=1)


def test_a_window_never_lets_more_go_by_steady_calls() -> None:
    passed = let_through(SlidingWindow(1.0), most=50, per_second=400, seconds=10)
    for begin in passed:
        assert sum(1 for now in passed if begin <= now < begin + 1.0) <= 51


@pytest.mark.parametrize("kind", [TokenBucket, SlidingWindow])
def test_a_share_below_one_still_lets_a_call_through_now_and_then(kind: type) -> None:
    rate, rng, now = kind(1.0), random.Random(1), 1000.0
    passed = 0
    for _ in range(2000):
        now += rng.random() * 0.1
        passed += rate.update(0.25, now)
    assert 0.2 < passed / (now - 1000.0) <= 1.0
