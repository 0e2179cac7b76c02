"""The task backend of the web process: it stores Django's tasks in the cluster or the outbox, and reads results."""

import functools
import os
import secrets
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final, cast

import msgspec
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections, transaction
from django.utils import timezone

import fdn
import fdn.sync
from fdn.django import outbox
from fdn.django.project import declared, find_task, listed, name_of, queue_of, split_name
from fdn.django.results import (
    BaseBackend,
    TasksPackage,
    change,
    error_of,
    imported_packages,
    new_result,
    package_of,
    submitted,
    tasks,
)
from fdn.django.running import define
from fdn.django.transactions import open_database, outboxes_of
from fdn.parts import resolve
from fdn.receiving.on_threads import run_at_once
from fdn.services.outbox.outbox_table import columns_of, read_task
from fdn.services.tasks.face.api import eager_ports, store_task
from fdn.services.tasks.face.definition import TaskDefinition
from fdn.services.tasks.face.submission import new_task
from fdn.services.tasks.records import WorkflowExport
from fdn.services.tasks.requests import INLINE_BYTES_MAX
from fdn.values.type_notes import without_notes

__all__ = ("TaskBackend", "client")

_OPTIONS: Final = (
    "JOIN",
    "CLUSTER",
    "KEY_FILE",
    "ENQUEUE_ON_COMMIT",
    "OUTBOX",
    "MODULES",
    "WORKER_QUEUES",
    "TASK_DEFAULTS",
    "TASK_OPTIONS",
)
# Django's status for each state of an fdn task. Every other state is "READY".
_STATUSES: Final = {"running": "RUNNING", "succeeded": "SUCCESSFUL", "failed": "FAILED", "cancelled": "FAILED"}

# By process and options: Django makes a backend for each thread, and a client does not survive a fork.
_clients: dict[tuple[int, str], "fdn.sync.Client"] = {}
_clients_lock: Final = threading.Lock()


def client(backend: str = "default") -> "fdn.sync.Client":
    """Return this process's client of the cluster that an entry of `TASKS` names. Do not close it."""
    return _client_of(tasks.task_backends[backend].options)


