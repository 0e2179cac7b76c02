import pytest

import fdn


def test_the_limits_are_read_and_checked():
    assert fdn.Settings(parts={"streaming": {"reserve_bytes": "1GiB"}}).section("streaming").reserve_bytes == 2**30
    with pytest.raises(fdn.ConfigError, match="ids_max"):
        fdn.Settings(parts={"streaming": {"ids_max": 0}})
