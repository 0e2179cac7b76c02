import pytest

import fdn
from fdn.runtime.control.request_fields import read
from fdn.services.config.requests import ConfigWrite


@pytest.mark.parametrize(
    "payload", [{"first": 1}, {"watch_s": float("nan")}, {"base": -1}, {"why": "x" * 501}, {"a": 1}]
)
def test_bounds(payload):
    with pytest.raises(fdn.BadRequest):
        read(payload, ConfigWrite)
