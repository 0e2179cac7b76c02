"""Prints a command's result on standard output: as a table for people, or as JSON for programs.

Everything else (progress, notes, errors) goes to standard error, so that a pipe only ever carries data.
"""

import codecs
import enum
import io
import json
import math
import re
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, TextIO

import click

from fdn.values.text import indented

__all__ = (
    "CLIENT_COLUMN",
    "Column",
    "Output",
    "Printer",
    "escape_unencodable",
    "json_text",
    "jsonable",
    "note",
    "printable",
    "write_raw",
)


class Output(enum.StrEnum):
    """The output format."""

    TABLE = "table"
    WIDE = "wide"  # a table with every column
    JSON = "json"
    NDJSON = "ndjson"  # one object a line: for streams, and for tools that read lines


class Column(NamedTuple):
    """One column of a table.

    Attributes:
        key: The key in each row.
        title: The heading; by default the key in capitals.
        wide: Whether only `-o wide` shows the column.
        show: Formats a value as text; None selects the default formatting.
        is_sparse: Whether the table leaves the column out if no row has a value for it.
    """

    key: str
    title: str = ""
    wide: bool = False
    show: Callable[[Any], str] | None = None
    is_sparse: bool = False


CLIENT_COLUMN: Final = Column("client_name", "CLIENT", show=lambda name: name or "-", is_sparse=True)  # of instances
_WIDTH_MAX: Final = 100  # a longer cell is printed whole, and widens only its own row
# The name under which `_escape` is registered below as an encoding error handler.
_ESCAPE: Final = "fdn.escape"
# JSON allows these raw, but they control a terminal, break a line or reverse its direction.
_CONTROLS: Final = re.compile(r"[\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]")

# A status has the same colour in every table.
_COLOURS: Final = {
    "ok": "green",
    "alive": "green",
    "warn": "yellow",
    "suspect": "yellow",
    "leaving": "yellow",
    "fail": "red",
    "dead": "red",
}


class Printer:
    """Prints results in one output format."""

    def __init__(self, output: Output = Output.TABLE, color: bool = False, stream: TextIO | None = None) -> None:
        """Print to `stream`, which is standard output unless given."""
        self._output = output
        self.color = color
        self._stream = stream

    @property
    def is_json(self) -> bool:
        """Whether the format is JSON or NDJSON, so that nothing but data may be printed."""
        return self._output in (Output.JSON, Output.NDJSON)

    def emit(self, data: object, columns: Sequence[Column] = ()) -> None:
        """Print one result.

        Args:
            data: A sequence of rows, or one record. A row or record is a mapping, a dataclass or a Struct.
            columns: Columns of the table, in order; empty shows every key. JSON always carries every key.
        """
        stream = self._stream or sys.stdout
        if self.is_json:
            # `json.dumps(...)[1:-1]` is the character's JSON escape without the quotes.
            text = _CONTROLS.sub(lambda found: json.dumps(found[0])[1:-1], _json(data, self._output))
            is_utf8 = codecs.lookup(getattr(stream, "encoding", None) or "utf-8").name == "utf-8"
            stream.write(text if is_utf8 else text.encode("ascii", _ESCAPE).decode())
        else:
            plain = _plain(data)
            if isinstance(plain, Mapping):
                lines = _record_lines(plain, columns)
            else:
                lines = _table_lines(plain, columns, self._output is Output.WIDE, self.color)
            stream.writelines(line + "\n" for line in lines)
        # A reader at the other end of a pipe gets the result now, even if the command runs on.
        stream.flush()


def note(text: str) -> None:
    """Print a message for the user on standard error, apart from the result."""
    sys.stderr.write(indented(text) + "\n")
    sys.stderr.flush()


def printable(text: str) -> str:
    """Replace unprintable characters, so that untrusted text cannot control the terminal or break the line."""
    return "".join(c if c.isprintable() else "\ufffd" for c in text)


def write_raw(value: bytes | str) -> None:
    """Write a user's value to standard output: unchanged to a pipe or file, and as harmless text to a terminal."""
    if sys.stdout.isatty():
        text = value.decode(errors="replace") if isinstance(value, bytes) else value
        value = re.sub(r"[^\t\n]+", lambda run: printable(run[0]), text.replace("\r\n", "\n"))
    if isinstance(value, str):
        sys.stdout.write(value)
    else:
        sys.stdout.flush()
        sys.stdout.buffer.write(value)
    sys.stdout.flush()


def escape_unencodable(stream: TextIO) -> None:
    """Make `stream` print a JSON escape for each character that its encoding lacks."""
    if isinstance(stream, io.TextIOWrapper):
        stream.reconfigure(errors=_ESCAPE)


