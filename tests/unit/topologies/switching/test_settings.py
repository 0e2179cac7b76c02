import math

import pytest

from fdn.topologies.switching import SwitchingSettings


@pytest.mark.parametrize("value", [0.0, -1.0, math.inf, math.nan])
def test_invalid_settings_are_refused(value: float):
    with pytest.raises(ValueError, match="timeout_s"):
        SwitchingSettings(timeout_s=value)
