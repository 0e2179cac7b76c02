"""The external services that a request has registered. No program repeats those, so the node stores them."""

import logging
from pathlib import Path
from typing import Final

import msgspec

from fdn.consensus.storage.files import replace_file, verified, with_checksum
from fdn.errors import Unreachable

__all__ = ("Registration", "StoredRegistrations")

_log = logging.getLogger(__name__)
_FILE: Final = "external-services.json"


class Registration(msgspec.Struct, forbid_unknown_fields=True):
    """The payload of `fdn.node.register`; see `Registry.register`."""

    service: str
    endpoint: str
    version: str = ""
    capabilities: tuple[str, ...] = ()
    labels: dict[str, str] = {}
    weight: int = 1
    checks: tuple[str, ...] = ()


class _Content(msgspec.Struct):
    services: list[Registration]


class StoredRegistrations:
    """The file of registrations in a node's data directory.

    Attributes:
        file: The file, or None on a node without a disk.
        entries: The registrations, by service. Callers only read it.
    """

    def __init__(self, folder: Path | None) -> None:
        self.file = folder and folder / _FILE
        self.entries: dict[str, Registration] = {}
        try:
            if self.file and self.file.exists():
                content = msgspec.json.decode(verified(self.file.read_bytes()), type=_Content)
                self.entries = {it.service: it for it in content.services}
        except (OSError, ValueError) as error:
            _log.error("%s cannot be read; repeat `fdn service register` for its services: %s", self.file, error)

    def put(self, service: str, entry: Registration | None) -> None:
        """Store a service's registration, or remove it.

        Raises:
            Unreachable: The file cannot be written. Nothing has changed.
        """
        entries = {name: it for name, it in (self.entries | {service: entry}).items() if it}
        if self.file and entries != self.entries:
            try:
                replace_file(self.file, with_checksum(msgspec.json.encode(_Content([*entries.values()]))))
            except OSError as error:
                raise Unreachable(f"{self.file} cannot be written: {error}", hint="repair the disk") from error
        self.entries = entries
