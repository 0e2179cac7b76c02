"""The transactional outbox for Django: a task is stored if, and only if, its transaction commits.

Add `"fdn.django.outbox"` to `INSTALLED_APPS`, and migrate. `docs/how-to/django-tasks.md` describes its use.
"""

import functools
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from django.apps import apps as installed  # `apps` is a module of this package
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections, transaction

from fdn.django.transactions import open_database, outboxes_of
from fdn.errors import BadRequest
from fdn.services.outbox.outbox_table import OutboxTable, new_row, read_task
from fdn.values.imported_modules import imported

if TYPE_CHECKING:
    from fdn.app import App

__all__ = ("relay", "rows", "submit")


def submit(task: Callable[..., Any] | str, /, *args: Any, using: str | None = None, **options: Any) -> str:
    """Insert a task in the current transaction, and return its id. Nothing connects to the cluster.

    Args:
        task: A function with `@app.task` or `@app.workflow`, or its name.
        *args: The function's positional arguments.
        using: The alias of the database, by default that of the open transaction.
        **options: The function's keyword arguments, and the options of `node.submit`.

    Raises:
        BadRequest: An option is invalid, the arguments do not fit the function, or the call needs `using`.
    """
    task_id, columns = new_row(task, args, options)
    if using is None:
        using = open_database(columns["name"]) or DEFAULT_DB_ALIAS
        if using != DEFAULT_DB_ALIAS and using not in _configured():
            raise BadRequest(
                f"task {columns['name']} is submitted in a transaction of {using!r}, which may have no relay",
                hint=f"pass using={using!r} if a node relays its outbox, or else using={DEFAULT_DB_ALIAS!r}",
            )
    _insert(task, columns, using)
    return task_id


def relay(app: "App", using: str = DEFAULT_DB_ALIAS, *, name: str = "") -> None:
    """Let each node with `app` hand the rows to the cluster. `fdn.django.worker` does so for its backends.

    Args:
        app: The app of the nodes.
        using: The alias of the database. A later call replaces the app's relay of this database.
        name: The name of the outbox in problems, by default that of the database.

    Raises:
        ConfigError: A node already runs with the app.
    """
    app._check_unused("the relay of an outbox")
    name = name or str(connections.settings[using]["NAME"])
    execute = functools.partial(_execute, using)
    app.outboxes[:] = [it for it in app.outboxes if not _reads(it, using)]
    app.outboxes.append(OutboxTable(name, execute, connections[using].vendor))


def rows(using: str = DEFAULT_DB_ALIAS) -> Any:
    """Return the `QuerySet` of a database's outbox. A row that the cluster has refused has an `error`."""
    if not installed.is_installed(__name__):
        raise ImproperlyConfigured(f'the outbox needs "{__name__}" in INSTALLED_APPS, and a migration')
    return installed.get_model("fdn_outbox", "OutboxTask").objects.using(using)


def _configured() -> list[str]:
    """Return the databases that `TASKS` gives an outbox. It is read directly, because Django's tasks may be absent."""
    entries = [it for it in getattr(settings, "TASKS", {}).values() if _is_own(it)]
    return sorted({alias for it in entries for alias in outboxes_of(it.get("OPTIONS", {}))})


def _is_own(entry: dict[str, Any]) -> bool:
    return entry.get("BACKEND", "").startswith("fdn.django.") or "OUTBOX" in entry.get("OPTIONS", {})


def _insert(task: Callable[..., Any] | str, columns: dict[str, Any], using: str) -> None:
    """Insert a row. Under `eager_tasks`, the commit takes the place of the relay."""
    rows(using).create(**columns)
    ports = getattr(imported("fdn.services.tasks.face.api"), "eager_ports", [])

    def run_eagerly() -> None:
        if ports and rows(using).filter(token=columns["token"]).delete()[0]:
            ports[-1].store(task, read_task(columns["task"]))

    if ports and connections[using].in_atomic_block:
        transaction.on_commit(run_eagerly, using)
    elif ports and connections[using].get_autocommit():
        run_eagerly()


def _reads(table: OutboxTable, using: str) -> bool:
    """Return whether `relay` has declared a table for this database."""
    return isinstance(table.execute, functools.partial) and table.execute.args == (using,)


def _execute(using: str, statement: str, values: Sequence[Any]) -> Sequence[Sequence[Any]]:
    connection = connections[using]
    try:
        with connection.cursor() as cursor:
            cursor.execute(statement, values or None)
            found: Sequence[Sequence[Any]] = cursor.fetchall() if cursor.description else []
        if not connection.get_autocommit():
            connection.commit()
    except Exception:
        connection.close()  # the next statement connects anew
        raise
    connection.queries_log.clear()  # it grows under `DEBUG`
    return found
