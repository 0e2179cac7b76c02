"""The scheduler of `node.map` and of executors: it finds a function's nodes, and runs chunks of calls on them.

A *chunk* is a batch of calls that one worker runs. It goes to the node with the lowest load per worker, through the
service `fdn.map`. A *probe* is an empty chunk, whose reply gives the node's number of workers, and the digest of its
code. If some nodes have the caller's code for the function, only those get chunks. A node that is known to
have other code gets none.

A node is usable while it is in `_slots`. A probe puts it there, and `_exclude` removes it until a later probe succeeds.
`_acquire` raises the node's count in `_busy`, and `run` lowers it after each attempt.

`run` handles a failed chunk by its error:

- Nothing has run (a `retryable` error, or `NotFound`): the whole chunk is sent again, and no attempt is counted.
- The worker or the node was lost: the chunk is split in halves and retried, which isolates a call that kills its
  worker. A single call fails after `_ATTEMPTS_MAX` attempts.
- `BadRequest`, or `WorkerTimeout` from a node of the last release: the chunk is split too, but a single call fails at
  once.

A call may therefore run more than once.
"""

import asyncio
import builtins
import functools
import inspect
import logging
import math
import re
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypedDict, get_args

import msgspec

from fdn.errors import (
    BadRequest,
    Cancelled,
    DeadlineExceeded,
    Error,
    NotFound,
    Overloaded,
    RemoteError,
    Unreachable,
    VersionMismatch,
    WorkerDied,
    WorkerTimeout,
    from_wire,
)
from fdn.messages.expectations import Unfit
from fdn.messages.payloads import decode, decoder_for, encode, encode_value
from fdn.runner.run_hooks import node_classes
from fdn.scopes.background import cancel, done_within, start_task
from fdn.values import annotations
from fdn.values.argument_notes import Arguments, Form
from fdn.values.imported_modules import clear_after_autoreload
from fdn.values.stored_arguments import parameter_at
from fdn.values.unset_marks import SCALARS
from fdn.workers.code_digest import CodeDigest, digest_of
from fdn.workers.task_options import refuse_limits

if TYPE_CHECKING:
    from fdn.workers.map_node import MapNode

__all__ = ("Call", "ChunkScheduler", "ItemFailure", "RegisteredFunction", "registered")

_log = logging.getLogger(__name__)
# the run time that a chunk should have
_CHUNK_S: Final = 0.05
_CALL_PATH: Final = re.compile(r"^\.calls\[\d+]\[[01]]")
_RECORD: Final[Any] = TypedDict  # called with computed fields
_CHUNK_ITEMS_MAX: Final = 512
_CHUNK_BYTES_MAX: Final = 1024 * 1024
_ATTEMPTS_MAX: Final = 3  # attempts of a call that is alone in its chunk when its worker dies
_POLL_S: Final = 0.25  # between two polls of the members
_REPROBE_S: Final = 5.0  # before a node that lacked the function is probed again
_PLAIN_SLOTS: Final = 4  # concurrent calls to a service without worker processes

Call = tuple[Sequence[Any], Mapping[str, Any]]


class ItemFailure(NamedTuple):
    """The error of one call, among results."""

    error: BaseException


class RegisteredFunction(NamedTuple):
    """A function that nodes know by name, with the arguments of a `functools.partial`."""

    name: str
    function: Callable[..., Any] | None = None
    arguments: tuple[Any, ...] = ()
    keywords: Mapping[str, Any] = {}

    def call(self, arguments: Sequence[Any], keywords: Mapping[str, Any]) -> Call:
        """Return a call with the partial's arguments."""
        return (*self.arguments, *arguments), {**self.keywords, **keywords}


def registered(function: Callable[..., Any] | str) -> RegisteredFunction:
    """Return the name under which a function is a service or a task.

    Raises:
        BadRequest: The function is neither.
    """
    if isinstance(function, str):
        return RegisteredFunction(function.strip())
    if isinstance(function, functools.partial):
        return registered(function.func)._replace(arguments=function.args, keywords=function.keywords)
    name = getattr(function, "__fdn_service__", "") or getattr(getattr(function, "__fdn_task__", None), "name", "")
    if not name:
        raise BadRequest(
            f"{getattr(function, '__qualname__', None) or repr(function)[:80]} is not a registered function",
            hint='declare it with @app.service("NAME", processes=N) or @app.task(processes=N); '
            "or use node.executor(local=True), which runs any function on this machine",
        )
    return RegisteredFunction(name, function)


