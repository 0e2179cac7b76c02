import pytest

from fdn.registry.health_checker import CheckState
from fdn.registry.instance import Health

RESULTS = {"p": Health.PASSING, "w": Health.WARNING, "c": Health.CRITICAL}


@pytest.mark.parametrize(
    ("results", "standings"),
    [
        ("pcccc", "pppcc"),  # three in a row to fall
        ("pccpccpcc", "ppppppppp"),  # what recovers between begins anew
        ("cpp", "ccp"),  # two to rise
        ("cpcpcp", "cccccc"),
        ("pwcw", "pppw"),  # worse is worse, in whatever degree; the last one counts
        ("wccc", "wwwc"),
        ("cww", "ccw"),
    ],
)
def test_results_in_a_row(results: str, standings: str):
    verdict = CheckState(fall=3, rise=2)
    seen, former = "", None
    for result in results:
        changed = verdict.update(RESULTS[result])
        assert verdict.health is not None
        assert changed is (verdict.health is not former)
        former = verdict.health
        seen += former[0]
    assert seen == standings


def test_doubt_lasts_until_it_is_settled():
    verdict = CheckState(fall=2, rise=2)
    verdict.update(Health.PASSING)
    assert not verdict.in_doubt
    verdict.update(Health.CRITICAL)
    assert verdict.in_doubt
    verdict.update(Health.CRITICAL)
    assert not verdict.in_doubt
