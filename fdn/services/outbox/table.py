"""The table `fdn_outbox`: its rows, and the relay's statements in SQL that PostgreSQL, MySQL and SQLite share.

| column | holds |
|---|---|
| `seq` | the row's number, which orders the tasks of one name |
| `token` | a random text that no other row ever has, also after a restore of the database |
| `name`, `task` | the task's name, and the MessagePack of its `NewTask` |
| `created_at` | seconds since 1970 |
| `error` | empty, or why the cluster has refused the row |
"""

import dataclasses
import itertools
import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from fdn.services.tasks.face.submission import read_call
from fdn.services.tasks.requests import NewTask

__all__ = ("TABLE", "OutboxRow", "OutboxTable", "RowCount", "columns_of", "new_row", "read_task")

TABLE: Final = "fdn_outbox"
_BATCH_BYTES_MAX: Final = 512 * 1024
_ERROR_CHARACTERS_MAX: Final = 500

read_task: Final = msgspec.msgpack.Decoder(NewTask).decode


def new_row(
    task: Callable[..., Any] | str, args: Sequence[Any], options: Mapping[str, Any]
) -> tuple[str, dict[str, Any]]:
    """Return the id and the columns of a submission. `args` and `options` are those of `submit`.

    Raises:
        BadRequest: An option is invalid, or the arguments do not fit the function.
    """
    name, new = read_call(task, args, dict(options), time.time)
    return new.id, columns_of(name, new, secrets.token_hex(16))


def columns_of(name: str, new: NewTask, token: str) -> dict[str, Any]:
    """Return the row of a submission."""
    now = time.time()
    if new.after_s:  # the delay runs while the row waits
        new.at = now + new.after_s
        new.after_s = 0.0
    return {"token": token, "name": name, "task": msgspec.msgpack.encode(new), "created_at": now}


class RowCount(NamedTuple):
    """The rows of one task name that wait, or those that were refused. `error` is one of the refusals."""

    name: str
    rows: int
    oldest_at: float
    error: str


class OutboxRow(NamedTuple):
    """A row that waits."""

    token: str
    task: bytes


@dataclasses.dataclass(frozen=True)
class OutboxTable:
    """The outbox of one database. Each method blocks.

    Attributes:
        name: The name of the outbox in problems and receipts.
        execute: Runs and commits a statement with `%s` for each value, and returns its rows.
    """

    name: str
    execute: Callable[[str, Sequence[Any]], Sequence[Sequence[Any]]]

    def backlogs(self) -> list[RowCount]:
        """Count the rows of each name."""
        query = f"SELECT name, COUNT(*), MIN(created_at), MAX(error) FROM {TABLE} GROUP BY name, error = ''"
        return [RowCount(*row) for row in self.execute(query, ())]

    def oldest(self, name: str, limit: int) -> list[OutboxRow]:
        """Return the first waiting rows of a name, as far as they fit one request."""
        query = f"SELECT token, LENGTH(task) FROM {TABLE} WHERE name = %s AND error = '' ORDER BY seq LIMIT %s"
        heads = self.execute(query, (name, limit))
        sizes = itertools.accumulate(size for _, size in heads)
        count = max(1, sum(size <= _BATCH_BYTES_MAX for size in sizes))
        tokens = [token for token, _ in heads[:count]]
        rows = self._for_tokens(f"SELECT token, task FROM {TABLE}", tokens, "ORDER BY seq")
        return [OutboxRow(token, bytes(task)) for token, task in rows]

    def delete(self, tokens: Sequence[str]) -> None:
        """Delete the rows whose tasks the cluster has stored."""
        self._for_tokens(f"DELETE FROM {TABLE}", tokens)

    def refuse(self, token: str, error: str) -> None:
        """Set a row aside, until an operator empties its `error` or deletes it."""
        text = error.replace("\0", " ")[:_ERROR_CHARACTERS_MAX]
        self.execute(f"UPDATE {TABLE} SET error = %s WHERE token = %s", (text, token))

    def _for_tokens(self, statement: str, tokens: Sequence[str], end: str = "") -> Sequence[Sequence[Any]]:
        marks = ", ".join(["%s"] * len(tokens))
        return self.execute(f"{statement} WHERE token IN ({marks}) {end}", tokens) if tokens else []