class ChunkScheduler:
    """Schedules the chunks of one function on the nodes that have it.

    Attributes:
        chunk_items: The recommended number of calls per chunk, from their run times and sizes so far.
        on_slots: Called when a probe for a node's number of workers has ended.
    """

    def __init__(self, node: "MapNode", function: RegisteredFunction) -> None:
        self._node, self._name, self._function = node, function.name, function.function
        self._loop = asyncio.get_running_loop()
        self._returns = _return_type(function.function)
        self._reply = decoder_for(_reply_type(self._returns))
        self.chunk_items = 1
        self.on_slots: Callable[[], None] = lambda: None
        # by node id: `_slots` counts its workers, and `_busy` its chunks in flight
        self._slots: dict[str, int] = {}
        self._plain: set[str] = set()  # nodes that serve the function without worker processes
        self._distances: dict[str, int] = {}  # of each probed node's code, also while the node is excluded
        self._other_versions: set[str] = set()  # nodes whose code is known to differ
        self._busy: dict[str, int] = {}
        # by node id: the earliest time of its next probe; infinite once a probe has begun, until the node is excluded
        self._probe_at: dict[str, float] = {}
        self._probes: set[asyncio.Task[None]] = set()
        self._first_probes: set[asyncio.Task[None]] = set()
        self._polled_at = -math.inf
        self._last_error: Error | None = None
        self._acquire_lock = asyncio.Lock()
        self._changed = asyncio.Event()

    @property
    def slots(self) -> int:
        """The number of the function's workers on all nodes, as far as it is known."""
        return sum(self._preferred_slots().values()) or 1

    async def run(self, calls: Sequence[Call], begin: Callable[[], bool] = lambda: True) -> list[Any]:
        """Run a chunk, and return a result or an `ItemFailure` for each call.

        Args:
            begin: Called once when a worker is free. If it returns False, nothing runs, and the result is empty.

        Raises:
            Error: No node can run the function.
        """
        deaths = 0
        while True:
            node = await self._acquire()
            try:
                if not begin():
                    return []
                begin = lambda: True  # noqa: E731
                outcomes = await (self._call_plainly if node in self._plain else self._send)(node, calls)
                break
            except (BadRequest, WorkerTimeout) as error:
                failure: Error = error
                # a retry would fail alike, so only split the chunk to find the failing call
                deaths = _ATTEMPTS_MAX
            except (WorkerDied, Unreachable, Cancelled, NotFound, Overloaded) as error:
                failure = error
                if not isinstance(error, WorkerDied):
                    self._exclude(node, error)
                if error.retryable or isinstance(error, NotFound):  # nothing has run
                    continue
                deaths += 1
                _log.info("repeating %d call(s) of %s: %s", len(calls), self._name, error.message)
            finally:
                self._busy[node] -= 1
                self._changed.set()
            if len(calls) > 1:
                return await self._run_halves(calls)
            if deaths >= _ATTEMPTS_MAX:
                return [ItemFailure(failure)]
        # the node may have run only the first calls
        rest = calls[len(outcomes) :]
        return outcomes + await self._run_halves(rest) if rest else outcomes

    def close(self) -> None:
        """Cancel the probes in flight."""
        cancel(*self._probes)

    async def _run_halves(self, calls: Sequence[Call]) -> list[Any]:
        middle = len(calls) // 2
        halves = [start_task(self.run(half)) for half in (calls[:middle], calls[middle:]) if half]
        try:
            return [outcome for half in await asyncio.gather(*halves) for outcome in half]
        finally:
            for half in halves:
                half.cancel()

    async def _send(self, node: str, calls: Sequence[Call]) -> list[Any]:
        """Run a chunk on a node, and adapt `chunk_items`. The node may run only the first calls."""
        request = self._encode(calls)
        body = await self._node.call(f"fdn.map@{node}", request, returns=msgspec.Raw, timeout=math.inf, retry=0)
        reply = decode(body, self._reply)
        # `results` has only the successes, in order; `errors` has the failures by the call's index
        results, count = iter(reply.results), len(reply.results) + len(reply.errors)
        by_time = count * _CHUNK_S / max(reply.seconds, 1e-6)
        by_size = _CHUNK_BYTES_MAX / max(len(request) / len(calls), len(body) / count)
        # a chunk grows at most fourfold at a time
        self.chunk_items = max(1, int(min(by_time, by_size, 4 * self.chunk_items, _CHUNK_ITEMS_MAX)))
        return [ItemFailure(_error(reply.errors[at])) if at in reply.errors else next(results) for at in range(count)]

    def _may_note(self) -> bool:
        return self._node._identity is not None and self._node._identity.may_note()

    def _encode(self, calls: Sequence[Call]) -> Any:
        """Return the request for a chunk, or raise `BadRequest` if an argument would not arrive equal."""
        keywords = frozenset(name for _, named in calls for name in named)
        kind = _request_type(self._function, max(len(it) for it, _ in calls), keywords)
        request = {"name": self._name, "calls": calls}
        try:
            # scalars need no note, and the search for one would double the cost of a tiny call
            if not keywords and SCALARS.issuperset([type(it) for arguments, _ in calls for it in arguments]):
                return encode(request)
            return encode_value(request, self._may_note, kind)
        except BadRequest as error:
            cause = error.__cause__
            if isinstance(cause, Unfit):  # only the path within the call means something to the caller
                cause.path = _CALL_PATH.sub("", cause.path)
            text = cause.finding if isinstance(cause, Unfit) else cause
            raise BadRequest(f"an argument of {self._name} cannot be sent: {text}", hint=error.hint) from None

    async def _call_plainly(self, node: str, calls: Sequence[Call]) -> list[Any]:
        """Make the first call as an ordinary call of the service."""
        payload = self._payload_of(*calls[0])
        try:
            return [await self._node.call(f"{self._name}@{node}", payload, returns=self._returns, timeout=math.inf)]
        except Error as error:
            # `run` retries these; any other error is the call's own outcome
            if isinstance(error, Unreachable | Overloaded) and (error.retryable or not error.node):
                raise
            return [ItemFailure(_with_builtin_class(error))]

    def _payload_of(self, arguments: Sequence[Any], keywords: Mapping[str, Any]) -> Any:
        """Return the payload of an ordinary call, as a proxy sends it. Raise `BadRequest` for unfit arguments."""
        if (signature := _passed_parameters(self._function)) is None:
            if len(values := [*arguments, *keywords.values()]) > 1:
                hint = "pass the function in place of its name, or declare it with processes="
                raise BadRequest(f"{self._name} has no workers, so a call by name takes one argument", hint=hint)
            return Arguments(values[0], (Form.VALUE, *keywords)) if values else ...
        try:
            named = dict(signature.bind(*arguments, **keywords).arguments)
        except TypeError as error:
            raise BadRequest(f"the arguments do not fit {self._name}: {error}", hint=f"it takes {signature}") from None
        kinds = {key: it.annotation for key, it in signature.parameters.items()}
        if len(kinds) > 1:
            return Arguments(named, (Form.MAP, *kinds), _keywords_type(self._function, frozenset(kinds)))
        return next((Arguments(it, (Form.VALUE, key), kinds[key]) for key, it in named.items()), ...)

    async def _acquire(self) -> str:
        """Wait for a node with a free worker, count a chunk for it, and return its id."""
        async with self._acquire_lock:
            gives_up_at = self._loop.time() + self._node.settings.calls.timeout_s
            while True:
                self._poll_members()
                # queue one more chunk of short calls at the node, so that no worker idles
                extra_chunk = self.chunk_items > 1
                preferred = self._preferred_slots()
                free = [node for node, slots in preferred.items() if self._busy[node] < slots + extra_chunk]
                if free:
                    node = min(free, key=lambda node: (self._busy[node] + 1) / self._slots[node])
                    self._busy[node] += 1
                    return node
                # all workers are busy, and the timeout counts only time without any node
                if preferred or (self._slots and self._is_searching()):
                    gives_up_at = self._loop.time() + self._node.settings.calls.timeout_s
                elif not self._probes and (self._last_error is None or not self._last_error.transient):
                    self._probe_at, self._polled_at = {}, -math.inf  # an executor's next call probes again
                    raise self._last_error or self._absence_error()
                elif self._loop.time() >= gives_up_at:
                    cause = f": {self._last_error.message}" if self._last_error else ""
                    raise Unreachable(f"no node with {self._name!r} answers{cause}", hint="see `fdn members`")
                self._changed.clear()
                await done_within(_POLL_S, self._changed.wait())

    def _absence_error(self) -> Error:
        if self._other_versions:
            return VersionMismatch(
                f"no node has the caller's version of {self._name}; node {min(self._other_versions)} has another",
                hint=f"restart the nodes with the caller's code, or let map run any version by the name {self._name!r}",
            )
        return NotFound(
            f"no node has the function {self._name!r}",
            hint="start a node with the app that declares it; `fdn service ls` shows the services",
        )

    def _preferred_slots(self) -> dict[str, int]:
        """Return the workers of the usable nodes whose code is nearest to the caller's."""
        if self._is_searching():
            return {}
        nearest = min(self._distances.values(), default=0)
        return {node: slots for node, slots in self._slots.items() if self._distances[node] == nearest}

    def _is_searching(self) -> bool:
        """Return whether no node has the caller's code so far, and a node's first probe is still running."""
        return bool(self._first_probes) and 0 not in self._distances.values()

    def _admit(self, node: str, slots: int, digest: str) -> None:
        """Make a node usable, unless it has other code. The digest is empty if the node cannot tell its code."""
        ours, theirs = digest_of(self._function, has_variables=True), CodeDigest(*digest.split()[:4])
        if ours.contradicts(theirs):
            self._other_versions.add(node)
            self._distances.pop(node, None)
            self._probe_at[node] = self._loop.time() + _REPROBE_S
            return
        self._slots[node] = slots
        self._distances[node] = ours.distance(theirs) if ours.code else 0
        if self._distances[node]:
            _log.info("node %s has another version of %s; nodes with the caller's come first", node, self._name)

    def _poll_members(self) -> None:
        """Remove the nodes that accept no work, and probe the new nodes. It runs at most once per `_POLL_S`."""
        if (now := self._loop.time()) < self._polled_at + _POLL_S:
            return
        self._polled_at = now
        self._node._check_running()
        # A draining node still works for its own map, which could not finish otherwise.
        nodes = {it.node for it in self._node.reachable() if it.me or it.state != "draining"}
        # without instances the function may be a task, so every node is probed
        if instances := self._node._directory.index.serving(self._name):
            nodes &= {it.node for it in instances if it.ready or self._node._directory.is_last_resort(it)}
            if not nodes:
                self._last_error = Unreachable("no instance is ready")
        self._other_versions &= nodes
        self._distances = {node: it for node, it in self._distances.items() if node in nodes}
        for node in self._slots.keys() - nodes:
            self._exclude(node, Unreachable(f"node {node} takes no more work"))
        # While no chunk was in flight, a node may have restarted with other code, or a notebook changed a value.
        if self._function is not None and not any(self._busy.values()):
            self._probe_at |= dict.fromkeys(self._slots, now)
            self._slots.clear()
        for node in nodes - self._slots.keys():
            if now >= self._probe_at.get(node, now):
                self._probe_at[node] = math.inf
                probe = start_task(self._probe(node, is_service=bool(instances)), self._loop)
                self._probes.add(probe)
                if node not in self._busy:
                    self._first_probes.add(probe)
                probe.add_done_callback(self._on_probed)

    async def _probe(self, node: str, *, is_service: bool) -> None:
        """Query a node for its number of workers for the function."""
        self._other_versions.discard(node)
        try:
            request = {"name": self._name, "calls": (), "is_first": node not in self._busy}
            reply = await self._node.call(f"fdn.map@{node}", request, retry=0)
            access = None if is_service else self._node._access  # the registry has checked a service's permission
            if access and (denied := access.permissions.denial(node, "serve", f"fdn.task.{self._name}")):
                raise denied
            refuse_limits(self._name, reply["ignored"])
            self._plain.discard(node)
            self._admit(node, max(1, int(reply["slots"])), reply["digest"])
        except NotFound as error:
            self._distances.pop(node, None)
            self._probe_at[node] = self._loop.time() + _REPROBE_S
            # the node has the service, but `fdn.map` does not know it, so it gets ordinary calls
            if is_service:
                self._admit(node, _PLAIN_SLOTS, error.facts.get("digest", ""))
                self._plain.add(node)
        except Error as error:
            self._exclude(node, error)
        self._busy.setdefault(node, 0)

    def _on_probed(self, probe: "asyncio.Task[None]") -> None:
        self._probes.discard(probe)
        self._first_probes.discard(probe)
        self.on_slots()
        self._changed.set()

    def _exclude(self, node: str, error: Error) -> None:
        """Stop using a node until a later probe succeeds, and record the error."""
        self._slots.pop(node, None)
        self._plain.discard(node)
        self._probe_at[node] = self._loop.time() + _POLL_S
        # `Unreachable` is transient, so `_acquire` keeps waiting instead of raising at once
        may_return = isinstance(error, Cancelled | NotFound | DeadlineExceeded)
        self._last_error = Unreachable(error.message) if may_return else error


