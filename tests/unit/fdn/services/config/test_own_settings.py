import pytest

import fdn
from fdn.services.config.layers import (
    LayerValue,
)
from fdn.services.config.own_settings import OwnSettings


@pytest.mark.parametrize("key", ["bind", "key_file", "insecure", "consensus.voters_target", "config.values_file"])
def test_a_release_cannot_change_identity_or_access(key):
    given = fdn.Settings()
    own = OwnSettings(given, {f"fdn.{key}": [LayerValue("cluster", "1")]})
    assert own.in_force is given
    with pytest.raises(fdn.ConfigError, match="cannot change"):
        own.stored(f"fdn.{key}", "1")
