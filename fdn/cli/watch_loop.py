"""Polling loops for commands: `--watch` tables with failover, and retried requests."""

import math
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from time import monotonic, sleep
from typing import Any, Final, NoReturn, TypeVar

import click

from fdn.cli.options import Invocation
from fdn.cli.output import Column, Output, Printer, note, printable
from fdn.errors import UNANSWERED, Conflict, Error
from fdn.system_requests.retry import RetryClock, with_retries

__all__ = ("retry_conflicts", "retry_read", "watch_option", "watch_rows")

_INTERVAL_S: Final = 0.5
_CLEAR: Final = "\x1b[2J\x1b[H"
_T = TypeVar("_T")
_Row = Mapping[str, Any]

watch_option = click.option(
    "-w", "--watch", is_flag=True, help="Keep running and show each change; as JSON, one changed row per line."
)


class _ThreadClock(RetryClock):
    """A clock whose `sleep` blocks the thread, so that the async retry loop runs without an event loop."""

    def steady(self) -> float:
        return monotonic()

    async def sleep(self, seconds: float) -> None:
        sleep(seconds)  # noqa: ASYNC251


def retry_conflicts(change: Callable[[], _T], limit_s: float, on_retry: Callable[[Error], object]) -> _T:
    """Call `change` again while it raises `Conflict`, for at most `limit_s`."""
    return _retried(change, (Conflict,), _INTERVAL_S, on_retry, limit_s)


def retry_read(read: Callable[[], _T], *also: type[Error]) -> _T:
    """Call `read` until it succeeds, and print a note for each failure.

    Errors for a missing reply are retried, and so are the error types in `also`. Other errors propagate.
    """

    def on_retry(error: Error) -> None:
        note(printable(f"note: {error.message}; trying again"))

    return _retried(read, (*UNANSWERED, *also), 1.0, on_retry)


def _retried(
    call: Callable[[], _T],
    errors: tuple[type[Error], ...],
    delay_s: float,
    on_retry: Callable[[Error], object],
    limit_s: float = math.inf,
) -> _T:
    from fdn.sync.blocking import at_once

    async def attempt() -> _T:
        return call()

    clock = _ThreadClock()
    work = with_retries(
        attempt, delay_s, when=lambda it: isinstance(it, errors), limit_s=limit_s, on_retry=on_retry, clock=clock
    )
    result: _T = at_once(work)
    return result


def watch_rows(
    invocation: Invocation,
    columns: Sequence[Column],
    connect: Callable[[], AbstractContextManager[Any]],
    fetch: Callable[[Any], Sequence[_Row]],
    key: Sequence[str],
    volatile: Sequence[str] = (),
) -> NoReturn:
    """Poll a list of rows, and print it whenever it changes, until Ctrl-C. Reconnect if the node is lost.

    A table is printed whole each time. JSON output has only the changed rows, and removed rows with `gone`.

    Args:
        invocation: Selects the output format.
        columns: The table's columns.
        connect: Returns a context manager for a client. It is called again after each lost connection.
        fetch: Returns the current rows, given the client.
        key: The fields that identify a row.
        volatile: Volatile fields, whose change alone does not count as a change of the row.

    Raises:
        Unreachable: No node is reachable, at the start or after a lost connection.
    """
    shown: dict[tuple[Any, ...], _Row] = {}
    first = True
    while True:
        try:
            with connect() as client:
                while True:
                    rows = {tuple(row[name] for name in key): row for row in fetch(client)}
                    stable = {row_key: _without(row, volatile) for row_key, row in rows.items()}
                    if first or stable != shown:
                        changed = [row for row_key, row in rows.items() if shown.get(row_key) != stable[row_key]]
                        gone = [{**row, "gone": True} for row_key, row in shown.items() if row_key not in rows]
                        _show(invocation, [*rows.values()], [*changed, *gone], columns)
                    shown, first = stable, False
                    sleep(_INTERVAL_S)
        except UNANSWERED as error:
            if first:
                raise
            note(f"note: {error.message}; looking for another node")
            shown, first = {}, True  # print the next view in full: it is another node's, or a later one


def _without(row: _Row, keys: Sequence[str]) -> _Row:
    return {key: value for key, value in row.items() if key not in keys}


def _show(invocation: Invocation, rows: Sequence[_Row], changed: Sequence[_Row], columns: Sequence[Column]) -> None:
    if invocation.is_json:
        Printer(Output.NDJSON).emit(changed)
        return
    if sys.stdout.isatty():
        click.echo(_CLEAR, nl=False)
    invocation.emit(rows, *columns)
