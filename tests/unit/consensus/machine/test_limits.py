import pytest

from fdn.consensus.machine import MachineLimits


def test_a_bound_bounds():
    with pytest.raises(ValueError, match="rows_max=0 is not a valid limit"):
        MachineLimits(rows_max=0)
