"""Services and their methods: a user's class or function, wrapped so that it can be called by name.

The constructors inspect each handler once, and precompute the flags by which the dispatcher chooses its fast paths. A
method runs in one of these ways:

- A plain `def` without threads or retries is `inline`. The dispatcher calls it at once, without the mailbox.
- Any other local method waits in the mailbox for a worker task of `fdn.handlers.worker_tasks`. With an `executor`, that
  task awaits a thread.
- A method with a `relay` is served by a client or another cluster. If its mailbox is a
  `fdn.forwarding.client_jobs.ClientJobs`, it `is_switched`: that mailbox forwards jobs without a task.

`fdn.handlers.dispatch` completes each method when it adds the service: it sets `workers` and `is_switched`. On a node
with interceptors, it also clears `inline`, `fast_decode` and `decode_run`.
"""

import asyncio
import contextvars
import functools
import inspect
import logging
import re
import types
from collections.abc import Callable, Collection, Coroutine
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeVar

from fdn.errors import ConfigError, raised_by_handler
from fdn.handlers.callees import callees_var
from fdn.handlers.injection import Construction
from fdn.handlers.targets import IDEMPOTENT_ATTRIBUTE, handlers_of, is_idempotent, short_name, unlimited_error
from fdn.handlers.worker_tasks import WorkerTasks
from fdn.messages.binding import Signature, signature_of
from fdn.messages.conflation import Series
from fdn.messages.offers import ClientOffer, Offer
from fdn.messages.payloads import is_async_handler
from fdn.messages.retries_argument import valid_retries
from fdn.runner.call_admission import CallAdmission
from fdn.runner.current_node import node_id_var
from fdn.runner.function_runner import Runner
from fdn.scopes.context import scope_var
from fdn.scopes.scope_blocks import note_stream_decorators
from fdn.scopes.submissions import UNAWAITED, set_submissions
from fdn.values.imported_modules import after_autoreload

if TYPE_CHECKING:
    from fdn.runner.function_executor import FunctionExecutor
from fdn.values.type_notes import always_note

__all__ = ("Method", "Relay", "Service", "ServiceCounts", "idempotent", "valid_name")

Relay = Callable[[Any], Coroutine[Any, Any, Any]]  # forwards a job to a client or another cluster
_log = logging.getLogger(__name__)
_NAME = re.compile(r"[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*")
_NAME_CHARACTERS_MAX = 200
F = TypeVar("F", bound=Callable[..., Any])


def idempotent(function: F) -> F:
    """Mark a handler as idempotent: safe to run twice for one call.

    A `Policy` hedges only idempotent calls (`hedge_after_s`). Its `retries` repeat a possibly executed call only if the
    handler is idempotent.

    ```python
    @app.service("stock")
    class Stock:
        @fdn.idempotent
        async def level(self, item: str) -> int: ...
    ```
    """
    setattr(function, IDEMPOTENT_ATTRIBUTE, True)
    return function


def valid_name(name: str) -> str:
    """Return `name` if it is a valid service name for an application.

    Raises:
        ConfigError: The name is not a dotted name, or lies in the reserved namespace `fdn`.
    """
    if len(name) > _NAME_CHARACTERS_MAX or not _NAME.fullmatch(name):
        raise ConfigError(
            f"service name {name!r} is not a name",
            hint=f"use a-z, A-Z, 0-9, - and _, in parts joined by dots, at most {_NAME_CHARACTERS_MAX} characters",
        )
    if name == "fdn" or name.startswith("fdn."):
        raise ConfigError(
            f"service name {name!r} is taken: fdn.* is the system's own", hint="choose another first part"
        )
    return name


@dataclass(slots=True)
class ServiceCounts:
    """Counters of one service since this node began to serve it."""

    calls: int = 0
    casts: int = 0
    failed: int = 0  # failed casts, and calls whose handler raised something that is not an `fdn.Error`
    expired: int = 0  # dropped or cancelled at their deadline
    cancelled: int = 0  # calls cancelled by the caller or by the loss of its node
    overloaded: int = 0  # refused or dropped at a full mailbox
    queued: int = 0  # waiting in the mailbox
    running: int = 0  # calls accepted and not replied to yet
    superseded: int = 0  # waiting casts that a newer cast with `latest=` has replaced


