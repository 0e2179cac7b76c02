from fdn.registry.resilience.circuit_breaker import BreakerState, CircuitBreaker


class Service:
    """Something behind a breaker."""

    def __init__(self, share: float = 0.5) -> None:
        self.told: list[str] = []
        self.breaker = CircuitBreaker(
            share, 10, 2.0, lambda state, failed, tries: self.told.append(f"{state} {failed}/{tries}")
        )
        self.now = 1000.0

    def call(self, failed: bool | None) -> bool:
        """Whether it went through."""
        change = self.breaker.admit(self.now)
        if change is not None:
            self.breaker.report(change, failed, self.now)
        return change is not None

    def opened(self) -> "Service":
        for _ in range(10):
            assert self.call(failed=True)
        assert self.breaker.state is BreakerState.OPEN
        return self


def test_the_breaker_opens_at_the_failure_ratio() -> None:
    service = Service()
    for number in range(20):
        assert service.call(failed=number % 3 == 0)
    assert not service.told
    for _ in range(6):
        assert service.call(failed=True)
    assert service.told == ["open 13/26"]
    assert not service.call(failed=False)
    assert service.breaker.until_trial_s(service.now) == 2.0


def test_a_few_calls_prove_nothing() -> None:
    service = Service()
    for _ in range(9):
        assert service.call(failed=True)
    service.now += 60
    assert service.call(failed=True)
    assert not service.told


def test_single_calls_find_out_whether_it_is_back() -> None:
    service = Service().opened()
    service.now += 2.0
    change = service.breaker.admit(service.now)
    assert change is not None
    assert service.breaker.admit(service.now) is None, "one at a time"
    service.breaker.report(change, False, service.now)
    assert service.call(failed=False)
    assert service.call(failed=False)
    assert service.told[-1].startswith("closed")
    for _ in range(9):
        assert service.call(failed=True), "what was before does not count any more"


def test_a_failed_trial_opens_it_for_longer() -> None:
    service = Service().opened()
    for wait_s in (2.0, 4.0, 8.0, 16.0, 20.0, 20.0):
        service.now += wait_s - 0.01
        assert not service.call(failed=True)
        service.now += 0.02
        assert service.call(failed=True)


def test_a_caller_that_gave_up_leaves_the_trial_to_the_next() -> None:
    service = Service().opened()
    service.now += 2.0
    assert service.call(failed=None)
    assert service.call(failed=False)


def test_outcomes_of_earlier_calls_do_not_affect_the_current_state() -> None:
    service = Service()
    late = service.breaker.admit(service.now)
    assert late is not None
    service.opened()
    service.now += 2.0
    trial = service.breaker.admit(service.now)
    assert trial is not None
    service.breaker.report(late, True, service.now)
    assert service.breaker.state is BreakerState.TRIAL
    service.breaker.report(trial, False, service.now)
    assert service.call(failed=False)


def test_without_a_share_it_never_opens() -> None:
    service = Service(share=0.0)
    assert all(service.call(failed=True) for _ in range(1000))
