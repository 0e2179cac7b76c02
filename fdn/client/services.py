"""Builds a client's service from a function, a class or an instance, with the options of `fdn.App.service`.

A client imports this module at its first `serve`.
"""

import asyncio
import concurrent.futures
import functools
import inspect
import queue
import threading
import weakref
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final

from fdn.client.client_operations import FOREVER, Steps
from fdn.client.handler_places import HandlerPlace, is_plain
from fdn.client.handlers import Handler
from fdn.client.serving import ServedName
from fdn.client.signals import Wait
from fdn.errors import ConfigError, Error
from fdn.handlers.injection import Construction, inject
from fdn.handlers.pool_options import service_timeout_s
from fdn.handlers.targets import handlers_of, is_idempotent, short_name, unlimited_error
from fdn.messages.retries_argument import valid_retries
from fdn.registry.check import Check, CheckSpec, checks_of
from fdn.registry.description import ServiceDescription

__all__ = ("BLOCKING_CONCURRENCY", "ServiceOffer", "check_obstacles", "make_service")

_CONCURRENCY: Final = 64  # a node's default `calls.concurrency`
BLOCKING_CONCURRENCY: Final = 8  # each run has a thread
# The options that an older node would ignore, with their defaults.
_INSTANCE_OPTIONS: Final[dict[str, Any]] = {
    "methods": [],
    "labels": {},
    "weight": 1,
    "endpoint": "",
    "mailbox_max": None,
}


class _OneThread:
    """The thread of a blocking client's service with `threads=1`, for drivers such as SQLite that are bound to it."""

    def __init__(self, name: str) -> None:
        self._jobs: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self.submit = self._jobs.put
        threading.Thread(target=self._work, args=(self._jobs,), name=name, daemon=True).start()
        weakref.finalize(self, self._jobs.put, None).atexit = False

    def call(self, function: Callable[[], Any]) -> Any:
        outcome: concurrent.futures.Future[Any] = concurrent.futures.Future()

        def run() -> None:
            try:
                outcome.set_result(function())
            except BaseException as error:
                outcome.set_exception(error)

        self.submit(run)
        return outcome.result()

    @staticmethod
    def _work(jobs: queue.SimpleQueue[Callable[[], object] | None]) -> None:
        while (job := jobs.get()) is not None:
            job()
            del job  # it refers to the service, whose end lets this thread end


class ServiceOffer:
    """A service that is built, and not yet offered."""

    def __init__(self, client: Any, service: ServedName, target: Any, checks: Sequence[Check]) -> None:
        self.service = service
        self._client = client
        self._target = target
        self._checks = checks

    def steps(self) -> Steps[ServedName]:
        """Run the first health checks, offer the service, and return it when the node has accepted it."""
        client, service = self._client, self.service
        try:
            if self._checks:
                from fdn.client.service_checks import ServiceChecks

                checks = ServiceChecks(client, service, self._checks)
                while not checks.have_begun and service.error is None:
                    yield Wait(service.signal, FOREVER)
            if service.error is None:
                yield from client._noting(client._operations.offer(service), service.title, self._target)
        except BaseException as error:
            client._core.receivers.withdraw(service, error if isinstance(error, Error) else None)
            raise
        return service


