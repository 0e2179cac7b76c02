"""An app: services, subscriptions, timers and a lifespan, declared before a node exists."""

import contextlib
import inspect
import math
import re
import sys
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import PurePath
from typing import TYPE_CHECKING, Any, Final, TypeVar

from fdn.assembly.declaration_checks import check_service, check_subscription, check_timer
from fdn.declarations import (
    AppContents,
    DeclaredService,
    DeclaredSubscription,
    DeclaredTimer,
    is_redefinition,
    missing_name_error,
)
from fdn.errors import ConfigError
from fdn.events.handler_options import OrderedBy, check_latest, limited_handler
from fdn.events.subscriptions import policy_of
from fdn.handlers.pool_options import mark_service, service_pool_limits, service_timeout_s, subscription_pool_limits
from fdn.handlers.services import valid_name
from fdn.messages.retries_argument import valid_retries
from fdn.messages.subject_matching import valid_queue, valid_subscription
from fdn.registry.check import CheckSpec, checks_of
from fdn.registry.description import ServiceDescription
from fdn.runner.django_imports import import_web_modules
from fdn.runner.origins import origin_of
from fdn.runtime.clocks.schedule import Interval, Schedule
from fdn.settings.streams import checked_stream
from fdn.system_requests.api_variants import add_decorators
from fdn.values import annotations
from fdn.values.durations import Duration, to_seconds

# `AppDecorators` only types the methods that `add_decorators` attaches at the end of this module.
if TYPE_CHECKING:
    from fdn.face_types import AppDecorators
    from fdn.node import Node
    from fdn.services.streams.consumers.moments import Moment
else:
    AppDecorators = object

__all__ = ("App", "DeclaredService", "DeclaredSubscription", "DeclaredTimer")

_TIMER_NAME: Final = re.compile(r"[\w.:<>-]{0,200}")  # a qualified name may hold `<locals>`
T = TypeVar("T")
H = TypeVar("H", bound=Callable[..., Any])
L = TypeVar("L", bound=Callable[["Node"], AbstractAsyncContextManager[Any] | AsyncIterator[Any]])