class Method:
    """One callable target of a service, with the precomputed facts that dispatch needs.

    Attributes:
        target: The full name, such as `math.add`.
        fresh_context: Makes the `contextvars` context for a handler that runs inline.
        function: The callable; a bound method for a class.
        signature: Decodes a body into the handler's arguments.
        inline: Whether it is a plain `def` without threads or retries. It then runs before the next message is
            dispatched.
        is_stream: Whether it is an async generator, whose reply is a stream.
        is_limited: Whether its runs have a time limit. Nothing can stop a plain `def` on the event loop.
        admission: Refuses the calls that cannot finish in time under overload.
        plain: Whether it is an `async def` without a context or request stream, whose coroutine needs no wrapper.
        fast_decode: Decodes the argument of a method that takes one argument and nothing else. None for other methods,
            and for a relayed method.
        decode_run: Decodes the arguments of several casts at once.
        idempotent: Whether it is marked as safe to run twice.
        relay: Forwards a job, undecoded, to the client or other cluster that serves the method. None for a local
            method.
        is_switched: Whether its relayed jobs begin without a task, and get a reply stream only when they need one.
        workers: The mailbox and worker tasks of its service. The dispatcher sets it.
    """

    __slots__ = (
        "__weakref__",
        "admission",
        "counts",
        "decode_run",
        "executor",
        "fast_decode",
        "fresh_context",
        "function",
        "has_streams",
        "idempotent",
        "inline",
        "is_coroutine",
        "is_limited",
        "is_stream",
        "is_switched",
        "plain",
        "relay",
        "service",
        "signature",
        "target",
        "workers",
    )

    def __init__(
        self, target: str, function: Callable[..., Any], service: "Service", relay: Relay | None = None
    ) -> None:
        if inspect.isgeneratorfunction(function):
            raise ConfigError(
                f"handler {target} is a generator; a streamed reply is an async generator",
                hint="make it `async def`, or leave the method out of the service by beginning its name with _",
            )
        self.target = target
        underlying = function.func if isinstance(function, functools.partial) else function
        self.idempotent = is_idempotent(function)
        note_stream_decorators(function)
        # fdn's own services ignore unknown arguments, because newer peers may add some.
        if relay is not None:
            self.signature: Signature = _relayed_signature()
        elif service.system and service.may_note is always_note and inspect.ismethod(function):
            self.signature = _system_signature(target, function.__func__)
        else:
            self.signature = signature_of(
                target, function, strict=False, may_note=service.may_note, selects=service.system
            )
        # `is_plain` means a plain `def`. The attribute `plain` below means something else: see the class docstring.
        is_plain = not (is_async_handler(function) or inspect.isasyncgenfunction(inspect.unwrap(underlying)))
        self.executor = service.executor if is_plain else None
        self.admission = CallAdmission()
        if self.executor is None:
            function = service.runner.wrap_for_loop("service", target, function, has_node=service.has_node)
        self.is_limited = service.timeout_s is not None and not (is_plain and self.executor is None)
        if service.timeout_s is not None and not is_plain:
            from fdn.runner.time_limit import with_time_limit

            function = with_time_limit(f"service {target}", function, service.timeout_s)
        self.function = self.signature.adapt(function)
        self.is_coroutine = is_async_handler(function)
        self.is_stream = inspect.isasyncgenfunction(function)
        takes_stream = self.signature.stream_name is not None
        if takes_stream and not (self.is_coroutine or self.is_stream):
            raise ConfigError(
                f"handler {target} takes a request stream and is a plain function; only `async def` can read one",
                hint="make it `async def`",
            )
        self.plain = self.is_coroutine and self.signature.context_name is None and not takes_stream
        self.inline = not (self.is_coroutine or self.is_stream or self.executor is not None or service.retries)
        has_fast_path = (self.plain and not service.retries) or (self.inline and self.signature.context_name is None)
        self.fast_decode: Callable[[Any], Any] | None = None
        self.decode_run: Callable[[Any], list[Any]] | None = None
        if has_fast_path and relay is None:
            self._take_decoders()
            after_autoreload(self, lambda it, _: it._take_decoders())
        self.service = service
        self.counts: ServiceCounts = service.counts
        self.fresh_context = service.fresh_context
        self.has_streams = self.is_stream or takes_stream
        self.relay = relay
        self.is_switched = False
        self.workers: WorkerTasks | None = None

    def _take_decoders(self) -> None:
        """Set the decoders of the fast path, which needs a signature with one required parameter."""
        single = self.signature.single
        self.fast_decode = None if single is None else single.decode
        self.decode_run = None if single is None else self.signature.decoder_of(list[single.type]).decode  # type: ignore[name-defined]  # known at run time only

    def failure(self, error: BaseException) -> BaseException:
        """Return `error` as the caller should see it. Relays and system services set `retryable` themselves."""
        return error if self.relay is not None or self.service.system else raised_by_handler(error)


