"""The table `fdn_outbox`: its rows, and the relay's statements in SQL that PostgreSQL, MySQL and SQLite share.

| column | holds |
|---|---|
| `seq` | the row's number, which orders the tasks of one name |
| `token` | a random text that no other row ever has, also after a restore of the database |
| `name`, `task` | the task's name, and the MessagePack of its `EncodedTask` |
| `created_at` | seconds since 1970 |
| `error` | empty, or why the cluster has refused the row |

The table `fdn_outbox_id` beside it holds the random `id` under which the cluster keeps the outbox's receipts. Its key
`place` is the database's own name, so that a copy under another name gets an id of its own.
A relay creates that table if it is missing, and needs the rights to read it and to insert into it.
"""

import dataclasses
import itertools
import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from fdn.errors import Error
from fdn.services.tasks.face.submission import read_call
from fdn.services.tasks.value_encoding import EncodedTask

__all__ = ("CREATE_IDS", "TABLE", "OutboxRow", "OutboxTable", "RowCount", "columns_of", "new_row", "read_task")

TABLE: Final = "fdn_outbox"
CREATE_IDS: Final = (
    "CREATE TABLE IF NOT EXISTS {}_id (place VARCHAR(190) NOT NULL PRIMARY KEY, id VARCHAR(32) NOT NULL)"
)
_BATCH_BYTES_MAX: Final = 512 * 1024
_ERROR_CHARACTERS_MAX: Final = 500
_EXPIRES_AT_MAX: Final = 1e10  # that of `NewTask`
_SCHEMAS_MAX: Final = 1000
_MYSQL: Final = ("mysql", "mariadb")

read_task: Final = msgspec.msgpack.Decoder(EncodedTask).decode


def new_row(
    task: Callable[..., Any] | str, args: Sequence[Any], options: Mapping[str, Any]
) -> tuple[str, dict[str, Any]]:
    """Return the id and the columns of a submission. `args` and `options` are those of `submit`.

    Raises:
        BadRequest: An option is invalid, or the arguments do not fit the function.
    """
    name, new = read_call(task, args, dict(options), time.time)
    return new.id, columns_of(name, new, secrets.token_hex(16))


def columns_of(name: str, new: EncodedTask, token: str) -> dict[str, Any]:
    """Return the row of a submission.

    A debounce counts only from the hand-over, as does the declared expiry of a task that is submitted by name.
    """
    now = time.time()
    if new.after_s:  # the delay runs while the row waits
        new.at = now + new.after_s
        new.after_s = 0.0
    if new.expires_s and not new.expires_at:
        # So does the expiry. `expires_s` stays, because only the duration lets the leader recognise a duplicate.
        new.expires_at = min(max(now + (new.debounce_s or 0.0), new.at) + new.expires_s, _EXPIRES_AT_MAX)
    return {"token": token, "name": name, "task": msgspec.msgpack.encode(new), "created_at": now}


