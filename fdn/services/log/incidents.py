"""Files that record lost or contradicted events. Each one is a problem of its node, until an operator removes it."""

import contextlib
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from fdn.consensus.storage.files import replace_file
from fdn.services.log.records import EventBatch, Incident, events_of

__all__ = ("read_incidents", "write_incident")

_EVENT_BYTES_MAX: Final = 64 * 1024 * 1024  # in one file
_FILES_MAX: Final = 100  # that are reported


def write_incident(store: Path, incident: Incident, batches: Iterable[EventBatch]) -> None:
    """Write the incident and then each event as a line of JSON. An event's `body` is MessagePack in base64."""
    lines, size = [msgspec.json.encode(incident)], 0
    for batch in batches:
        if (size := size + len(batch.events)) > _EVENT_BYTES_MAX:
            break
        for it in events_of(batch):
            event = {"sequence": it.sequence, "time": it.time, "subject": it.subject, "id": it.id}
            lines.append(msgspec.json.encode({**event, "body": bytes(it.body)}))
    name = f"{store.stem}.incident-{incident.stream.replace('/', '-')}-{incident.kind}-{incident.epoch}.jsonl"
    replace_file(store.with_name(name), b"\n".join([*lines, b""]))


def read_incidents(store: Path) -> dict[Path, Incident]:
    """Return the incidents beside a store's file."""
    found = {}
    for path in sorted(store.parent.glob(f"{store.stem}.incident-*.jsonl"))[:_FILES_MAX]:
        with contextlib.suppress(OSError, ValueError), path.open("rb") as file:
            found[path] = msgspec.json.decode(file.readline(), type=Incident)
    return found
