import pytest

import fdn
from fdn.services.config.layers import (
    local_layers,
)
from fdn.services.config.schema import ConfigSchema
from fdn.settings.config_file import load
from tests.unit.fdn.services.config.shop import Shop


def test_files_and_variables_name_their_source(tmp_path, caplog):
    file, env = tmp_path / "fdn.toml", {"FDN_CONFIG__SHOP__DB__POOL": "6"}
    file.write_text("[config]\nreleases_max = 5\n[config.shop.db]\npool = 5\nlimt = 1\n")
    assert load(env=env, files=[file]).settings.section("config").releases_max == 5
    found = local_layers(ConfigSchema(Shop), [file], env)["shop.db.pool"]
    assert [(it.value, it.source) for it in found] == [(4, "Shop"), (5, f"{file}:4"), (6, *env)]
    assert "did you mean shop.db.limit" in caplog.text
    with pytest.raises(fdn.ConfigError, match="FDN_CONFIG__SHOP__BATCH"):
        local_layers(ConfigSchema(Shop), [], {"FDN_CONFIG__SHOP__BATCH": "9"})