class TaskBackend(BaseBackend):  # type: ignore[misc]
    """Stores Django's tasks in an fdn cluster. `docs/how-to/django-tasks.md` describes the `OPTIONS`."""

    supports_defer = supports_async_task = supports_get_result = supports_priority = True

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        super().__init__(alias, params)
        if unknown := [name for name in self.options if name not in _OPTIONS]:
            raise ImproperlyConfigured(
                f"TASKS[{alias!r}] has the option {unknown[0]!r}; expected {', '.join(_OPTIONS)}"
            )
        self._definitions: dict[str, TaskDefinition] = {}

    @property
    def outbox(self) -> str:
        """The alias of the database whose outbox takes the tasks outside a transaction, or empty."""
        return self.outboxes[0] if self.options.get("OUTBOX") else ""

    @property
    def outboxes(self) -> list[str]:
        """The aliases of the databases whose outboxes take tasks."""
        return outboxes_of(self.options)

    @property
    def task_class(self) -> Any:
        """The class that `@task` instantiates."""
        return self._package.base.Task

    @functools.cached_property
    def _package(self) -> TasksPackage:
        """The package that has created this backend. Each creates its own."""
        packages = imported_packages()
        return next((it for it in packages if self in it.backends.all(initialized_only=True)), packages[0])

    def validate_task(self, task: Any) -> None:
        """Check a task, and remember it. Django calls this method for each `@task`."""
        package_of(task).base_backend.validate_task(self, task)
        declared.setdefault(task.module_path, task)

    def enqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Store a task. Inside a transaction, the task is a row of that database's outbox.

        Raises:
            ImproperlyConfigured: The transaction's database has no outbox, and `ENQUEUE_ON_COMMIT` is not set.
            BadRequest: Several databases have a transaction, and `OUTBOX` does not name exactly one of them.
                Or `using` has chosen another queue for a task with `per`, `unique` or `debounce`.
        """
        self.validate_task(task)
        result = new_result(task, secrets.token_hex(16), "READY", args, kwargs)
        name, definition = self._destination(result)
        if (at := task.run_after) is not None and timezone.is_naive(at):
            at = timezone.make_aware(at, timezone.get_default_timezone())
        options: dict[str, Any] = {"id": result.id, "at": at, "priority": int(task.priority) or None}
        # The call is encoded here, so that it has this moment's headers, and bad arguments raise before the commit.
        new = new_task(name, definition, result.args, result.kwargs, time.time, **options)
        function = name if definition is None else definition.function
        waits_for_commit = self.options.get("ENQUEUE_ON_COMMIT", True)
        database = open_database(name, self.options) if waits_for_commit else ""
        outboxes = self.outboxes
        if database and database not in outboxes and "ENQUEUE_ON_COMMIT" not in self.options:
            raise _no_outbox(self.alias, name, database)

        # `change` sets fields of the `TaskResult`, which is frozen.
        def announce() -> None:
            change(result, enqueued_at=timezone.now())
            package_of(task).signals.task_enqueued.send(type(self), task_result=result)

        def insert(using: str) -> None:
            outbox._insert(function, columns_of(name, new, result.id), using)
            if connections[using].in_atomic_block:
                transaction.on_commit(announce, using)
            else:
                announce()

        def store() -> None:
            if self.outbox:
                insert(self.outbox)
                return
            port = eager_ports[-1] if eager_ports else self._client._port
            # The result takes the id that the cluster returns, because `unique` or `debounce` may merge the call into
            # another.
            change(result, id=run_at_once(lambda: store_task(port, function, name, new, has_id=True)).id)
            announce()

        using = database or DEFAULT_DB_ALIAS
        if database in outboxes:
            insert(database)
        # Without a transaction of the program, the block is that of a `TestCase`.
        elif waits_for_commit and (database or not self.outbox) and connections[using].in_atomic_block:
            transaction.on_commit(store, using)
        else:
            store()
        return result

    def get_result(self, result_id: str) -> Any:
        """Return the `TaskResult` of an id, or raise `TaskResultDoesNotExist`."""
        # The outbox comes first, because a row is deleted only after the cluster has its task.
        for using in self.outboxes:
            if (row := outbox.rows(using).filter(token=str(result_id)).first()) is not None:
                return self._result_of_row(row)
        try:
            info = self._client.tasks.get(str(result_id))
        except fdn.NotFound, fdn.BadRequest:
            raise self._package.errors.TaskResultDoesNotExist(result_id) from None
        task = self._task_of(info.name, info.id, info.priority, info.start_at)
        times = {"enqueued_at": info.submitted_at, "started_at": info.started_at, "finished_at": info.finished_at}
        args, kwargs = info.args, info.kwargs
        if info.arguments_bytes > INLINE_BYTES_MAX:  # `info` omits the large ones
            stored = msgspec.msgpack.decode(self._client.tasks.run(info.name, info.id).export(), type=WorkflowExport)
            args, kwargs = msgspec.msgpack.decode(without_notes(stored.packed))
        result = new_result(task, info.id, _STATUSES.get(info.state, "READY"), args, kwargs, **times)
        # Django counts attempts by the length of `worker_ids`.
        result.worker_ids.extend([info.node] * info.attempts)
        if info.state == "succeeded":
            # `info` omits a large result, which must be fetched. An encoded None has one byte.
            is_large = info.result is None and info.result_bytes > 1
            # `tasks.run` returns a handle of the existing run; it starts nothing.
            value = self._client.tasks.run(info.name, info.id).result() if is_large else info.result
            change(result, _return_value=value)
        elif info.state == "cancelled":
            result.errors.append(error_of(task, "Cancelled", info.traceback or info.error))
        elif info.error:
            result.errors.append(error_of(task, info.error, info.traceback))
        return result

    def _destination(self, result: Any) -> tuple[str, TaskDefinition | None]:
        """Return the task's name in the cluster, and its definition, or None if the call or the options are invalid.

        As in Django, a call with wrong arguments is enqueued, and fails only when it runs.
        """
        path = result.task.module_path
        name = name_of(path, queue := queue_of(path, result.task.queue_name))
        if queue != result.task.queue_name:
            raise fdn.BadRequest(
                f"task {path} has per, unique or debounce, which compare the calls of one queue, {queue!r}",
                hint=f"omit queue_name={result.task.queue_name!r} from using(), or declare that queue in @task",
            )
        try:
            if name not in self._definitions:
                self._definitions[name] = define(path, self.alias, queue)
            self._definitions[name].signature.bind(result.args, result.kwargs)
        except fdn.BadRequest, fdn.ConfigError:
            return name, None
        return name, self._definitions[name]

    def _result_of_row(self, row: Any) -> Any:
        new = read_task(row.task)
        task = self._task_of(row.name, new.id, new.priority or 0, new.at)
        args, kwargs = msgspec.msgpack.decode(new.packed)
        result = new_result(task, new.id, "FAILED" if row.error else "READY", args, kwargs, enqueued_at=row.created_at)
        if row.error:
            result.errors.append(error_of(task, row.error))
        return result

    def _task_of(self, name: str, result_id: str, priority: int, start_at: float) -> Any:
        path, queue = split_name(name)
        if (task := find_task(path)) is None:
            raise self._package.errors.TaskResultDoesNotExist(
                f"{result_id} belongs to {path}, which is no task of this project"
            )
        return submitted(task, self.alias, queue, priority, start_at)

    @property
    def _client(self) -> "fdn.sync.Client":
        return _client_of(self.options)


def _no_outbox(backend: str, name: str, database: str) -> Exception:
    step = 'add "fdn.django.outbox" to INSTALLED_APPS'
    if database != DEFAULT_DB_ALIAS:
        step += f', list "{database}" in the option OUTBOX'
    return ImproperlyConfigured(  # type: ignore[no-any-return]
        f"task {name} is enqueued in a transaction of {database!r}, and would be lost if the cluster were away at the "
        f'commit; {step}, and migrate, or accept that with the option "ENQUEUE_ON_COMMIT": True of TASKS[{backend!r}]'
    )


def _client_of(options: Mapping[str, Any]) -> "fdn.sync.Client":
    join, cluster, key_file = given = [options.get(name) for name in ("JOIN", "CLUSTER", "KEY_FILE")]
    if not (join or os.environ.get("FDN_JOIN")) and (node := resolve("fdn.cli.process_port:process_node")()):
        return cast("fdn.sync.Client", node)  # a worker needs no address: its blocking node has the client's methods
    key = (os.getpid(), repr(given))
    with _clients_lock:
        if key not in _clients:
            chosen = {name: value for name, value in (("cluster", cluster), ("key_file", key_file)) if value}
            _clients[key] = fdn.sync.Client(*listed(join or ()), **chosen)
        return _clients[key]
