"""The soak's history of acknowledged operations and observed effects, and the checker that compares them.

The history is kept in plain files, so that the verdict does not depend on the cluster under test. Each line is
`NAME VALUE TIME`. `promised.txt` holds the *promises*: what the cluster acknowledged to the client. `effects.txt` holds
the *effects*: what handlers or later reads saw.

A promise without an effect is *lost*. A name with two different values is *doubled*. An effect that repeats with the
same value is harmless, because handlers run at least once.
"""

import contextlib
import sqlite3
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

__all__ = ("ANY", "UNFINISHED", "PromiseLedger")

ANY: Final = "*"  # a promised value that any single effect value satisfies
UNFINISHED: Final = "unfinished:"  # the prefix of the promised value of an operation whose outcome is unknown
_EXAMPLES_MAX: Final = 10
_COMPARISON: Final = """
    SELECT name, value, (SELECT group_concat(value, ' ') FROM effects WHERE name = promised.name) FROM promised
"""


class PromiseLedger:
    """The history files in `folder`. Several processes may append at once, and a killed process loses no line."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def promise(self, name: str, value: object) -> None:
        """Record what the cluster has acknowledged."""
        self.append("promised", f"{name} {value}")

    def effect(self, name: str, value: object) -> None:
        """Record what a handler or a later read has seen."""
        self.append("effects", f"{name} {value}")

    def append(self, file: str, line: str) -> None:
        """Append a line and the time to FILE.txt."""
        with (self._folder / f"{file}.txt").open("a", encoding="utf-8") as stream:
            stream.write(f"{line} {time.monotonic():.3f}\n")

    def check(self, prefix: str = "") -> dict[str, Any]:
        """Count the lost, doubled and unfinished promises whose names have `prefix`, and name the first few.

        A temporary database joins the files, so that a long run needs no more memory than a short run.
        """
        found: dict[str, Any] = {"checked": 0, "lost": 0, "doubled": 0, "unfinished": 0, "examples": []}
        with contextlib.closing(sqlite3.connect("")) as database:
            for table in ("promised", "effects"):
                database.execute(f"CREATE TABLE {table} (name, value, PRIMARY KEY (name, value)) WITHOUT ROWID")
                database.executemany(f"INSERT OR IGNORE INTO {table} VALUES (?, ?)", self._rows(table, prefix))
            for name, value, seen in database.execute(_COMPARISON):
                found["checked"] += 1
                if fault := _fault(value, seen):
                    found[fault] += 1
                    if found[fault] <= _EXAMPLES_MAX:
                        found["examples"].append({"fault": fault, "name": name, "promised": value, "seen": seen})
        return found

    def _rows(self, file: str, prefix: str) -> Iterator[list[str]]:
        with contextlib.suppress(FileNotFoundError), (self._folder / f"{file}.txt").open(encoding="utf-8") as stream:
            for line in stream:
                if line.startswith(prefix) and line.endswith("\n"):  # the last line may still be incomplete
                    yield line.split()[:2]


def _fault(promised: str, seen: str | None) -> str:
    if promised.startswith(UNFINISHED):
        return "unfinished"
    if seen is None:
        return "lost"
    return "doubled" if len({*seen.split(), promised} - {ANY}) > 1 else ""
