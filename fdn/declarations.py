"""The declarations of an app, as data. A node reads them when it starts; `fdn.app` adds the decorators and `run`."""

import dataclasses
import inspect
import logging
import os
import sys
import weakref
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Any, ClassVar, Final

import msgspec

from fdn.errors import ConfigError
from fdn.events.handler_options import OrderedBy
from fdn.messages.interceptors import Interceptor
from fdn.messages.observers import Observer
from fdn.registry.check import Check
from fdn.registry.description import ServiceDescription
from fdn.runtime.clocks.schedule import Schedule
from fdn.settings import Settings
from fdn.settings.streams import StreamSettings

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

    from fdn.events.publications import DeclaredPublication, PayloadCheck
    from fdn.services.tasks.face.definition import TaskDefinition
    from fdn.workers.pool_limits import PoolLimits

__all__ = (
    "AppContents",
    "DeclaredService",
    "DeclaredSubscription",
    "DeclaredTimer",
    "import_declarations",
    "is_redefinition",
    "missing_name_error",
    "payload_check_of",
    "shared_tasks",
    "streams_of",
    "with_streams",
)

_log = logging.getLogger(__name__)


class DeclaredService(msgspec.Struct, frozen=True):
    """The arguments of one `@app.service`. An option that is None uses the node's setting."""

    name: str
    target: Any
    version: str
    capabilities: tuple[str, ...]
    concurrency: int | None
    mailbox_max: int | None
    threads: int
    description: ServiceDescription
    checks: tuple[Check, ...]
    retries: int | None = None
    pool: "PoolLimits | None" = None
    timeout_s: float | None = None


class DeclaredSubscription(msgspec.Struct, frozen=True):
    """The arguments of one `@app.subscribe`. An option that is None uses the node's setting."""

    pattern: str
    handler: Callable[..., Any]
    queue: str
    policy: str
    queue_max: int | None
    concurrency: int
    ordered_by: OrderedBy | None
    retries: int | None = None
    durability: dict[str, Any] | None = None  # the arguments `durable`, `since` and `backoff`
    pool: "PoolLimits | None" = None
    latest: bool = False


class DeclaredTimer(msgspec.Struct, frozen=True):
    """The arguments of one `@app.every`."""

    name: str
    handler: Callable[..., Any]
    schedule: Schedule
    jitter_s: float
    at_once: bool
    singleton: bool = False
    catch_up: bool = True
    origin: str = ""  # the module and the app of a singleton timer with a default name


class AppContents:
    """The services, subscriptions, timers, lifespans and interceptors that an `App` declares."""

    _newest: "ClassVar[weakref.ref[AppContents]]"  # a shared task that runs without a node uses the hooks of this app

    def __init__(
        self, name: str = "app", *, interceptors: Sequence[Interceptor] = (), observers: Sequence[Observer] = ()
    ) -> None:
        self.name = name
        self.services: list[DeclaredService] = []
        self.subscriptions: list[DeclaredSubscription] = []
        self.publications: list[DeclaredPublication] = []
        self.streams: dict[str, StreamSettings] = {}
        # by stream: the declaring file, and the given options
        self._stream_origins: dict[str, tuple[str, Collection[str]]] = {}
        self.timers: list[DeclaredTimer] = []
        self.tasks: dict[str, TaskDefinition] = {}
        self.models: list[Any] = []  # the part `models` knows their classes
        self.children: list[Any] = []  # the part `supervision` knows their class
        self.actors: list[Any] = []  # the part `actors` knows their class
        self.outboxes: list[Any] = []  # the part `outbox` knows their class
        self.lifespans: list[Callable[[Any], AbstractAsyncContextManager[Any]]] = []
        self.interceptors = list(interceptors)
        self.observers = list(observers)
        self._importers: list[Callable[[], Sequence[AppContents]]] = []  # each returns the apps that it has found
        # nodes that have started with this app: name, pid, loop
        self._used_by: list[tuple[str, int, AbstractEventLoop]] = []
        AppContents._newest = weakref.ref(self)

    def __repr__(self) -> str:
        services, patterns = [each.name for each in self.services], [each.pattern for each in self.subscriptions]
        return f"<App {self.name!r} services={services} subscriptions={patterns} timers={len(self.timers)}>"

    def _import_declarations(self) -> "list[AppContents]":
        """Run the deferred imports of this app, and add the shared tasks to it.

        Returns:
            The apps on which the imported modules have declared tasks.

        Raises:
            ConfigError: A task of this app has the name of a shared task.
        """
        found = [app for importer in self._importers for app in importer()]
        for name, task in shared_tasks.tasks.items():
            known = self.tasks.get(name, task)
            # No conflict if both are one function, or if `known` is itself an earlier shared task.
            if known.function is not task.function and known.app != task.app:
                hint = f"give one of them a name=: {known.origin}, or {task.origin}"
                raise ConfigError(f"the task {name!r} of the app {self.name!r} is also a shared task", hint=hint)
            self.tasks[name] = task
        return found

    def _mark_in_use(self, node: str, loop: "AbstractEventLoop") -> Callable[[], Awaitable[None]]:
        """Record that `node` runs this app, and return the function that removes the record.

        Meanwhile, the app refuses further declarations, because the node would never see them.
        """
        user = (node, os.getpid(), loop)

        async def release() -> None:
            self._used_by.remove(user)

        self._used_by.append(user)
        return release

    def _check_unused(self, what: str, instead: str = "") -> None:
        """Raise `ConfigError` if a running node uses this app, so that the declaration `what` comes too late."""
        if nodes := self._running_nodes():
            raise ConfigError(
                f"{what} is declared too late: node {nodes[0]} has already started with the app {self.name!r}",
                hint="declare it before the start, or stop that node first" + (instead and f", or {instead}"),
            )

    def _running_nodes(self) -> list[str]:
        """Return the nodes that run with this app. A node does not survive a fork or the end of its loop."""
        return [node for node, pid, loop in self._used_by if pid == os.getpid() and not loop.is_closed()]


