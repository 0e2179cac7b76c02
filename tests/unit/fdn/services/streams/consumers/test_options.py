import pytest

import fdn
from fdn.services.streams.consumers.options import durable_options


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("durable", True),
        ("durable", ""),
        ("durable", "a/b"),
        ("queue", "other"),
        ("policy", "drop_oldest"),
        ("queue_max", 0),
        ("concurrency", 0),
        ("ordered_by", len),
        ("retries", -1),
        ("backoff", -1),
        ("since", "soon"),
    ],
)
def test_an_invalid_option_is_named(name, value):
    with pytest.raises(fdn.ConfigError, match=f"{name}="):
        durable_options("a", print, **{"durable": "billing", name: value})
