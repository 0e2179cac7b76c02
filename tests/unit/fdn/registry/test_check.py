from typing import Any

import pytest

from fdn.errors import ConfigError
from fdn.registry.check import Check, checks_of


def well() -> bool:
    return True


@pytest.mark.parametrize(
    ("what", "name", "scheme"),
    [
        (well, "well", ""),
        ("call:ping", "call:ping", "call"),
        ("call:", "call", "call"),
        ("tcp:127.0.0.1:5432", "tcp:127.0.0.1:5432", "tcp"),
        ("tcp:", "tcp", "tcp"),
        ("http:/health", "http:/health", "http"),
        ("https://example.org/health", "https://example.org/health", "https"),
        ("script:/usr/bin/test -f /tmp/x", "test", "script"),
        ("heartbeat", "heartbeat", "heartbeat"),
    ],
)
def test_valid_check_targets_are_parsed(what: Any, name: str, scheme: str):
    check = Check(what, every="1m")
    assert (check.name, check.scheme, check.every_s, check.timeout_s) == (name, scheme, 60.0, 2.0)


@pytest.mark.parametrize(
    "what", ["", "ping", "ftp://x", "tcp:host", "http:health", "http://", "script:", "script:'", 5, "tcp:h:99999"]
)
def test_invalid_check_targets_are_refused(what: Any):
    with pytest.raises(ConfigError, match="check"):
        Check(what)


@pytest.mark.parametrize("how", [{"every": 0}, {"timeout": 0}, {"fall": 0}, {"rise": 0}, {"every": "soon"}])
def test_invalid_check_options_are_refused(how: dict[str, Any]):
    with pytest.raises(ConfigError):
        Check(well, **how)


def test_a_service_has_a_list_of_them():
    assert [check.name for check in checks_of("math", [well, "tcp:", Check("call:", name="self")])] == [
        "well",
        "tcp",
        "self",
    ]
    for wrong in ("tcp:", well, [well, well], ["tcp:"] * 17):
        with pytest.raises(ConfigError, match="service 'math'"):
            checks_of("math", wrong)  # type: ignore[arg-type]
