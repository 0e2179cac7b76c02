"""The durable record of lost writes. Each incident is a file, and a problem until an operator removes that file.

The first line of a file describes the incident, and each further line names a key. No line holds a value.
"""

import logging
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import msgspec

from fdn.consensus.storage.files import replace_file
from fdn.warnings.problems import Problem

__all__ = ("LogIncident", "LogIncidents", "write_incident")

_log = logging.getLogger(__name__)
_PREFIX: Final = "consensus.incident-"
_KEYS_SHOWN: Final = 5
_KEY_CHARS_SHOWN: Final = 40


class LogIncident(msgspec.Struct, frozen=True):
    """A loss of writes.

    Attributes:
        kind: `diverged` if this node has discarded the writes; `rolled_back` if it only knows that they are missing.
        text: A description of the lost writes.
        examples: Some of their keys.
    """

    kind: str
    text: str
    examples: tuple[str, ...] = ()


def write_incident(folder: Path | None, name: str, incident: LogIncident, keys: Sequence[str] = ()) -> None:
    """Log an incident, and store it in a data directory. Raises `OSError`."""
    _log.error("writes of consensus are lost: %s", incident.text)
    if folder is not None:
        examples = tuple(key[:_KEY_CHARS_SHOWN] for key in keys[:_KEYS_SHOWN])
        lines = [msgspec.structs.replace(incident, examples=examples), *({"key": key} for key in keys)]
        replace_file(folder / f"{_PREFIX}{name}.jsonl", msgspec.json.Encoder().encode_lines(lines))


class LogIncidents:
    """The incidents of one data directory. Without any, `problems` does not touch the disk."""

    def __init__(self, folder: Path | None) -> None:
        self._folder = folder
        self._found: dict[Path, LogIncident] = {}

    def load(self) -> None:
        """Read the files anew."""
        if self._folder is not None:
            self._found = {it: _read(it) for it in sorted(self._folder.absolute().glob(f"{_PREFIX}*.jsonl"))}

    def problems(self, node: str, *, shows_keys: bool) -> Iterator[Problem]:
        """Return a problem for each file that still exists."""
        self._found = {file: it for file, it in self._found.items() if os.path.exists(file)}
        for file, it in self._found.items():
            keys = f"; the keys include {', '.join(map(repr, it.examples))}" if it.examples and shows_keys else ""
            yield Problem(
                kind="consensus_diverged" if it.kind == "diverged" else "consensus_rolled_back",
                subject=f"{file.stem.removeprefix(_PREFIX)}@{node}",
                level="critical",
                sentence=f"Consensus has lost writes that {node} had stored",
                reason=f"{it.text}{keys}; read {file}, then remove it",
                look="fdn raft verify",
                node=node,
                hold_s=0.0,
            )


def _read(file: Path) -> LogIncident:
    try:
        with file.open("rb") as lines:
            return msgspec.json.decode(lines.readline(), type=LogIncident)
    except OSError, ValueError:
        return LogIncident("diverged", "the record of the incident is damaged")
