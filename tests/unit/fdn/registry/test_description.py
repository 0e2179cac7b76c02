from typing import Any

import pytest

from fdn.errors import ConfigError
from fdn.registry.description import ServiceDescription


@pytest.mark.parametrize("endpoint", ["", "10.0.0.5:8080", "db.example:5432", "[::1]:80"])
def test_valid_descriptions_are_accepted(endpoint: str):
    assert ServiceDescription("math", {"zone": "eu", "a/b.c-d": ""}, 1000, endpoint).endpoint == endpoint


@pytest.mark.parametrize(
    ("said", "why"),
    [
        ({"labels": {"a b": ""}}, "label 'a b'"),
        ({"labels": {1: "x"}}, "label 1"),
        ({"labels": {"zone": 1}}, "label zone=1"),
        ({"labels": {"zone": "a\nb"}}, "label zone="),
        ({"labels": {str(n): "" for n in range(33)}}, "33 labels"),
        ({"weight": 0}, "weight=0"),
        ({"weight": 1.5}, r"weight=1\.5"),
        ({"endpoint": "10.0.0.5"}, "endpoint='10.0.0.5'"),
        ({"endpoint": "http://10.0.0.5:80"}, "endpoint="),
        ({"endpoint": "host:99999"}, "endpoint="),
    ],
)
def test_invalid_descriptions_are_refused(said: dict[str, Any], why: str):
    with pytest.raises(ConfigError, match=f"service 'math': {why}"):
        ServiceDescription("math", **said)
