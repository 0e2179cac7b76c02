import pytest

import fdn
from fdn.keys.sealed_secrets import check_transaction, masked, seal, unseal


def test_sealed_values_are_masked_at_any_depth():
    assert masked({"a": [seal({"b": "c"}), 1]}) == {"a": ["***", 1]}
    assert unseal(seal({"b": "c"})) == {"b": "c"}


def test_a_comparison_cannot_probe_a_configuration_row():
    check_transaction({"when": [{"key": "fdn.config/head", "modified": 1}, {"key": "a", "value": "b"}, 7]})
    with pytest.raises(fdn.Denied):
        check_transaction({"when": [{"key": "fdn.config/head", "value": "{", "operator": "less"}]})