class Service:
    """A named set of methods with one bounded mailbox and a bounded number of workers.

    Args:
        target: A function, or an instance or class whose public methods are served. A class is instantiated without
            arguments, unless it comes as a `Construction`.
        version: The application's version of the service, for display and matching.
        concurrency: The number of calls that run at once in an `async def` or on threads. Further calls queue in the
            mailbox.
        mailbox_max: The number of jobs that may queue. Further calls get `Overloaded`, and further casts are dropped.
        threads: The number of threads for blocking plain `def` methods. 0 runs those methods inline.
        retries: The number of retries of a cast whose handler has raised. None depends on the cast's delivery class.
        relay: Forwards the jobs to a client or another cluster. `target` is then only a placeholder function.
        system: Whether it is one of fdn's own services (`fdn.*`). Every node has those, so they are not announced.
        is_replaceable: Whether another service of the same name may replace it.
        is_tunable: Whether `concurrency` is the node's default, which self-tuning may change.
        runner: Wraps the methods in the `on_run` hooks. None means no hooks.
        has_node: Whether the node was injected into `target`.
        sheds: Whether late calls are refused under overload.
        learns_run_times: Whether run times count in those refusals. The service of an actor leaves that to each key.
        may_note: Returns whether the senders in the cluster write type notes.

    Raises:
        ConfigError: The name is invalid, there is no method to serve, or a handler's signature cannot be served.
    """

    # CPython reaches all attributes more slowly once an instance's dict has 30.
    __slots__ = ("__dict__", "__weakref__", "cast_turn", "is_retrying")

    def __init__(
        self,
        name: str,
        target: Any,
        *,
        version: str = "",
        capabilities: Collection[str] = (),
        concurrency: int,
        mailbox_max: int,
        threads: int = 0,
        retries: int | None = 0,
        relay: Relay | None = None,
        system: bool = False,
        yields: bool = False,
        is_tunable: bool = False,
        runner: Runner | None = None,
        has_node: bool = False,
        sheds: bool = False,
        learns_run_times: bool = True,
        may_note: Callable[[], bool] = always_note,
        timeout_s: float | None = None,
    ) -> None:
        target, arguments = target if isinstance(target, Construction) else (target, {})
        self.name = name if system else valid_name(name)
        self.system = system
        self.counts = ServiceCounts()
        # the parameter `yields` is documented above as `is_replaceable`
        self.is_replaceable = yields
        self.is_tunable = is_tunable and not threads
        self.retries = valid_retries(retries)
        self.cast_turn = asyncio.Lock()  # keeps the order of at-least-once casts across retries
        self.is_retrying = False  # whether its workers may have such a cast of an inline method
        self.version = str(version or "")  # no member could decode an offer with another type
        self.clients_make_progress: Callable[[], bool] | None = None  # None unless the service is relayed
        self.client_offer: ClientOffer | None = None  # the entry in its node's offer, if a client serves it
        self.capabilities = tuple(sorted(map(str, filter(None, capabilities))))
        self.concurrency = concurrency
        self.mailbox_max = mailbox_max
        for field, value, minimum in (
            ("concurrency", concurrency, 1),
            ("mailbox_max", mailbox_max, 1),
            ("threads", threads, 0),
        ):
            if value < minimum:
                raise ConfigError(f"service {name!r}: {field}={value}; expected at least {minimum}")
        self.threads = threads
        self.timeout_s = timeout_s
        self.runner = runner or Runner()
        self.has_node = has_node
        self.sheds = sheds
        self.may_note = may_note
        self.learns_run_times = learns_run_times
        # A thread that outlives its call keeps its share of `concurrency`, because no further thread starts.
        self.executor = _thread_executor(self.runner, name, min(threads, concurrency)) if threads else None
        self.latest_jobs: dict[Series, Any] = {}  # the queued job of each `latest=` series
        self.mapped_function: Any = None  # the user's function, whose code `node.map` compares with its own
        self.has_deadlocked = False  # whether the log has named a wait for the service itself
        self.callees: set[str] = set()  # see `fdn.handlers.callees`
        # Each inline handler gets a copy of this context, which lacks the scope of the code that creates the service.
        context = contextvars.copy_context()
        context.run(callees_var.set, self.callees)
        context.run(scope_var.set, None)
        context.run(node_id_var.set, "" if self.runner.node is None else self.runner.node.node_id)
        context.run(set_submissions, UNAWAITED)
        self.fresh_context = context.copy
        handlers = handlers_of(name, target, arguments, self.executor if threads == 1 else None)
        self.methods = {full: Method(full, handler, self, relay) for full, handler in handlers.items()}
        # The method names for the offer. A function has none, because its target is the service's name.
        self._names = tuple(short_name(name, full) for full in handlers if full != name)
        signature_errors = [
            method.signature.config_error for method in self.methods.values() if method.signature.config_error
        ]
        if len(signature_errors) == len(self.methods):
            raise signature_errors[0]
        if timeout_s is not None and not any(method.is_limited for method in self.methods.values()):
            raise unlimited_error(name)
        for signature_error in signature_errors:  # such a method may be a local helper, and the other methods work
            _log.warning("%s, or begin the method's name with _", signature_error)

    @classmethod
    def of_client(cls, name: str, methods: Collection[str], relay: Relay) -> "Service":
        """Return the service of one client's registration. Without `methods`, its name is its only target."""
        service = cls(name, _placeholder, concurrency=1, mailbox_max=1, relay=relay, sheds=True)
        if targets := [f"{name}.{method}" for method in methods]:
            service.methods = {target: Method(target, _placeholder, service, relay) for target in targets}
        return service

    @property
    def offer(self) -> Offer:
        """The description of the service that the node announces to the cluster."""
        marked = tuple(short_name(self.name, full) for full, method in self.methods.items() if method.idempotent)
        return Offer(self.name, self._names, self.version, self.capabilities, idempotent=marked)

    def close(self) -> None:
        """End the service's threads, without waiting for their running calls."""
        if self.executor is not None:
            self.executor.end_threads()


async def _placeholder(body: object) -> None:
    """Fill the place of a client's handler. The service's `relay` does the work."""


@functools.cache
def _relayed_signature() -> Signature:
    """Return the signature of all relayed methods, which decode nothing. A node may have thousands."""
    return signature_of("relayed", _placeholder, strict=False, may_note=always_note)


@functools.cache
def _system_signature(target: str, method: Callable[..., Any]) -> Signature:
    """Return the signature of an unbound method of fdn's own services. All nodes of a process share its decoders."""
    signature = signature_of(target, types.MethodType(method, object), strict=False, selects=True)
    signature.decoder_of = functools.cache(signature.decoder_of)
    return signature


def _thread_executor(runner: Runner, name: str, count: int) -> "FunctionExecutor":
    from fdn.runner.function_executor import FunctionExecutor

    return FunctionExecutor(runner, name, threads=count)
