import pytest

from fdn.errors import Overloaded, Unreachable
from fdn.registry.resilience.policy_state import PolicyState
from fdn.settings.policy import Policy


def test_concurrent_calls_are_limited() -> None:
    safeguard = PolicyState("math", Policy(calls_max=2))
    safeguard.enter(1, 0.0)
    safeguard.enter(1, 0.0)
    with pytest.raises(Overloaded, match=r"2 calls to math are under way \(calls_max\)"):
        safeguard.enter(1, 0.0)
    safeguard.leave()
    safeguard.enter(1, 0.0)
    assert (safeguard.stats().calls, safeguard.stats().refused, safeguard.stats().under_way) == (4, 1, 2)


@pytest.mark.parametrize(("scope", "most"), [("node", 12), ("cluster", 4)])
def test_a_limit_of_the_cluster_is_shared(scope: str, most: int) -> None:
    safeguard = PolicyState("math", Policy(rate_max=12, rate_scope=scope))
    for _ in range(most):
        safeguard.enter(3, 1.0)
    with pytest.raises(Overloaded, match=rf"more than {most} calls to math in 1 s"):
        safeguard.enter(3, 1.0)


def test_an_open_breaker_reports_its_retry_time() -> None:
    told: list[str] = []
    policy = Policy(breaker_share=0.5, breaker_calls_min=2, breaker_open_s=3.0)
    safeguard = PolicyState("math", policy, on_breaker=lambda state, failed, tries: told.append(state))
    for _ in range(2):
        safeguard.report(safeguard.admit(0.0), 0.01, True, 0.0)
    with pytest.raises(Unreachable, match=r"breaker of math is open.*within 2\.0 s") as caught:
        safeguard.admit(1.0)
    assert caught.value.facts == {"breaker": "open"}
    assert told == ["open"]


def test_the_hedge_delay_follows_the_policy() -> None:
    assert PolicyState("math", Policy()).hedge_after_s(0.0) == 0.0
    assert PolicyState("math", Policy(hedge_after_s=0.5)).hedge_after_s(0.0) == 0.5
    usual = PolicyState("math", Policy(hedge_percentile=95, hedge_after_s=0.005))
    assert usual.hedge_after_s(0.0) == 0.005, "nothing is known yet"
    for number in range(100):
        usual.report(usual.admit(0.0), 0.1 if number % 10 == 0 else 0.01, False, 0.0)
    assert usual.hedge_after_s(0.0) == pytest.approx(0.1, rel=0.1)
    assert usual.hedge_after_s(3600.0) == 0.005, "the latencies have expired"
