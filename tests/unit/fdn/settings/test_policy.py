import pytest

import fdn
from fdn.settings.policy import Policy


def test_a_policy_prints_only_its_non_default_values() -> None:
    assert str(Policy()) == "defaults"
    assert str(Policy(retries=2, balance="p2c")) == "balance=p2c retries=2"


def test_a_wrong_value_is_named() -> None:
    with pytest.raises(fdn.ConfigError, match=r"retries=-1.*0 to 16"):
        Policy(retries=-1)
    with pytest.raises(fdn.ConfigError, match=r'balance=.*"round-robin" or'):
        Policy(balance="nearest")


def test_balancing_options_alone_need_no_guard() -> None:
    assert not Policy(balance="peak-ewma", prefer="zone", eject_after=3).guards
    assert Policy(retries=1).guards
    assert Policy(hedge_percentile=95).guards


def test_equal_ones_are_one() -> None:
    assert len({Policy(retries=2), Policy(retries=2), Policy()}) == 2
