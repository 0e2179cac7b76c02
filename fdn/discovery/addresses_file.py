"""The source `file:///PATH`: the addresses in a file, which is read again when it changes.

Each line holds one address, `HOST:PORT` or `tcp://HOST:PORT`; the default port is 7400. `#` or `%` begins a comment. A
line of Erlang's `.hosts.erlang`, `'host.example.org'.`, is read as that host. A bad line is reported, and the other
lines are still used.
"""

import asyncio
import ipaddress
import os
import re
from pathlib import Path
from typing import ClassVar, Final

from fdn.discovery.strategy import DiscoveryContext, LookFailed, LookupResult
from fdn.errors import ConfigError
from fdn.values.addresses import parse_join
from fdn.values.discovery_sources import DEFAULT_PORT, Source
from fdn.values.text import trim, unquote
from fdn.values.text_files import read_text

__all__ = ("AddressesFile", "read_address")

_POLL_INTERVAL_S: Final = 0.5
_FAULTS_SHOWN_MAX: Final = 10
_COMMENT: Final = re.compile(r"#|%")
_WITH_ZONE: Final = re.compile(r"""["']?(tcp://)?(\[[0-9a-f:.]+|fe80:[0-9a-f:]+)%""", re.IGNORECASE)
_ERLANG_HOST: Final = re.compile(r"'([^']+)'\.")


class AddressesFile:
    """The discovery strategy that reads addresses from a file."""

    is_watching: ClassVar[bool] = True

    def __init__(self, source: Source, context: DiscoveryContext) -> None:
        self._path = Path(source.path)
        self._last_state: tuple[int, ...] | None = None  # inode, size and mtime at the last read

    async def lookup(self) -> LookupResult:
        """Wait until the file has changed, and return its addresses. The first call does not wait."""
        await self._wait_for_change()
        try:
            text = read_text(self._path)
        except ConfigError as error:
            raise LookFailed(error.message) from error
        nodes: dict[str, str] = {}
        faults = []
        for number, line in enumerate(text.splitlines(), start=1):
            where = f"{self._path}:{number}"
            if written := _without_comment(trim(line)).rstrip(",; \t"):
                try:
                    nodes.setdefault(read_address(written), where)
                except ValueError as error:
                    faults.append(f"{where}: {written[:80]!r}: {str(error)[:200]}")
        if len(faults) > _FAULTS_SHOWN_MAX:
            faults[_FAULTS_SHOWN_MAX:] = [f"and {len(faults) - _FAULTS_SHOWN_MAX} more lines"]
        if faults and not nodes:
            raise LookFailed("; ".join(faults))
        # a mistyped address must not count as gone
        return LookupResult(nodes, is_whole=not faults, fault="; ".join(faults))

    async def close(self) -> None:
        """Do nothing: the file is not kept open."""

    async def _wait_for_change(self) -> None:
        """Poll the file until it differs from the state that was read last."""
        while True:
            state = self._state()
            if state != self._last_state:
                self._last_state = state  # even if the read fails: a retry is pointless until the file changes
                return
            await asyncio.sleep(_POLL_INTERVAL_S)

    def _state(self) -> tuple[int, ...]:
        try:
            status = os.stat(self._path)
        except OSError as error:
            self._last_state = None  # read the file as soon as it exists
            raise LookFailed(f"{self._path} cannot be read: {error.strerror}") from error
        return status.st_ino, status.st_size, status.st_mtime_ns


def _without_comment(line: str) -> str:
    zone = _WITH_ZONE.match(line)  # the % of [fe80::1%eth0] begins no comment
    comment = _COMMENT.search(line, zone.end() if zone else 0)
    return line[: comment.start()] if comment else line


def read_address(written: str) -> str:
    """Parse a node's base address from a line of a file, or from another list of addresses.

    Raises:
        ValueError: The text is not an address. The message says what is expected.
    """
    host = _ERLANG_HOST.fullmatch(written)
    written = unquote(written if host is None else host[1]).rstrip("/")
    if re.search(r"[,;]|:[0-9]+\s+\S", written):
        raise ValueError("expected one address a line, and # before a comment")
    if re.fullmatch(r"[0-9.]+", written):
        ipaddress.IPv4Address(written)  # a port alone, or 10.0.0.1.7400, is no host name
    if re.fullmatch(r"[0-9a-fA-F:]*::[0-9a-fA-F:]*(%.*)?", written):
        raise ValueError("an IPv6 address goes in brackets: [::1]:7400")
    has_port = ":" in written.lower().removeprefix("tcp://").rpartition("]")[2]
    return parse_join(written if has_port else f"{written}:{DEFAULT_PORT}")