def _return_type(function: Callable[..., Any] | None) -> Any:
    """Return the annotated type of the result. A type that cannot be decoded gives plain values."""
    try:
        kind = annotations.hints_of(function).get("return", Any)
        decoder_for(kind)
    except TypeError, NameError, BadRequest:
        return Any
    return kind


@functools.lru_cache(256)
def _reply_type(returns: Any) -> Any:
    clear_after_autoreload(_reply_type)
    fields = [("results", list[returns]), ("errors", dict[int, Any]), ("seconds", float)]
    return msgspec.defstruct("reply", fields)


@functools.lru_cache(256)
def _request_type(function: Callable[..., Any] | None, positions: int, keywords: frozenset[str]) -> Any:
    """Return the annotation of a request whose calls have so many positional arguments, and these keywords."""
    clear_after_autoreload(_request_type)
    if (signature := _passed_parameters(function)) is None:
        return Any
    by_position = tuple.__class_getitem__(tuple(_kind_at(signature, it) for it in range(positions)))
    call = tuple.__class_getitem__((by_position, _keywords_type(function, keywords)))
    return _RECORD("request", {"calls": list.__class_getitem__(call)})


@functools.lru_cache(256)
def _keywords_type(function: Callable[..., Any], keywords: frozenset[str]) -> Any:
    clear_after_autoreload(_keywords_type)
    return _RECORD("keywords", {it: _kind_at(_passed_parameters(function), it) for it in keywords})