shared_tasks: Final = AppContents("fdn.shared_task")  # every app includes these tasks


def import_declarations(apps: Sequence[AppContents]) -> None:
    """Run the deferred imports of a node's apps, and log the discovered tasks that this node will not run.

    An app that discovers tasks itself belongs to another kind of worker, so its tasks are not logged.
    """
    for found in dict.fromkeys([it for app in apps for it in app._import_declarations()]):
        unserved = [name for name in found.tasks if not any(name in app.tasks for app in apps)]
        if unserved and not found._importers:
            _log.warning(
                "note: this node does not run %s, because they belong to the app %r; "
                "declare them with @fdn.shared_task, or give that app to a node",
                ", ".join(found.tasks[name].origin for name in unserved),
                found.name,
            )


def payload_check_of(apps: Sequence[AppContents]) -> "PayloadCheck | None":
    """Return the check for the events that the apps declare, or None if they declare none.

    Raises:
        ConfigError: Two apps declare different types for one subject.
    """
    if not (publications := [it for app in apps for it in app.publications]):
        return None
    from fdn.events.publications import PayloadCheck  # imported lazily, because many apps declare no event

    return PayloadCheck(publications)


def streams_of(apps: Sequence[AppContents], settings: Settings) -> dict[str, dict[str, dict[str, Any]]]:
    """Return the declared subjects and options, by stream and app. Streams that `settings` defines are left out.

    Raises:
        ConfigError: Two apps with one name declare a stream differently.
    """
    streams: dict[str, dict[str, dict[str, Any]]] = {}
    for app in apps:
        for name, stream in app.streams.items():
            if name in settings.streams:
                continue
            values = dataclasses.asdict(stream)
            # Only the options that the app has stated are merged. Without a record of them, all count as stated.
            file, stated = app._stream_origins.get(name, ("", values))
            # Many programs use these two default names, so the file name tells their apps apart.
            declarer = f"{app.name} in {file}" if app.name in ("app", "__main__") else app.name
            by_app = streams.setdefault(name, {})
            if declarer in by_app and StreamSettings(**by_app[declarer]) != stream:
                hint = "give each app a name of its own, or equal arguments"
                raise ConfigError(f"two apps declare the stream {name} differently, and share a name", hint=hint)
            by_app[declarer] = _merge_stream_options(
                name, by_app.get(declarer, {}), {key: values[key] for key in stated}
            )
    return streams


def with_streams(settings: Settings, apps: Sequence[AppContents]) -> Settings:
    """Return `settings` with the streams that `apps` declare.

    Raises:
        ConfigError: Two apps state different values for one option.
    """
    declared = streams_of(apps, settings)
    streams = {
        name: StreamSettings(**_merge_stream_options(name, *by_app.values())) for name, by_app in declared.items()
    }
    return dataclasses.replace(settings, streams={**streams, **settings.streams}) if streams else settings


def _merge_stream_options(name: str, *declarations: Mapping[str, Any]) -> dict[str, Any]:
    """Merge the declarations of one stream. Subjects are combined, and other options must agree."""
    combined: dict[str, Any] = {"subjects": ()}
    for key, value in (item for it in declarations for item in it.items()):
        if key == "subjects":
            combined[key] = tuple(dict.fromkeys((*combined[key], *value)))
        elif combined.setdefault(key, value) != value:
            raise ConfigError(
                f"two apps declare the stream {name} differently: {key}={combined[key]} and {key}={value}",
                hint="state the option in one app, or with equal values",
            )
    return combined


def is_redefinition(old: Any, new: Any) -> bool:
    """Return whether `new` redefines `old` at the top level of a notebook or an interactive session."""
    if old is new or not all(inspect.isclass(it) or inspect.isfunction(it) for it in (old, new)):
        return False
    one, other = (getattr(inspect.unwrap(it), "__code__", None) for it in (old, new))
    if one and one is other:
        return False  # one `def`, executed twice by a loop
    if one and other and one.co_filename == other.co_filename and one.co_firstlineno != other.co_firstlineno:
        return False  # two different functions in one cell
    # An interactive module has no file. A throwaway name (`_`), a lambda or a local function (`<`) never counts.
    name, is_interactive = new.__qualname__, not hasattr(sys.modules.get(new.__module__), "__file__")
    return (
        is_interactive
        and (old.__module__, old.__qualname__) == (new.__module__, name)
        and name != "_"
        and "<" not in name
    )


def missing_name_error(decorator: str, example: str, given: object) -> ConfigError:
    """Return the error for a decorator without parentheses, which gets the function instead of a name."""
    return ConfigError(f"App.{decorator}({given!r}): expected a string", hint=f'such as @app.{decorator}("{example}")')
