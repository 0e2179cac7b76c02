"""Parses the addresses in settings: where a node listens, what it advertises, and which seeds it joins.

A node has one port for each channel, at a fixed offset from a base port (`fdn.transports.endpoint`). Settings name only
the base port.
"""

import dataclasses
from dataclasses import dataclass
from typing import Final

from fdn.transports.channel import Channel
from fdn.transports.endpoint import Endpoint
from fdn.transports.errors import EndpointInvalid
from fdn.values.text import full_address

__all__ = ("Bind", "parse_advertise", "parse_bind", "parse_join", "parse_listen")

_GROUPS_TRIED_MAX: Final = 64
_PORTS: Final = 1 << 16
_BASE_PORT_MAX: Final = 65535 - max(channel.port_offset for channel in Channel)


@dataclass(frozen=True, slots=True)
class Bind:
    """A parsed address to listen on.

    Attributes:
        base: The base endpoint. Port 0 takes an ephemeral port for each channel.
        search: Whether to try the next group of four ports if a port is in use.
    """

    base: Endpoint
    search: bool = False

    @property
    def port(self) -> int:
        """The base port."""
        return self.base.port

    @property
    def base_ports(self) -> range:
        """The base ports to try, in order: one, or with `search` that of each further group."""
        groups = min(_GROUPS_TRIED_MAX, (_PORTS - self.port) // len(Channel)) if self.search else 1
        return range(self.port, self.port + groups * len(Channel), len(Channel))

    def endpoints(self, base_port: int | None = None) -> dict[Channel, str]:
        """Return the endpoint of each channel, counted from `base_port`, or by default from `base`."""
        base = self.base if base_port is None else dataclasses.replace(self.base, port=base_port)
        return {channel: str(base.for_channel(channel)) for channel in Channel}


def parse_bind(text: str) -> Bind:
    """Parse a `bind` setting: a base endpoint or `HOST:PORT`. A `+` after the port searches for free ports.

    Raises:
        ValueError: The text is invalid. The message says what is expected.
    """
    text = full_address(text)
    search = text.startswith("tcp:") and text.endswith("+")
    base = _endpoint(text.removesuffix("+") if search else text)
    if base.port > _BASE_PORT_MAX:
        raise ValueError(f"expected a base port of at most {_BASE_PORT_MAX}: each channel has a port, counted from it")
    if search and base.port == 0:
        raise ValueError("port 0 takes whatever is free already; leave out the +, or name the first port to try")
    return Bind(base, search)


def parse_advertise(text: str) -> str | dict[Channel, str]:
    """Parse an `advertise` setting: a host, which keeps the bound ports, or an endpoint for every channel.

    Returns:
        The host, with an IPv6 address in brackets, or the endpoints by channel.

    Raises:
        ValueError: The text has neither form. The message says what is wrong.
    """
    if "=" not in text:
        host = f"[{text}]" if text.count(":") > 1 and not text.startswith("[") else text
        try:
            # Validate the host as an endpoint with a dummy port. A value that already has a port then has two, and is
            # refused.
            _dialable(f"tcp://{host}:1")
        except ValueError:
            raise ValueError(
                'expected a host such as "10.0.0.5", '
                'or a map "coordination=tcp://HOST:PORT,gossip=...,data=...,events=..."'
            ) from None
        return host
    endpoints: dict[Channel, str] = {}
    for part in text.split(","):
        name, _, endpoint = (piece.strip() for piece in part.partition("="))
        if name not in set(Channel):
            raise ValueError(f'"{name}" is not a channel; expected {", ".join(Channel)}')
        endpoints[Channel(name)] = parse_join(endpoint)
    missing = [channel for channel in Channel if channel not in endpoints]
    if missing:
        raise ValueError(f"the map names no endpoint for {', '.join(missing)}")
    return endpoints


def parse_join(text: str) -> str:
    """Parse one address of a `join` setting, an endpoint or `HOST:PORT`, and return the full endpoint.

    Raises:
        ValueError: The address cannot be dialled. The message says what is expected.
    """
    return _dialable(full_address(text))


def parse_listen(text: str) -> Bind:
    """Parse the `HOST:PORT` of an `http` or `dns` setting. Port 0 takes any port, and a final `+` the next free one.

    Raises:
        ValueError: The text is invalid. The message says what is expected.
    """
    if "://" in text:
        raise ValueError("expected HOST:PORT (IPv6 in brackets), without a scheme")
    return Bind(_endpoint(full_address(text.removesuffix("+"))), search=text.endswith("+"))


def _dialable(text: str) -> str:
    endpoint = _endpoint(text)
    try:
        endpoint.check_dialable()
    except EndpointInvalid as error:
        raise ValueError(error.reason) from None
    return str(endpoint)


def _endpoint(text: str) -> Endpoint:
    try:
        return Endpoint.parse(text)
    except EndpointInvalid as error:
        raise ValueError(error.reason) from None
