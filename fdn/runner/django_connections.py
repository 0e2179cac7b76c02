"""Closes Django's stale database connections around a run, as Django does around a request. It imports no Django."""

import contextlib
import select
from collections.abc import Callable
from typing import Any

from fdn.values.imported_modules import imported

__all__ = ("call_with_usable_connections", "close_broken_async_connections", "close_stale_connections")


def close_stale_connections() -> None:
    """Close the broken and the expired connections of this thread, and those with a forgotten transaction."""
    if (database := imported("django.db")) is not None:
        _close_broken(database)
        with contextlib.suppress(Exception):  # Django has no settings yet, or a broken connection raises
            database.close_old_connections()
            for it in database.connections.all(initialized_only=True):
                if it.autocommit and not it.in_atomic_block and _has_transaction(it.connection):
                    it.close()


def call_with_usable_connections(function: Callable[..., Any], *args: Any) -> Any:
    """Close this thread's broken connections, and call a job of the loop's default executor."""
    _close_broken(imported("django.db"))
    return function(*args)


def close_broken_async_connections() -> None:
    """Close the broken connections of asgiref's shared thread, before its next query.

    That one thread runs the queries of every `async def`. An expired connection stays open there, because another run
    may have a cursor on it.
    """
    if (database := imported("django.db")) is not None and (bridge := imported("asgiref.sync")):
        executor = bridge.SyncToAsync.single_thread_executor
        if executor._threads:  # otherwise no `async def` has sent a query
            executor.submit(_close_broken, database)


def _close_broken(database: Any) -> None:
    with contextlib.suppress(Exception):
        for it in database.connections.all(initialized_only=True):
            if it.connection is not None and not it.in_atomic_block and _is_suspect(it) and not it.is_usable():
                it.close()


def _has_transaction(driver: Any) -> bool:
    """Return whether psycopg or sqlite3 is in a transaction. Django does not notice a raw `BEGIN`."""
    return bool(getattr(getattr(driver, "info", None), "transaction_status", 0) or getattr(driver, "in_transaction", 0))


def _is_suspect(connection: Any) -> bool:
    """Return whether a query has failed, or the server has written to the idle socket, as it does to end a session."""
    if connection.errors_occurred or not hasattr(connection.connection, "fileno"):
        return bool(connection.errors_occurred)
    poller = select.poll()
    try:
        poller.register(connection.connection.fileno(), select.POLLIN)
    except Exception:  # the driver has closed the socket
        return True
    return bool(poller.poll(0))
