import builtins
import sys
from typing import Any

import pytest

from fdn.discovery.strategies import make_strategy
from fdn.errors import ConfigError
from fdn.values.discovery_sources import parse_source
from tests.unit.fdn.discovery.around import AROUND


def test_each_kind_has_its_own() -> None:
    assert type(make_strategy(parse_source("h:1"), AROUND)).__name__ == "Static"
    assert type(make_strategy(parse_source("srv://fdn.test?resolver=127.0.0.1:53"), AROUND)).__name__ == "Services"


def test_a_library_that_is_missing_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    real = builtins.__import__

    def without_dns(name: str, *rest: Any) -> Any:
        if name.partition(".")[0] == "dns":
            raise ModuleNotFoundError("No module named 'dns'", name="dns")
        return real(name, *rest)

    monkeypatch.delitem(sys.modules, "fdn.discovery.dns", raising=False)
    monkeypatch.setattr(builtins, "__import__", without_dns)
    with pytest.raises(ConfigError, match=r"needs dns, which is not installed; install .*\[discovery\]"):
        make_strategy(parse_source("dns://fdn.test"), AROUND)