def _escape(error: UnicodeError) -> tuple[str | bytes, int]:
    assert isinstance(error, UnicodeEncodeError)
    text = error.object[error.start : error.end]
    if all("\udc80" <= character <= "\udcff" for character in text):  # raw bytes, as in a file name
        return text.encode(errors="surrogateescape"), error.end
    return json.dumps(text)[1:-1], error.end


codecs.register_error(_ESCAPE, _escape)


def jsonable(value: Any) -> Any:
    """Convert what JSON cannot hold in a payload: map keys, NaN and infinities to text, arrays to lists."""
    if isinstance(value, dict):
        return dict(zip(map(_key, value), map(jsonable, value.values()), strict=True))
    if isinstance(value, list | tuple):
        return list(map(jsonable, value))
    if isinstance(value, float) and not math.isfinite(value):
        return json.dumps(value)
    if hasattr(value, "tolist"):
        from fdn.values.arrays import listed

        return jsonable(listed(value))
    return value


def json_text(value: Any) -> str:
    """Return a payload as one line of JSON, in the forms of `--json`: bytes are Base64."""
    return json.dumps(jsonable(value), default=_plain, ensure_ascii=False)


def _key(key: Any) -> str:
    plain = _plain(key)
    return plain if isinstance(plain, str) else json.dumps(plain, ensure_ascii=False)


def _plain(data: object) -> Any:
    """Convert data to the built-in types of JSON: mappings, lists, strings and numbers."""
    # Imported late, to keep `fdn --help` fast.
    import msgspec

    return msgspec.to_builtins(data, enc_hook=str, str_keys=True)


def _json(data: object, output: Output) -> str:
    import msgspec

    plain = _plain(data)

    def encode(value: object) -> bytes:
        try:
            return msgspec.json.encode(value)
        except UnicodeEncodeError:  # a path or argument that is not UTF-8
            return msgspec.json.encode(json.loads(json.dumps(value, ensure_ascii=False).encode(errors="replace")))

    if output is Output.NDJSON:
        rows = plain if isinstance(plain, list | tuple) else [plain]
        return "".join(encode(row).decode() + "\n" for row in rows)
    return msgspec.json.format(encode(plain), indent=2).decode() + "\n"


def _record_lines(record: Mapping[str, Any], columns: Sequence[Column]) -> Iterable[str]:
    shown = columns or [Column(key, key) for key in record]
    width = max((len(column.title or column.key) for column in shown), default=0)
    for column in shown:
        yield f"{column.title or column.key:<{width}}  {_cell(column, record.get(column.key))}".rstrip()


def _table_lines(rows: Sequence[Any], columns: Sequence[Column], wide: bool, color: bool) -> Iterable[str]:
    if not columns:
        columns = [Column(key) for key in dict.fromkeys(key for row in rows for key in row)]
    shown = [column for column in columns if wide or not column.wide]
    shown = [column for column in shown if not column.is_sparse or any(row.get(column.key) for row in rows)]
    titles = [column.title or column.key.upper().replace("_", " ") for column in shown]
    cells = [[_cell(column, row.get(column.key)) for column in shown] for row in rows]
    widths = [
        max((len(text) for text in texts if len(text) <= _WIDTH_MAX), default=0)
        for texts in zip(titles, *cells, strict=True)
    ]
    # For each column, whether it holds only numbers and is therefore aligned to the right.
    numeric = [
        bool(rows) and all(isinstance(row.get(column.key), int | float | None) for row in rows) for column in shown
    ]
    for number, texts in enumerate([titles, *cells]):
        padded = [
            text.rjust(width) if right else text.ljust(width)
            for text, width, right in zip(texts, widths, numeric, strict=True)
        ]
        if color:
            # After padding: escape sequences have no width.
            bold = number == 0
            padded = [click.style(text, bold=True) if bold else _coloured(text) for text in padded]
        yield "  ".join(padded).rstrip()


def _coloured(text: str) -> str:
    colour = _COLOURS.get(text.strip())
    return click.style(text, fg=colour) if colour else text


def _cell(column: Column, value: Any) -> str:
    if value is None:
        text = "-"
    elif column.show is not None:
        text = column.show(value)
    elif isinstance(value, bool):
        text = "yes" if value else "no"
    elif isinstance(value, float):
        text = f"{value:.6g}"
    elif isinstance(value, list | tuple):
        text = ", ".join(_cell(Column(""), item) for item in value) or "-"
    elif isinstance(value, Mapping):
        text = " ".join(f"{key}={_cell(Column(''), item)}" for key, item in value.items())
    else:
        text = str(value)
    return printable(text)