class App(AppContents, AppDecorators):
    """A group of services, subscriptions, timers and lifespans.

    Run it with `fdn.Node(app)`, `app.run()` or `fdn run MODULE:APP`.

    A decorator raises `ConfigError` if its declaration cannot work, or if a node already runs with this app. In a
    notebook, running a cell again replaces its services, subscriptions and timers.

    Args:
        name: A human-readable name.
        observers: See every message of a node with this app begin and end.
        interceptors: Middleware around every send and handler of the node, including other apps. The node's own
            interceptors are outermost, then each app's in order.

    Attributes:
        name: The app's name.
        services: The declared services.
        subscriptions: The declared subscriptions.
        publications: The events that the app declares with `publishes`.
        streams: The declared durable streams, by name.
        timers: The declared timers.
        tasks: The declared tasks, by name.
        models: The declared models and votes.
        children: The declared functions that supervisors can start.
        actors: The declared actor classes.
        outboxes: The databases whose outboxes the nodes relay.
        lifespans: The declared lifespans.
        interceptors: The app's interceptors.
        observers: The app's observers.
    """

    def service(
        self,
        name: str,
        *,
        version: str = "",
        capabilities: Collection[str] = (),
        concurrency: int | None = None,
        mailbox_max: int | None = None,
        threads: int = 0,
        labels: Mapping[str, str] | None = None,
        weight: int = 1,
        endpoint: str = "",
        checks: Sequence[CheckSpec] = (),
        retries: int | None = None,
        processes: int | str = 0,
        memory: int | str | None = None,
        recycle_after: int | None = None,
        timeout: Duration | None = None,
        handler_timeout: Duration | None = None,
    ) -> Callable[[T], T]:
        """Declare a service. Callers reach a class's public methods as `name.method`, and a function as `name`.

        The return value is the reply. An `async def` runs on worker tasks. A plain `def` runs on the event loop; set
        `threads` if it blocks, and `processes` if it computes.

        Args:
            name: Dotted name, unique on the node.
            version: The version of the service.
            capabilities: Capabilities that callers can select with `match`.
            concurrency: The maximum number of concurrent calls. None uses `calls.concurrency`.
            mailbox_max: The maximum number of waiting calls. Further calls fail with `Overloaded`. None uses
                `calls.mailbox_max`.
            threads: The number of threads for plain `def` handlers.
            labels: Labels that callers can select with `match`, such as `{"zone": "eu"}`.
            weight: The load balancing weight, from 1 to 1000.
            endpoint: The service's own `host:port`, for consumers outside fdn.
            checks: Health checks, as `fdn.Check` objects, strings or functions.
            retries: How often the handler of a cast runs again after it has raised. None is 5 for an at-least-once
                cast, and otherwise 0. Calls use their caller's `retry`.
            processes: The number of worker processes that run the handlers, or "auto" for one on each core. Each
                process has its own instance of a class. See docs/how-to/use-all-cores.md.
            memory: The limit of a worker process's memory, such as "512MiB". A call beyond it raises `WorkerDied`.
            recycle_after: The number of calls after which a worker process is replaced.
            timeout: The time limit of a call in a worker process. A call beyond it raises `WorkerTimeout`.
            handler_timeout: The time limit of one run in any place, for calls and casts. A run beyond it fails with
                `WorkerTimeout`. A plain `def` needs `threads` or `processes`. See docs/how-to/slow-receivers.md.

        Raises:
            ConfigError: The name is invalid or reserved, or an option is invalid.
        """
        if not isinstance(name, str):
            raise missing_name_error("service", "hello", name)
        valid_name(name)
        description = ServiceDescription(name, labels or {}, weight, endpoint)
        parsed_checks = checks_of(name, checks)
        pool = service_pool_limits(name, processes, threads, timeout, memory, recycle_after, handler_timeout)
        limit_s = service_timeout_s(name, handler_timeout)

        def declare(target: T) -> T:
            valid_retries(retries)
            service = DeclaredService(
                name,
                target,
                version,
                tuple(capabilities),
                concurrency,
                mailbox_max,
                threads,
                description,
                parsed_checks,
                retries,
                pool,
                limit_s,
            )
            self._check_unused(f"the service {name!r}", f"serve it with node.serve({name!r}, ...)")
            check_service(service)
            # Drop the older definition that a notebook cell replaces; any other service of this name is a duplicate.
            others = [it for it in self.services if it.name != name or not is_redefinition(it.target, target)]
            if any(it.name == name for it in others):
                raise ConfigError(
                    f"the app {self.name!r} declares the service {name!r} twice", hint="give each service its own name"
                )
            self.services[:] = [*others, service]
            mark_service(target, name)
            return target

        return declare

    def subscribe(
        self,
        pattern: str,
        *,
        queue: str = "",
        policy: str = "wait",
        queue_max: int | None = None,
        concurrency: int = 1,
        ordered_by: OrderedBy | None = None,
        retries: int | None = None,
        durable: str = "",
        since: "Moment | None" = None,
        backoff: Duration | None = None,
        processes: int | str = 0,
        threads: int = 0,
        memory: int | str | None = None,
        recycle_after: int | None = None,
        handler_timeout: Duration | None = None,
        latest: bool = False,
    ) -> Callable[[H], H]:
        """Declare a handler for the events of a subject or pattern. `fdn.Node.subscribe` describes the options.

        The handler's annotation gives the payload type. `fdn.Context.target` holds the subject. With `durable`, the
        node starts even if the stream does not exist yet; the subscription logs a warning and waits.

        Raises:
            ConfigError: The pattern, the consumer group or the policy is invalid.
        """
        if not isinstance(pattern, str):
            raise missing_name_error("subscribe", "orders.*", pattern)
        valid_subscription(pattern)
        queue = valid_queue(queue)
        # Called only to raise `ConfigError` for an unknown policy.
        policy_of(policy)
        check_latest(latest, is_durable=bool(durable))

        def declare(handler: H) -> H:
            valid_retries(retries)
            is_durable = durable or since is not None or backoff is not None
            durability = {"durable": durable, "since": since, "backoff": backoff} if is_durable else None
            pool = subscription_pool_limits(
                pattern, handler, processes, threads, handler_timeout, memory, recycle_after
            )
            # With a pool, the default concurrency of 1 becomes the pool's size.
            effective_concurrency = pool.size if pool and concurrency == 1 else concurrency
            # Without a pool, a wrapper enforces `handler_timeout`.
            run = handler if pool else limited_handler(pattern, handler, handler_timeout)
            subscription = DeclaredSubscription(
                pattern,
                run,
                queue,
                policy,
                queue_max,
                effective_concurrency,
                ordered_by,
                retries,
                durability,
                pool,
                latest,
            )
            self._check_unused(f"the handler of {pattern}", f"call node.subscribe({pattern!r}, handler)")
            check_subscription(subscription)
            others = [
                it for it in self.subscriptions if it.pattern != pattern or not is_redefinition(it.handler, handler)
            ]
            self.subscriptions[:] = [*others, subscription]
            return handler

        return declare

    def publishes(self, pattern: str, payload: object) -> None:
        """Declare the type of the events that this app publishes on a subject or pattern.

        ```python
        app.publishes("orders.*.created", Order)
        ```

        A node or client with this app then checks each event that it publishes on these subjects, after its
        interceptors. If a subscriber with this annotation would refuse the payload, `publish` raises `BadRequest` with
        the value's path, and sends nothing. An instance of a declared pydantic model or array class passes unread.

        `fdn schema` writes the type, and `fdn code breaks` compares it. Other subjects stay unchecked.

        Args:
            pattern: A subject, or a pattern with `*` and `>`.
            payload: Any annotation that a subscriber's parameter may have, such as a class or a union. None declares an
                event without a payload.

        Raises:
            ConfigError: The pattern or the type is invalid, or a subject of the pattern already has another type.
        """
        from fdn.events.publications import DeclaredPublication, refuse_conflicts  # many apps declare no event

        if not isinstance(pattern, str):
            raise ConfigError(f"App.publishes({pattern!r}): expected a string", hint='such as publishes("a.*", Order)')
        new = DeclaredPublication(valid_subscription(pattern), payload, sys._getframemodulename(1) or "__main__")
        self._check_unused(f"the event {pattern}")
        others = [it for it in self.publications if not is_redefinition(it.kind, new.kind) or it.pattern != pattern]
        refuse_conflicts(others, new)
        self.publications[:] = [*(it for it in others if it.pattern != pattern), new]

    def stream(
        self,
        name: str,
        subjects: str | Sequence[str],
        *,
        copies: int | None = None,
        keep: Duration | None = None,
        events_max: int | None = None,
        bytes_max: int | str | None = None,
        dedup_window: Duration | None = None,
    ) -> None:
        """Declare a durable stream. `fdn.StreamSettings` describes the options.

        A node with this app creates or updates the stream when it starts. It stores each event of these subjects, or
        raises an error. `[streams.NAME]` in the node's settings overrides this declaration.

        If apps with different names declare one stream, their subjects combine. An omitted option keeps its value. A
        start lowers no option of an existing stream: `fdn stream update` does.

        Raises:
            ConfigError: A value is invalid, or the app declares the stream twice.
        """
        options = {
            "copies": copies,
            "keep": keep,
            "events_max": events_max,
            "bytes_max": bytes_max,
            "dedup_window": dedup_window,
        }
        stated = {"subjects": subjects} | {key: it for key, it in options.items() if it is not None}
        stream = checked_stream(name, stated)
        self._check_unused(f"the stream {name}", "call node.streams.create")
        if self.streams.setdefault(name, stream) != stream:
            raise ConfigError(f"the app {self.name!r} declares the stream {name} twice", hint="keep one declaration")
        # Remember the caller's file name, and which options the declaration has stated.
        file = PurePath(sys._getframe(1).f_globals.get("__file__") or "a session").name
        self._stream_origins[name] = file, tuple(stated)

    def every(
        self,
        period: Duration | None = None,
        *,
        name: str = "",
        cron: str = "",
        timezone: str = "UTC",
        jitter: Duration = 0.0,
        at_once: bool = False,
        singleton: bool = False,
        catch_up: bool = True,
    ) -> Callable[[H], H]:
        """Declare a periodic timer that runs on every node with this app.

        The function may take `fdn.Node` and `fdn.Context` by annotation. A plain `def` runs on the event loop, and must
        not block. Runs never overlap: an overlapping run is skipped and counted. An exception is logged and counted,
        and the schedule continues. A stopping node finishes the current run within `drain_timeout_s`.

        Args:
            period: The duration between two starts. The first run follows one period after the node's start.
            name: The timer's name, which identifies a singleton timer in the cluster. The default is the function's
                qualified name. A node refuses to start if a running node has another singleton under that default.
            cron: A five-field cron expression instead of `period`, such as `*/5 * * * *`.
            timezone: The time zone of `cron`, such as `Europe/Berlin`.
            jitter: The maximum random delay of each run.
            at_once: Also run when the node starts.
            singleton: Run on exactly one node, which `fdn election ls` shows. A successor takes over
                `consensus.session_ttl_s` after a failure. Losing the majority cancels the current run.
            catch_up: With `singleton`, make up a run that an outage prevented or interrupted, once.

        Raises:
            ConfigError: `period`, `name`, `cron`, `timezone` or `jitter` is invalid.
        """
        if type(name) is not str or not _TIMER_NAME.fullmatch(name):
            raise ConfigError(f"name={name!r} is no name for a timer", hint="use up to 200 letters, digits and . : _ -")
        if singleton and at_once:
            raise ConfigError("at_once=True with singleton=True: no node leads at the start", hint="leave out at_once")
        # True if both are given, or neither.
        if (period is None) == (not cron):
            raise ConfigError(
                f"every(period={period!r}, cron={cron!r}): expected one of the two", hint='such as @app.every("30s")'
            )
        schedule: Schedule
        if period is None:
            from fdn.runtime.clocks.cron import Cron  # imported lazily, because few apps need its dependencies

            schedule = Cron(cron, timezone)
        else:
            if timezone != "UTC":
                raise ConfigError(f"timezone={timezone!r} is for cron; a period has none", hint="leave it out")
            schedule = Interval(to_seconds("period", period, error=ConfigError, longest=None))
        jitter_s = to_seconds("jitter", jitter, error=ConfigError, longest=None, required=True)
        if not 0 <= jitter_s < math.inf or (isinstance(schedule, Interval) and jitter_s >= schedule.period_s):
            raise ConfigError(f"jitter={jitter!r}: expected 0 or more, and less than the period of {period!r}")

        def declare(handler: H) -> H:
            chosen = name or str(getattr(handler, "__qualname__", handler))
            origin = origin_of(handler, self.name) if singleton and not name else ""
            timer = DeclaredTimer(chosen, handler, schedule, jitter_s, at_once, singleton, catch_up, origin)
            self._check_unused(f"the timer {chosen}")
            check_timer(timer)
            self.timers[:] = [*(it for it in self.timers if not is_redefinition(it.handler, handler)), timer]
            return handler

        return declare

    def lifespan(self, function: L) -> L:
        """Declare set-up and tear-down code: an async generator function with one `yield`.

        ```python
        @app.lifespan
        async def lifespan(node: fdn.Node) -> AsyncIterator[None]:
            async with database() as app.database:
                yield
        ```

        Set-up runs after the node joins and before it offers its services. An exception there aborts the start.
        Tear-down runs after the node drains.

        Lifespans start in declaration order, and end in reverse. They share one task, so task groups and timeouts may
        enclose the `yield`. A `contextlib.asynccontextmanager` function works too.

        Raises:
            ConfigError: `function` is a coroutine function or a plain generator, or does not take the node.
        """
        if inspect.iscoroutinefunction(function):
            raise ConfigError(
                f"lifespan {function.__qualname__} has no yield",
                hint="add a yield; the code after it runs when the node stops",
            )
        if inspect.isgeneratorfunction(function):
            raise ConfigError(f"lifespan {function.__qualname__} is a plain `def`", hint="write `async def`")
        with contextlib.suppress(ValueError):  # a C function has no signature
            signature = annotations.signature(function)
            try:
                signature.bind(None)
            except TypeError:
                raise ConfigError(
                    f"lifespan {function.__qualname__} takes {signature}", hint="expected one argument, the node"
                ) from None
        self._check_unused("a lifespan")
        is_generator = inspect.isasyncgenfunction(function)
        self.lifespans.append(contextlib.asynccontextmanager(function) if is_generator else function)  # type: ignore[arg-type]
        return function

    def run(self, **settings: Any) -> None:
        """Run a node with this app until Ctrl-C or SIGTERM. The first signal drains; the second exits at once.

        The node reads `FDN_*` variables and settings files, as `fdn run` does. Without a `data_dir`, a node with a name
        or a fixed port stores its data below `./fdn-data`.

        Args:
            **settings: The keyword arguments of `fdn.Node`, which override variables and files. With `settings=`, the
                node reads neither.

        Raises:
            SystemExit: The node could not start. The error is printed, and its code is the exit status.
        """
        from fdn.hosting.node_main import run  # imported lazily, so that declaring an app does not import the node

        # This does nothing unless the program has set Django up.
        import_web_modules()
        run(self, **settings)


# Attach the methods that the parts declare in `PartOf.decorators`. Each is imported at its first use.
add_decorators(App)
