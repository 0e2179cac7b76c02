"""Files that record lost or discarded writes. Each one is a problem of its node, until an operator removes it.

The first line appears in problems and logs, so it holds only counts and times. The further lines hold the data.
"""

import contextlib
import logging
import time
import zlib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from fdn.consensus.storage.files import replace_file
from fdn.services.log.records import Incident

__all__ = ("counted", "read_incidents", "utc_text", "write_incident")

_log = logging.getLogger(__name__)
_FILE_BYTES_MAX: Final = 128 * 1024 * 1024
_FILES_MAX: Final = 100  # the most files that are reported


def write_incident(store: Path, incident: Incident, records: Iterable[Mapping[str, Any]] = ()) -> None:
    """Write the incident and then each record as a line of JSON, with bytes in base64."""
    lines = bytearray()
    for count, record in enumerate(records):
        if len(lines) > _FILE_BYTES_MAX:
            incident = msgspec.structs.replace(incident, text=f"{incident.text}; only {count} records fit the file")
            break
        lines += msgspec.json.encode(record) + b"\n"
    head = msgspec.json.encode(incident)
    # An epoch can repeat, so the checksum keeps a second incident from replacing the first.
    name = f"{incident.stream.replace('/', '-')}-{incident.kind}-{incident.epoch}-{zlib.crc32(head):08x}"
    replace_file(store.with_name(f"{store.stem}.incident-{name}.jsonl"), head + b"\n" + lines)
    _log.error("%s", incident.text, extra={"stream": incident.stream})


def read_incidents(store: Path) -> dict[Path, Incident]:
    """Return the incidents beside a store's file."""
    found = {}
    for path in sorted(store.parent.glob(f"{store.stem}.incident-*.jsonl"))[:_FILES_MAX]:
        with contextlib.suppress(OSError, ValueError), path.open("rb") as file:
            found[path] = msgspec.json.decode(file.readline(), type=Incident)
    return found


def counted(count: int, noun: str) -> str:
    """Return a text such as `2 events`."""
    return f"{count} {noun}{'' if count == 1 else 's'}"


def utc_text(wall: float) -> str:
    """Return a wall time for the text of an incident."""
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(wall))
