from fdn.calls.retry_budget import RetryBudget


def further(budget: RetryBudget, calls: int, seconds: int) -> int:
    """How many further tries there are when every call fails, and each wants three."""
    allowed = 0
    for second in range(seconds):
        for number in range(calls):
            now = 100.0 + second + number / calls
            allowed += sum(budget.take(second * calls + number + 1, now) for _ in range(3))
    return allowed


def test_a_service_that_fails_as_a_whole_sees_a_fifth_more() -> None:
    assert 0.18 <= further(RetryBudget(0.2, 100.0), calls=1000, seconds=60) / 60_000 <= 0.22


def test_rare_calls_may_be_tried_again_too() -> None:
    assert further(RetryBudget(0.2, 100.0), calls=1, seconds=60) >= 55


def test_none_but_the_least() -> None:
    assert further(RetryBudget(0.0, 100.0), calls=1000, seconds=10) <= 20


def test_a_long_time_without_failures_earns_no_more_than_its_rate() -> None:
    budget = RetryBudget(0.2, 0.0)
    allowed = sum(budget.take(360_000, 3600.0) for _ in range(100_000))  # a hundred calls a second, for an hour
    assert 200 <= allowed <= 215


def test_calls_count_at_once_after_a_long_silence() -> None:
    budget = RetryBudget(0.2, 0.0)
    assert budget.take(1, 1000.0)
    assert sum(budget.take(1001, 1001.0) for _ in range(1000)) == 210
