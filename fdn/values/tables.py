"""Result containers that a notebook displays as a table, and a dict whose keys are also attributes.

In every other respect, each class is a plain tuple, list or dict. A row is a dict, or an object whose class lists its
columns in `_columns`.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final, TypeVar

__all__ = ("AttributeDict", "TableList", "TableTuple")

T = TypeVar("T")
_ROWS_MAX: Final = 100
_CELL_LENGTH_MAX: Final = 60


class AttributeDict(dict[str, Any]):
    """A dict that allows `row.value` beside `row["value"]`."""

    __slots__ = ()

    if not TYPE_CHECKING:  # hidden from type checkers, so that they report a misspelt field of a subclass

        def __getattr__(self, name):
            try:
                return self[name]
            except KeyError:
                raise AttributeError(f"no field is named {name!r}; the fields are {', '.join(self)}") from None


class _Table:
    """A mixin with IPython's display methods for a sequence of rows."""

    __slots__ = ()

    def _repr_html_(self: Any) -> str | None:
        from html import escape

        if not self:
            return None
        head, *body = _cells(self)
        lines = ["".join(f"<th>{escape(cell)}</th>" for cell in head)]
        lines += ["".join(f"<td>{escape(cell)}</td>" for cell in row) for row in body]
        return "<table>" + "".join(f"<tr>{line}</tr>" for line in lines) + "</table>"

    def _repr_pretty_(self: Any, printer: Any, cycle: bool) -> None:
        rows = _cells(self) if self else [[repr(self)]]
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        printer.text("\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in rows))


class TableTuple(_Table, tuple[T, ...]):
    """A tuple of rows."""

    __slots__ = ()


class TableList(_Table, list[T]):
    """A list of rows."""

    __slots__ = ()


def _cells(rows: Sequence[Any]) -> list[list[str]]:
    """Return the header and the first rows of a table, as text."""
    columns = list(rows[0] if isinstance(rows[0], dict) else rows[0]._columns)
    cells = [columns, *([_cell(getattr(row, name, None)) for name in columns] for row in rows[:_ROWS_MAX])]
    if len(rows) > _ROWS_MAX:
        cells.append([f"... {len(rows) - _ROWS_MAX} more", *[""] * (len(columns) - 1)])
    return cells


def _cell(value: object) -> str:
    if isinstance(value, bytes):
        value = value[:_CELL_LENGTH_MAX]
    text = "" if value is None else f"{value:g}" if isinstance(value, float) else str(value)
    text = text if text.isprintable() else repr(text)
    return text if len(text) <= _CELL_LENGTH_MAX else text[: _CELL_LENGTH_MAX - 3] + "..."
