import pytest

from fdn.registry.balancing.backend import Backend
from fdn.registry.balancing.pool import ejected_s
from fdn.settings.policy import Policy

POLICY = Policy(eject_after=3, eject_s=5.0, eject_share_max=0.5)


def backends(*failures: int) -> list[Backend]:
    made = [Backend(f"n{n}") for n in range(len(failures))]
    for backend, count in zip(made, failures, strict=True):
        backend.failures = count
    return made


def test_a_backend_that_fails_while_others_reply_is_ejected() -> None:
    made = backends(3, 0, 0, 0)
    assert ejected_s(made[0], made, POLICY) == 5.0


def test_a_few_failures_are_no_reason() -> None:
    made = backends(2, 0, 0, 0)
    assert ejected_s(made[0], made, POLICY) == 0.0


def test_none_is_when_all_fail() -> None:
    made = backends(9, 3, 2, 4)
    assert ejected_s(made[0], made, POLICY) == 0.0


@pytest.mark.parametrize(("count", "most"), [(1, 0), (2, 1), (3, 1), (4, 2), (9, 4)])
def test_the_number_of_ejected_backends_is_bounded(count: int, most: int) -> None:
    made = backends(*[9] * (count - 1), 0)
    for backend in made[:-1]:
        if ejected_s(backend, made, POLICY):
            backend.ejected_until = 1.0
    assert sum(1 for backend in made if backend.ejected_until) == most


def test_on_trial_one_failure_is_enough_and_it_is_out_for_longer() -> None:
    made = backends(1, 0, 0, 0)
    made[0].ejections = 2
    assert ejected_s(made[0], made, POLICY) == 15.0
    made[0].ejections = 50
    assert ejected_s(made[0], made, POLICY) == 50.0


def test_ejection_can_be_switched_off() -> None:
    made = backends(1000, 0, 0, 0)
    assert ejected_s(made[0], made, Policy(eject_after=0)) == 0.0