class RowCount(NamedTuple):
    """The count of one task name's waiting rows, or of its refused rows. For those, `error` is one of the refusals."""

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
    """The outbox table of one database. Each method blocks.

    Attributes:
        name: The name of the outbox in problems.
        execute: Runs and commits a statement with `%s` for each value, and returns its rows.
        dialect: `postgresql`, `mysql` or `mariadb` for the statements that differ.
        table: The table's name in SQL, with its schema if that is not the connection's.
    """

    name: str
    execute: Callable[[str, Sequence[Any]], Sequence[Sequence[Any]]]
    dialect: str = ""
    table: str = TABLE

    def backlogs(self) -> list[RowCount]:
        """Count the rows of each name."""
        # Each name has up to two groups: its waiting rows, and its refused rows.
        groups = f"GROUP BY {self._exact('name')}, error = ''"
        query = f"SELECT MIN(name), COUNT(*), MIN(created_at), MAX(error) FROM {self.table} {groups}"
        return [RowCount(*row) for row in self.execute(query, ())]

    def other_schemas(self) -> dict[str, float]:
        """Return the time of the oldest waiting row in each further schema that has an outbox, on PostgreSQL."""
        if self.dialect != "postgresql" or self.table != TABLE:
            return {}
        # The schemas whose table this role may read, but not by its plain name. A name with `%` or `:` is skipped.
        query = (
            "SELECT quote_ident(nspname) FROM pg_class it JOIN pg_namespace ON pg_namespace.oid = relnamespace "
            "WHERE relname = %s AND NOT pg_table_is_visible(it.oid) AND nspname !~ '[%%:]' "
            "AND has_schema_privilege(relnamespace, 'USAGE') AND has_table_privilege(it.oid, 'SELECT') LIMIT %s"
        )
        oldest = "SELECT created_at FROM {}.{} WHERE error = '' ORDER BY seq LIMIT 1"
        schemas = [it for (it,) in self.execute(query, (TABLE, _SCHEMAS_MAX))]
        return {it: at for it in schemas for (at,) in self.execute(oldest.format(it, TABLE), ())}

    def identity(self) -> str:
        """Return the outbox's id, which is the same at each address of its database. The first call creates it.

        Raises:
            Error: The id is missing, and this role cannot create it.
        """
        table, place = self.table, "DATABASE()" if self.dialect in _MYSQL else "''"
        if self.dialect == "postgresql":  # relays with different search paths must agree on the schema
            query = "SELECT CAST(CAST(relnamespace AS regnamespace) AS text) FROM pg_class WHERE oid = to_regclass(%s)"
            table, place = f"{self.execute(query, (table,))[0][0]}.{TABLE}", "current_database()"
        select = f"SELECT id FROM {table}_id WHERE place = {place}"
        try:
            found = self.execute(select, ())
        except Exception:
            try:
                self.execute(CREATE_IDS.format(table), ())
            except Exception as error:
                raise Error(f"{table}_id cannot be read or created: run the migrations, and grant access") from error
            found = self.execute(select, ())
        if not found:  # of two relays that insert at once, one fails, and tries again
            self.execute(f"INSERT INTO {table}_id (place, id) VALUES ({place}, %s)", (secrets.token_hex(16),))
            found = self.execute(select, ())
        return str(found[0][0])

    def oldest(self, name: str, limit: int) -> list[OutboxRow]:
        """Return the first waiting rows of a name, as far as they fit one request."""
        # The plain comparison can use an index, and the second makes it exact on MySQL.
        named = f"name = %s AND {self._exact('name')} = {self._exact('%s')}"
        query = f"SELECT token, LENGTH(task) FROM {self.table} WHERE {named} AND error = '' ORDER BY seq LIMIT %s"
        heads = self.execute(query, (name, name, limit))
        sizes = itertools.accumulate(size for _, size in heads)
        count = max(1, sum(size <= _BATCH_BYTES_MAX for size in sizes))
        tokens = [token for token, _ in heads[:count]]
        rows = self._for_tokens(f"SELECT token, task FROM {self.table}", tokens, "ORDER BY seq")
        return [OutboxRow(token, bytes(task)) for token, task in rows]

    def delete(self, tokens: Sequence[str]) -> None:
        """Delete the rows whose tasks the cluster has stored, and check that they are gone.

        Raises:
            Error: A row is still there.
        """
        # With a list of tokens, MySQL scans the table, and waits for each uncommitted row. So delete one row at a time.
        for some in [[it] for it in tokens] if self.dialect in _MYSQL else [tokens]:
            self._for_tokens(f"DELETE FROM {self.table}", some)
        if left := self._for_tokens(f"SELECT token FROM {self.table}", tokens):
            raise Error(f"DELETE has left {len(left)} of {len(tokens)} rows; check triggers, rules and permissions")

    def refuse(self, token: str, error: str) -> None:
        """Mark a row as refused. The relay skips it until an operator empties its `error` or deletes it."""
        text = error.replace("\0", " ")[:_ERROR_CHARACTERS_MAX]
        self.execute(f"UPDATE {self.table} SET error = %s WHERE token = %s", (text, token))

    def _exact(self, text: str) -> str:
        """Return an expression that compares exactly. MySQL's default collation ignores case and accents."""
        return f"CAST(CONVERT({text} USING utf8mb4) AS BINARY)" if self.dialect in _MYSQL else text

    def _for_tokens(self, statement: str, tokens: Sequence[str], end: str = "") -> Sequence[Sequence[Any]]:
        marks = ", ".join(["%s"] * len(tokens))
        return self.execute(f"{statement} WHERE token IN ({marks}) {end}", tokens) if tokens else []