def _kind_at(signature: Any, place: int | str) -> Any:
    return signature.parameters[name].annotation if (name := parameter_at(signature, place)) else Any


@functools.lru_cache(256)
def _passed_parameters(function: Callable[..., Any] | None) -> inspect.Signature | None:
    """Return the parameters that callers pass, with resolved annotations; None if this process cannot read them."""
    from fdn import Context, TaskContext

    clear_after_autoreload(_passed_parameters)
    if function is None:
        return None
    try:
        hints, signature = annotations.hints_of(function), annotations.signature(function)
    except TypeError, NameError:
        return None
    injected = (Context, TaskContext, *node_classes())
    passed = [it.replace(annotation=hints.get(key, Any)) for key, it in signature.parameters.items()]
    return inspect.Signature(
        [it for it in passed if not any(kind in injected for kind in (it.annotation, *get_args(it.annotation)))]
    )


def _error(body: Any) -> Error:
    return _with_builtin_class(from_wire(body))


def _with_builtin_class(error: Error) -> Error:
    """Make a remote `ValueError` also an instance of `ValueError`, as callers of an executor expect."""
    if isinstance(error, RemoteError) and (kind := _remote_class(error.remote_type)) is not None:
        # skip the constructor, and copy the state instead
        both = kind.__new__(kind)
        both.args = error.args
        vars(both).update(vars(error))
        return both
    return error


@functools.lru_cache(128)
def _remote_class(name: str) -> type[RemoteError] | None:
    builtin = vars(builtins).get(name)
    if not isinstance(builtin, type) or not issubclass(builtin, Exception):
        return None
    if builtin is Exception or issubclass(builtin, StopIteration | StopAsyncIteration | ExceptionGroup | SyntaxError):
        return None
    return type(RemoteError.__name__, (RemoteError, builtin), {"__module__": RemoteError.__module__})