def make_service(
    client: Any,
    name: str,
    target: Any,
    *,
    version: str,
    capabilities: Collection[str],
    concurrency: int | None,
    mailbox_max: int | None,
    threads: int,
    labels: Mapping[str, str] | None,
    weight: int,
    endpoint: str,
    checks: Sequence[CheckSpec],
    retries: int | None,
    handler_timeout: Any,
    is_declared: bool = False,
) -> ServiceOffer:
    """Validate a service, and instantiate its class.

    Args:
        is_declared: Whether an app has declared it. A callable object then serves its public methods, as on a node.

    Raises:
        ConfigError: The target or an option is invalid.
    """
    description, parsed_checks = ServiceDescription(name, labels or {}, weight, endpoint), checks_of(name, checks)
    client._refuse_member_work(check_obstacles(name, parsed_checks))
    timeout_s = service_timeout_s(name, handler_timeout)
    valid_retries(retries)
    for field, value, least in (
        ("concurrency", concurrency, 1),
        ("mailbox_max", mailbox_max, 1),
        ("threads", threads, 0),
    ):
        if value is not None and value < least:
            raise ConfigError(f"service {name!r}: {field}={value}; expected at least {least}")
    slots = concurrency or (threads or BLOCKING_CONCURRENCY if client._BLOCKS else _CONCURRENCY)
    place = HandlerPlace(client, "service", name, min(threads, slots), timeout_s, slots)
    bound = inject(target, place.injectables, builds=False)
    built, arguments = bound if isinstance(bound, Construction) else (bound, {})
    is_function = callable(built) and not (inspect.isclass(built) or is_declared)
    own_thread = _OneThread(f"fdn-{name}") if client._BLOCKS and threads == 1 else None
    if own_thread is not None and inspect.isclass(built):
        built = own_thread.call(functools.partial(built, **arguments))
    functions = {name: built} if is_function else handlers_of(name, built, arguments, place.only_thread)
    plain = [full for full, function in functions.items() if is_plain(function)]
    if len(plain) == len(functions):
        if timeout_s is not None and not (threads or client._BLOCKS or is_function):
            raise unlimited_error(name)
        slots = min(threads or slots, slots)  # so that callers see the true capacity
    handlers = _handlers(client, name, functions, functools.partial(place.wrap, has_client=bound is not target))
    only = handlers.pop(name, None)
    service = ServedName(
        name,
        client._run_now(client._core.new_number) if client._BLOCKS else client._core.new_number(),
        version=str(version or ""),
        capabilities=tuple(map(str, filter(None, capabilities))),
        concurrency=slots,
        takes_items=only is not None and only.takes_items,
        handler=only,
        methods=handlers,
    )
    service.retries = retries
    service.own_thread = own_thread
    service.chains_casts = not (retries or client._BLOCKS) and all(
        it.is_async and not it.is_generator for it in (handlers.values() if only is None else [only])
    )
    options = {
        "methods": [short_name(name, full) for full in handlers],
        "labels": dict(description.labels),
        "weight": description.weight,
        "endpoint": description.endpoint,
        "mailbox_max": mailbox_max,
    }
    stated = {key: value for key, value in options.items() if value != _INSTANCE_OPTIONS[key]}
    service.needs_instances = [*stated, *(["checks"] if parsed_checks else [])]
    service.offer_body |= {**stated, "retries": 0}  # the client reruns a failed cast itself
    if idempotent := [short_name(name, full) for full, function in functions.items() if is_idempotent(function)]:
        service.offer_body["idempotent"] = idempotent
    if not client._BLOCKS and threads <= 1:
        service.serial_targets = plain
        service.cast_turn = asyncio.Lock()
    return ServiceOffer(client, service, target, parsed_checks)


def check_obstacles(name: str, checks: Sequence[Check]) -> list[str]:
    """Describe the checks that only a member can run. A heartbeat needs `node.registry`."""
    return [f"the heartbeat check of the service {name}" for it in checks if it.scheme == "heartbeat"]


def _handlers(
    client: Any, name: str, functions: Mapping[str, Callable[..., Any]], wrap: Callable[..., Any]
) -> dict[str, Handler]:
    handlers = {}
    for full, function in functions.items():
        handler = handlers[full] = Handler(
            full, function, client._receiver(), client._core.may_note, functools.partial(wrap, full), client._dispatch
        )
        if client._BLOCKS and handler.is_async:
            hint = "serve it with fdn.Client, pass an app to this client, or make it a `def`"
            raise ConfigError(f"handler {full} is an `async def`", hint=hint)
        if not client._BLOCKS and handler.takes_items and not handler.may_suspend:
            raise ConfigError(f"handler {full} takes a stream", hint="make it an `async def` with an AsyncIterator")
    errors = [it.config_error for it in handlers.values() if it.config_error is not None]
    if len(errors) == len(handlers):
        raise errors[0]
    for error in errors:  # such a method may be a local helper, and the other methods work
        client._run_now(client._core.notices.warn, f"{error}, or begin the method's name with _")
    return handlers
