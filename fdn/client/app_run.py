"""Runs an app on `fdn.Client`, in a node's order.

The start connects, enters the lifespans, builds the services, runs their first checks, and then offers everything.
The close drains the handlers, exits the lifespans, and then disconnects.
"""

import asyncio
import contextvars
import logging
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final, cast

import msgspec

from fdn.client.client_methods import DeclaredHandler
from fdn.client.codec import Encoded
from fdn.client.services import ServiceOffer, check_obstacles, make_service
from fdn.client.serving import too_old_error
from fdn.declarations import AppContents, DeclaredService, DeclaredSubscription, import_declarations, payload_check_of
from fdn.errors import ConfigError, Error
from fdn.lifespans import Lifespans
from fdn.parts import TASK_WORKER, resolve
from fdn.runner.function_runner import Runner
from fdn.scopes.background import done_within, run_all, start_task, stop_task
from fdn.scopes.context import scope_var

__all__ = ("AppRun", "accept_app")

_log = logging.getLogger(__name__)
_LEAVE_S: Final = 5.0  # a node's default `stop_timeout_s`


def accept_app(client: Any, app: object) -> None:
    """Raise `ConfigError` unless a client can run all of `app`. Make the client check the app's declared events."""
    if not isinstance(app, AppContents):
        raise ConfigError(f"Client(app={app!r}): expected an fdn.App")
    import_declarations([app])
    Runner(app.interceptors)  # refuses an invalid hook
    client._refuse_member_work(list(_obstacles(app)))
    if (declared := payload_check_of([app])) is not None:
        # The blocking form encodes an event that it defers.
        client._check_event = lambda subject, it: declared.check(
            subject, msgspec.Raw(it) if type(it) is Encoded else it
        )


def _obstacles(app: AppContents) -> Iterator[str]:
    """Describe the declarations that only a member can run."""
    for service in app.services:
        if service.pool is not None:
            yield f"processes= of the service {service.name}"
        yield from check_obstacles(service.name, service.checks)
    for subscription in app.subscriptions:
        if subscription.pool is not None and subscription.pool.processes:
            yield f"processes= of the subscription to {subscription.pattern}"
    for name, task in app.tasks.items():
        if obstacle := resolve(TASK_WORKER).obstacle_of(task):
            yield f"the task {name}, which {obstacle}"
    yield from (f"the stream {name}" for name in app.streams)
    yield from (f"the observer {type(it).__name__}" for it in app.observers)
    named = {
        "timer": app.timers,
        "actor": app.actors,
        "child": app.children,
        "model": app.models,
        "outbox": app.outboxes,
    }
    for kind, declarations in named.items():
        yield from (f"the {kind} {getattr(it, 'name', '')}".rstrip() for it in declarations)


class AppRun:
    """One run of an app, from `connect` to `close`.

    Attributes:
        held: The services that wait for the end of the lifespans' set-up; None afterwards.
    """

    def __init__(self, client: Any, app: AppContents) -> None:
        self.held: list[ServiceOffer] | None = []
        self._client = client
        self._app = app
        self._lifespans = Lifespans([app], client, self._on_lifespan_failed)
        self._starting: asyncio.Task[None] | None = None
        self._release: Callable[[], Awaitable[None]] | None = None

    @property
    def failure(self) -> Error | None:
        """The error of a lifespan that has ended by itself, or None."""
        return self._lifespans.failure

    async def start(self, connect: Callable[[], Awaitable[None]]) -> None:
        """Connect, and start the app. The caller closes the client after an error."""
        # The handlers must not inherit a trace or deadline from the code that starts them.
        context = contextvars.copy_context()
        context.run(scope_var.set, None)
        self._starting = starting = start_task(self._start(connect), name="fdn-client-start", context=context)
        try:
            await asyncio.wait([starting])
        finally:
            await self.abort_start()
        if starting.cancelled():
            raise self.failure or Error("this client was closed while it started", hint="connect it again")
        starting.result()

    async def abort_start(self) -> None:
        """Cancel a start that is in progress."""
        if self._starting is not None and not self._starting.done():
            await stop_task(self._starting)

    async def leave(self) -> None:
        """Exit the lifespans. The handlers have finished."""
        for offer in self.held or ():  # the start has failed
            self._client._core.receivers.withdraw(offer.service)
        if (release := self._release) is not None:
            self._release = None
            await release()
        if asyncio.current_task() is self._lifespans._task:  # a lifespan closes its own client
            self._lifespans._should_exit.set()
        elif not await done_within(_LEAVE_S, self._lifespans.leave()):
            _log.error("a lifespan did not exit within %g s", _LEAVE_S)

    async def _start(self, connect: Callable[[], Awaitable[None]]) -> None:
        client, app = self._client, self._app
        accept_app(client, app)
        await connect()
        client._loop_end.register(client._bind())
        if app.services:
            await client._run_steps(client._operations.wait_sendable("data", client._operations.deadline_at(None)))
            self._check_node()
        if self._lifespans:
            await self._lifespans.enter()
            accept_app(client, app)  # a lifespan may have declared more
        offers = [self._make(it) for it in app.services]
        offers += self.held or ()
        self.held = None
        self._release = app._mark_in_use(client.name, asyncio.get_running_loop())
        for subscription in app.subscriptions:
            await self._subscribe(subscription)
        await run_all(client._run_steps(it.steps()) for it in offers)
        for task_definition in app.tasks.values():
            await client.work(task_definition.function)

    def _check_node(self) -> None:
        """Raise before the lifespans if the node would ignore a part of a service."""
        connection = self._client._core.connection
        for it in () if "instances" in connection.links["data"].features else self._app.services:
            described = it.description
            options = {
                "methods": isinstance(it.target, type) or not callable(it.target),
                "labels": described.labels,
                "weight": described.weight != 1,
                "endpoint": described.endpoint,
                "mailbox_max": it.mailbox_max,
                "checks": it.checks,
            }
            if stated := [name for name, value in options.items() if value]:
                raise too_old_error(connection.endpoint, it.name, stated)

    def _make(self, service: DeclaredService) -> ServiceOffer:
        return make_service(
            self._client,
            service.name,
            service.target,
            version=service.version,
            capabilities=service.capabilities,
            concurrency=service.concurrency,
            mailbox_max=service.mailbox_max,
            threads=service.threads,
            labels=service.description.labels,
            weight=service.description.weight,
            endpoint=service.description.endpoint,
            checks=service.checks,
            retries=service.retries,
            handler_timeout=service.timeout_s,
            is_declared=True,
        )

    async def _subscribe(self, it: DeclaredSubscription) -> None:
        options: dict[str, Any] = {"queue": it.queue, "concurrency": it.concurrency, "ordered_by": it.ordered_by}
        options |= {"retries": it.retries, "latest": it.latest, **(it.durability or {})}
        options |= {"policy": it.policy, "queue_max": it.queue_max}
        if it.pool is not None:
            options |= {"threads": it.pool.threads, "handler_timeout": it.pool.timeout}
        await self._client.subscribe(it.pattern, cast("Any", DeclaredHandler(it.handler)), **options)

    def _on_lifespan_failed(self) -> None:
        contextvars.Context().run(self._client._in_background, self._client.close)
