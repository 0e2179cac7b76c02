"""Counts work instead of timing it, so that two runs of one commit give equal figures."""

import collections
import contextlib
import sqlite3
import sys
from collections.abc import Iterator
from types import FrameType
from typing import Any, Final

__all__ = ("Work", "WorkMeter")

SQL: Final = "SQLite's instructions"
_SQL_STEP: Final = 20  # instructions that take about as long as one line of Python
_PRODUCT: Final = ("fdn", "consensus", "topologies", "transports")
Work = collections.Counter[str]  # executed lines by function


class WorkMeter:
    """Counts the product's executed lines by function, and the work of its queries. Each pass of a loop counts."""

    def __init__(self) -> None:
        self._work = Work()

    @contextlib.contextmanager
    def watch_databases(self) -> Iterator[None]:
        """Count the queries of each database that opens within the block."""
        connect = sqlite3.connect

        def watched(*args: Any, **options: Any) -> sqlite3.Connection:
            database: sqlite3.Connection = connect(*args, **options)
            database.set_progress_handler(lambda: self._work.update((SQL,)), _SQL_STEP)
            return database

        vars(sqlite3)["connect"] = watched
        try:
            yield
        finally:
            vars(sqlite3)["connect"] = connect

    @contextlib.contextmanager
    def count(self) -> Iterator[Work]:
        """Yield the work of the block, which is complete at its end."""
        work = self._work = Work()
        tracers: dict[object, Any] = {}

        def tracer_of(name: str) -> Any:
            def on_line(frame: FrameType, event: str, argument: object) -> None:
                work[name] += 1

            return on_line

        def on_call(frame: FrameType, event: str, argument: object) -> Any:
            if (code := frame.f_code) not in tracers:
                module = frame.f_globals.get("__name__", "")
                is_product = module.partition(".")[0] in _PRODUCT and not module.startswith("fdn.testing")
                tracers[code] = tracer_of(f"{module}:{code.co_qualname}") if is_product else None
            return tracers[code]

        former = sys.gettrace()
        sys.settrace(on_call)
        try:
            yield work
        finally:
            sys.settrace(former)
            self._work = Work()
