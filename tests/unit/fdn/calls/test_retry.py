import random

import pytest

from fdn.calls.retry import Retry, RetryDecider, was_not_begun
from fdn.errors import ConfigError, DeadlineExceeded, Error, Overloaded, Unreachable


def test_only_what_may_pass_is_tried_again():
    retry = Retry(3)
    rng = random.Random(1)
    assert retry.pause_before(1, Unreachable("x"), rng) == 0.0
    assert retry.pause_before(1, Overloaded("x"), rng) == 0.0
    assert retry.pause_before(1, DeadlineExceeded("x"), rng) is None
    assert retry.pause_before(3, Unreachable("x"), rng) is not None
    assert retry.pause_before(4, Unreachable("x"), rng) is None


def test_pauses_double_with_full_jitter_up_to_the_cap():
    retry = Retry(20, pause_s=0.1, pause_max_s=1.0)
    for attempt, most in ((2, 0.1), (3, 0.2), (4, 0.4), (5, 0.8), (6, 1.0), (20, 1.0)):
        pauses = [retry.pause_before(attempt, Unreachable("x"), random.Random(seed)) for seed in range(200)]
        assert all(pause is not None and 0 <= pause <= most for pause in pauses)
        assert max(pause for pause in pauses if pause is not None) > most * 0.9


@pytest.mark.parametrize("arguments", [(-1,), (1, -0.1), (1, 2.0, 1.0)])
def test_impossible_settings(arguments: tuple[float, ...]):
    with pytest.raises(ConfigError, match="is not possible"):
        Retry(*arguments)  # type: ignore[arg-type]


def test_without_a_word_of_the_caller_only_what_was_not_begun_is_tried_again():
    retries, rng = RetryDecider(Retry(1), 0.0), random.Random(1)
    refused, lost = Unreachable("x"), Unreachable("x", maybe_carried_out=True)
    assert retries.backoff_before(["n2"], refused, None, 1, 0.0, rng) == 0.0
    assert retries.backoff_before(["n2"], lost, None, 1, 0.0, rng) is None
    assert retries.backoff_before(["n2"], lost, Retry(1), 1, 0.0, rng) == 0.0


def test_all_calls_share_a_budget():
    retries, rng = RetryDecider(Retry(0), 0.0), random.Random(1)
    allowed = [
        retries.backoff_before(["n2"], Unreachable("x"), Retry(1), 100, 1.0, rng) is not None for _ in range(100)
    ]
    assert allowed.count(True) == 30


def test_was_not_begun_recognizes_calls_that_never_started():
    def of(error: Error, node: str) -> Error:
        error.node = node
        return error

    assert was_not_begun(Unreachable("the link does not open"), "n2")
    assert was_not_begun(of(Overloaded("not now"), "n2"), "n2")
    assert was_not_begun(of(Overloaded("not now"), "n2"), "")
    assert not was_not_begun(of(Overloaded("somebody behind it"), "n3"), "n2")
    assert not was_not_begun(of(Unreachable("somebody behind it"), "n2"), "n2")
    assert not was_not_begun(DeadlineExceeded("no answer"), "n2")


def test_the_number_of_retries_goes_by_position_or_by_name():
    assert Retry(retries=3) == Retry(3)
    assert Retry(retries=0, pause_s="50ms").retries == 0
