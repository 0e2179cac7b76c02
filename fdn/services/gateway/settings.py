"""The `gateway` section of the settings."""

import re
from dataclasses import dataclass

from fdn.errors import ConfigError
from fdn.settings.fields import Seconds, duration, within
from fdn.settings.validation import check_section
from fdn.values.addresses import parse_listen

__all__ = ("GatewaySettings",)


@dataclass(frozen=True)
class GatewaySettings:
    """`gateway`: calls, tasks, actors and events over HTTP."""

    KEY = "gateway"

    # Address of the gateway, such as "127.0.0.1:7480". A trailing `+` takes the next free port. Empty turns it off.
    listen: str = ""
    # File with lines `NAME TOKEN`. A token has the permissions of the key NAME. The file is required beyond loopback,
    # and on a node with keys.
    tokens_file: str = ""
    # Origins of the web pages that may use the gateway, such as "https://shop.example".
    origins: tuple[str, ...] = ()
    # Size of a request's body.
    body_bytes_max: int = within(2**20, 1024, 2**28)
    # Number of nested arrays and objects in a request's body.
    nesting_max: int = within(32, 2, 128)
    # Number of open connections above which an idle one is closed, or else the new one.
    connections_max: int = within(512, 1, 100_000)
    # Number of requests at once, beside streams and polls. A token below its equal share may exceed it.
    requests_max: int = within(256, 1, 100_000)
    # Number of open streams of server-sent events and workers' polls. A token below its equal share may exceed it.
    streams_max: int = within(128, 0, 100_000)
    # Time in which a client must send a body, and take an answer or a server-sent event.
    io_timeout_s: Seconds = duration(15.0, 0.01, 3600.0)

    def __post_init__(self) -> None:
        check_section(self, self.KEY)
        for origin in self.origins:
            if not re.fullmatch(r"https?://[a-z0-9.:\[\]-]+", origin):
                hint = 'write a scheme and a host in lower case, without a path or a wildcard: "https://shop.example"'
                raise ConfigError(f"gateway.origins: {origin!r} is not an origin", hint=hint, key="gateway.origins")
        try:
            if self.listen:
                parse_listen(self.listen)
        except ValueError as error:
            raise ConfigError(f'gateway.listen = "{self.listen}": {error}', key="gateway.listen") from None
