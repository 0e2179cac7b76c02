"""The external services that a request has registered. No program repeats those, so the node stores them."""

import logging
from pathlib import Path
from typing import Final

import msgspec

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
    held: list[str] = []


class StoredRegistrations:
    """The file of registrations in a node's data directory.

    Attributes:
        file: The file, or None on a node without a disk.
        entries: The registrations, by service. Callers only read it.
        held: The services among them that are drained. Callers only read it.
    """

    def __init__(self, folder: Path | None) -> None:
        self.file = folder and folder / _FILE
        self.entries: dict[str, Registration] = {}
        self.held: set[str] = set()
        try:
            if self.file and self.file.exists():
                from fdn.consensus.storage.files import verified  # here, so that a start loads no consensus

                content = msgspec.json.decode(verified(self.file.read_bytes()), type=_Content)
                self.entries = {it.service: it for it in content.services}
                self.held = set(content.held)
        except (OSError, ValueError) as error:
            _log.error("%s cannot be read; repeat `fdn service register` for its services: %s", self.file, error)

    def put(self, service: str, entry: Registration | None, *, is_held: bool = False) -> None:
        """Store a service's registration and its hold, or remove it.

        Raises:
            Unreachable: The file cannot be written. Nothing has changed.
        """
        entries = {name: it for name, it in (self.entries | {service: entry}).items() if it}
        held = self.held | {service} if entry and is_held else self.held - {service}
        if self.file and (entries, held) != (self.entries, self.held):
            from fdn.consensus.storage.files import replace_file, with_checksum

            content = _Content([*entries.values()], sorted(held))
            try:
                replace_file(self.file, with_checksum(msgspec.json.encode(content)))
            except OSError as error:
                raise Unreachable(f"{self.file} cannot be written: {error}", hint="repair the disk") from error
        self.entries = entries
        self.held = held
