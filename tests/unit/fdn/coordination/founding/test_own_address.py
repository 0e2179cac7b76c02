import asyncio
import socket

import pytest

from fdn.coordination.founding.own_address import is_own_address
from fdn.transports.endpoint import Endpoint

NAMES = {"me": ["192.0.2.1"], "all": ["192.0.2.1", "192.0.2.2"]}


@pytest.mark.parametrize(
    ("address", "advertised", "bind", "is_own"),
    [
        ("127.0.0.1:1", "127.0.0.1:1", "127.0.0.1:1", True),
        ("127.0.0.1:1", "127.0.0.1:5", "127.0.0.1:1", False),
        ("localhost:1", "127.0.0.1:1", "127.0.0.1:1", True),
        ("localhost:1", "127.0.0.2:1", "127.0.0.2:1", False),
        ("me:1", "192.0.2.1:1", "192.0.2.1:1", True),
        ("all:1", "192.0.2.1:1", "192.0.2.1:1", False),
        ("127.0.0.1:1", "me:1", "0.0.0.0:1", True),
    ],
)
def test_an_address_is_own_if_it_leads_nowhere_else(monkeypatch, address, advertised, bind, is_own):
    monkeypatch.setattr(socket, "getaddrinfo", lambda host, *_, **__: [(0, 0, 0, "", (it, 0)) for it in NAMES[host]])
    assert asyncio.run(is_own_address(*(Endpoint.parse(f"tcp://{it}") for it in (address, advertised, bind)))) == is_own
