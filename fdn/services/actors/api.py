"""The caller's side of actors: `node.actor(...)` and `node.actors`, on nodes and clients."""

import difflib
import functools
import itertools
import os
import sys
import types
import uuid
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Concatenate, Final, ParamSpec, TypeVar, overload

import msgspec

from fdn.errors import BadRequest, Denied, Error, NotFound, Overloaded, Unreachable, may_have_run
from fdn.messages.payloads import DECODE_ERRORS, decoder_for, validation_error
from fdn.runner.call_admission import admission_refusal
from fdn.services.actors.context import call_var
from fdn.services.actors.messages import ActorCall, CallOutcome, is_lost, pack_value, valid_key
from fdn.services.actors.requests import ActorInfo, FindActorClass, ListActors, MoveActor, ShowActor, StopActor
from fdn.services.tasks.worker.context_registry import task_of
from fdn.system_requests.handle import Handle
from fdn.system_requests.retry import with_retries
from fdn.system_requests.typed import Port
from fdn.values.backoff import Backoff
from fdn.values.durations import Duration, to_seconds
from fdn.values.entropy import random_bytes
from fdn.values.type_notes import is_noted, without_notes

if TYPE_CHECKING:
    from fdn.services.actors.call_window import CallWindow, FirstCall
    from fdn.services.actors.declaration import ActorClass

__all__ = ("ActorProxy", "Actors", "CallIds", "actor")

ActorT = TypeVar("ActorT")
MethodP = ParamSpec("MethodP")
_HOLDERS_MAX: Final = 100_000
_WINDOWS_MAX: Final = 1024
# The longest wait for the reply to `FindActorClass`.
_FIND_S: Final = 1.0
_BACKOFF: Final = Backoff(0.005, 0.2)


class CallIds:
    """Allocates the ids by which an actor deduplicates retried calls. An id is reused with a higher number.

    An id matters only within one actor, so the first open call to every actor shares one id. An actor keeps one reply
    for each id. Its kept replies thus grow with a caller's concurrency, and not with the number of calls.
    """

    def __init__(self) -> None:
        self._numbers = itertools.count(1)
        self._reset()

    def _reset(self) -> None:
        self._shared = _new_id()
        self._sharing: dict[str, ActorCall] = {}  # by actor key: the open call that uses the shared id
        # The ids of finished calls, for further concurrent calls to one actor.
        self._free: list[str] = []
        self._pid = os.getpid()

    def assign(self, call: ActorCall) -> None:
        """Give a call an id and a number. If the user has set `id`, they go into `ActorCall.handle`.

        This is thread-safe. `release` must follow.
        """
        # A forked child must not reuse its parent's ids.
        if self._pid != os.getpid():
            self._reset()
        try:
            # `setdefault` claims the shared id for this actor atomically. If another open call has it, take a free id.
            own_id = self._shared if self._sharing.setdefault(str(call.key), call) is call else self._free.pop()
        except IndexError:
            own_id = _new_id()
        if call.id:
            call.handle = own_id, next(self._numbers)
        else:
            call.id, call.number = own_id, next(self._numbers)

    def release(self, call: ActorCall) -> None:
        """Free the id of a finished call.

        The id of a retried call is never reused, so that the actor keeps its reply and recognises late duplicates.
        """
        if self._sharing.get(key := str(call.key)) is call:
            if call.is_repeated:
                self._shared = _new_id()
            del self._sharing[key]
        elif not call.is_repeated:
            self._free.append(call.handle[0] if call.handle else call.id)


def _new_id() -> str:
    return random_bytes(10).hex()


class _ActorCaller:
    """Sends the actor calls of one node or client. It caches each actor's holder, and retries lost calls."""

    def __init__(self, port: Port) -> None:
        self._port, self.ids = port, CallIds()
        # By (class, key): the id of the node that last ran the actor.
        self._holders: dict[tuple[str, object], str] = {}
        self._classes: set[str] = set()  # the classes that are known to exist
        self._windows: dict[str, CallWindow] = {}  # by class
        self._first_calls: dict[tuple[str, object], FirstCall] = {}  # by (class, key)
        self.mailbox_limits: dict[str, int] = {}  # the `mailbox_max` of the imported classes that declare one

    async def send(self, name: str, method: str, call: ActorCall, timeout_s: float | None) -> CallOutcome:
        """Return a call's outcome. In a burst, the call first waits in its class's `CallWindow`."""
        port = self._port
        # A blocking port has no event loop on which a call could wait for the window.
        if port.blocks:
            return await self._send(name, method, call, timeout_s)
        window = self._windows.get(name) or self._new_window(name)
        number = window.enter(now := port.steady())
        # The number 0 means that the call must wait for the window.
        if has_waited := not number:
            budget_s = port.timeout_s if timeout_s is None else timeout_s
            number = await window.wait(deadline_at := now + budget_s, budget_s)
            if port.is_closed():
                raise Error("this client was closed meanwhile", hint="close the client after its calls have finished")
            if not number or (now := port.steady()) >= deadline_at:
                raise admission_refusal(f"{name}.{method}")
            timeout_s = deadline_at - now
        actor = name, call.key
        send = self._send if actor in self._holders and actor not in self._first_calls else self._send_in_order
        try:
            outcome = await send(name, method, call, timeout_s, has_waited=has_waited)
        except Error as error:
            if not isinstance(error, TimeoutError):
                window.on_reply(number, now, is_brief=False)
            raise
        window.on_reply(number, now, outcome.is_brief)
        return outcome

    async def _send_in_order(
        self, name: str, method: str, call: ActorCall, timeout_s: float | None, *, has_waited: bool = False
    ) -> CallOutcome:
        """Send a call to an actor whose holder is unknown, or first wait for the open call that finds the holder."""
        from fdn.services.actors.call_window import FirstCall  # imported late: a blocking script needs no asyncio

        port, actor = self._port, (name, call.key)
        if (first := self._first_calls.get(actor)) is None:
            first = self._first_calls[actor] = FirstCall(functools.partial(self._first_calls.pop, actor))
            try:
                return await self._send(name, method, call, timeout_s, has_waited=has_waited)
            finally:
                first.end()
        if not any(it[0] == f"{name}/{call.key}" for it in call.chain):  # a call cycle must fail at once
            budget_s = port.timeout_s if timeout_s is None else timeout_s
            deadline_at = port.steady() + budget_s
            await first.wait(budget_s, self.mailbox_limits.get(name))
            timeout_s = max(_BACKOFF.first_s, deadline_at - port.steady())
        return await self._send(name, method, call, timeout_s, has_waited=has_waited)

    def _new_window(self, name: str) -> "CallWindow":
        from fdn.services.actors.call_window import CallWindow  # imported late: a blocking script needs no asyncio

        if len(self._windows) >= _WINDOWS_MAX:
            self._windows.clear()
        return self._windows.setdefault(name, CallWindow(self._port.steady))

    async def _send(
        self, name: str, method: str, call: ActorCall, timeout_s: float | None, *, has_waited: bool = False
    ) -> CallOutcome:
        """Send a call to the cached holder or to any node with the class, and retry while the call is lost.

        A failed attempt falls under one of these cases:

        - The error is not a loss (see `is_lost`), as with the actor's own error or a timeout. It is final.
        - The call was lost in transit, and may have run. The retry has `is_repeated`, so that the actor keeps its reply
          for long.
        - Routing has raised `NotFound`, but a holder was cached or the class may exist. This becomes `Unreachable`, and
          is retried until the deadline.
        - Any other `NotFound` is a *miss*. The second consecutive miss is final.
        """
        port, actor = self._port, (name, call.key)
        limit_s = port.timeout_s if timeout_s is None else timeout_s
        gives_up_at = port.steady() + limit_s
        misses: int | None = None  # consecutive attempts that found no such class; None before the first failure

        async def attempt() -> CallOutcome:
            nonlocal misses
            if not (holder := self._holders.get(actor)):
                port.declare_retried(name)
            target = f"{name}.{method}@{holder}" if holder else f"{name}.{method}"
            left_s = timeout_s if misses is None else max(_BACKOFF.first_s, gives_up_at - port.steady())
            try:
                if any(map(is_noted, (*call.args, *call.kwargs.values()))) and not await port.may_note(left_s):
                    call.args = [msgspec.Raw(without_notes(it)) for it in call.args]
                    call.kwargs = {key: msgspec.Raw(without_notes(it)) for key, it in call.kwargs.items()}
                outcome: CallOutcome = await port.call(target, call, CallOutcome, left_s)
            except Error as error:
                if call.is_repeated and isinstance(error, Overloaded):  # an earlier attempt may still have run
                    may_have_run(error).facts["has_copies"] = True
                # Keep the cached holder under overload: it is probably still right, and a call without it costs another
                # hop.
                is_overload = has_waited or "refused_early" in error.facts
                if is_lost(error) or (isinstance(error, TimeoutError) and not is_overload):
                    self._holders.pop(actor, None)
                former_misses, misses = misses or 0, 0
                if not (is_lost(error) and isinstance(error, NotFound)):
                    call.is_repeated |= is_lost(error)
                    raise
                # Tells a routing failure from a `NotFound` that an interceptor has raised.
                is_routing = "unoffered" in error.facts or "unserved" in error.facts
                if holder or (is_routing and await self._may_exist(name, method, gives_up_at)):
                    hint = "its nodes may be restarting; allow more time, or see `fdn members`"
                    raise Unreachable(f"no running node has the actor class {name!r}", hint=hint) from error
                misses = former_misses + 1
                raise
            if outcome.holder != holder:
                if len(self._holders) >= _HOLDERS_MAX:
                    self._holders.clear()
                self._holders[actor] = sys.intern(outcome.holder)
                self._classes.add(name)
            return outcome

        def may_succeed(error: Error) -> bool:
            # Retry once after a miss: the class may have come back between the call and `_may_exist`.
            return is_lost(error) and misses != 2

        self.ids.assign(call)
        try:
            return await with_retries(attempt, _BACKOFF, when=may_succeed, limit_s=limit_s, clock=port)
        finally:
            self.ids.release(call)

    async def _may_exist(self, name: str, method: str, gives_up_at: float) -> bool:
        """Return whether a class may exist although no node offers it, as during a restart of the cluster."""
        try:
            timeout_s = max(0.01, min(_FIND_S, gives_up_at - self._port.steady()))
            found = await self._port.send_request(FindActorClass(name, method, name in self._classes), timeout_s)
        except Error as error:
            return not isinstance(error, BadRequest | Denied | NotFound)  # only a refusal of the request is final
        if found:
            self._classes.add(name)
        return found


class ActorProxy(Handle):
    """The handle of one actor. Each public method of the actor's class is a coroutine function here."""

    def __init__(self, port: Port, kind: type | str, key: str, timeout_s: float | None, call_id: str) -> None:
        # One `_ActorCaller` for each port: the class is both the cache key and the factory.
        self._caller = port.cached_handle(_ActorCaller, _ActorCaller)
        self._name, self._key, self._timeout_s, self._id = _name_of(kind), key, timeout_s, call_id
        self._declared: ActorClass | None = getattr(kind, "_fdn_actor", None)
        if self._declared and self._declared.mailbox_max:
            self._caller.mailbox_limits[self._name] = self._declared.mailbox_max

    def __repr__(self) -> str:
        return f"<actor {self._name}/{self._key}>"

    def __dir__(self) -> list[str]:
        return [*self._declared.methods] if self._declared else []

    def __getattr__(self, method: str) -> Callable[..., Coroutine[Any, Any, Any]]:
        if method[0] == "_":
            raise AttributeError(method)
        if self._declared and method not in self._declared.methods:
            near = difflib.get_close_matches(method, self._declared.methods, n=1)
            hint = f"did you mean {near[0]}?" if near else f"it has {', '.join(self._declared.methods)}"
            raise AttributeError(f"actor {self._name} has no public method {method!r}; {hint}")
        return functools.partial(self._call, method)

    async def _call(self, method: str, /, *args: Any, **kwargs: Any) -> Any:
        result = await self._encoded_result(method, args, kwargs)
        try:
            return decoder_for(self._declared.methods[method].returns if self._declared else Any).decode(result)
        except DECODE_ERRORS as error:
            message = f"{self._name}/{self._key}.{method} has run, but its result's {validation_error(error).message}"
            hint = "the call's changes are saved; correct the method's result or its return annotation"
            raise BadRequest(message, hint=hint) from error

    async def _encoded_result(self, method: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
        # The last argument is `hop`: 3 requests a `CallOutcome`, which names the holder.
        outer = call_var.get()
        call = ActorCall(self._key, [], {}, self._id, 0, outer.chain if outer else (), 3)
        if args or kwargs:
            if self._declared:
                declared = self._declared.methods[method]
                packed, named = declared.encode(args, kwargs)
                call.parameters = declared.parameter_list if args else ""
            else:
                packed = [pack_value(it, Any, "an argument") for it in args]
                named = {name: pack_value(it, Any, f"the argument {name}") for name, it in kwargs.items()}
            call.args = [*map(msgspec.Raw, packed)]
            call.kwargs = {name: msgspec.Raw(it) for name, it in named.items()}
        if self._id:
            call.task = task_of(self._id)
        if self._id or outer is None or not outer.origin:
            return (await self._caller.send(self._name, method, call, self._timeout_s)).result
        inner = outer.inner_calls()
        call.task = outer.turn.task
        actor = f"{self._name}/{self._key}"
        call.id = inner.next_id(actor, method, args, kwargs, outer.is_handling())
        inner.on_reply(actor, outcome := await self._caller.send(self._name, method, call, self._timeout_s))
        return outcome.result


class _MethodProxy(ActorProxy):
    """One method of one actor."""

    _method = ""

    def __call__(self, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
        return self._call(self._method, *args, **kwargs)


@overload
def actor(  # type: ignore[overload-overlap]  # a class is callable too
    port: Port, kind: type[ActorT], key: str | int | uuid.UUID, *, timeout: Duration | None = None, id: str = ""
) -> ActorT: ...
@overload
def actor(
    port: Port,
    kind: Callable[Concatenate[Any, MethodP], Coroutine[Any, Any, ActorT]],
    key: str | int | uuid.UUID,
    *,
    timeout: Duration | None = None,
    id: str = "",
) -> Callable[MethodP, Coroutine[Any, Any, ActorT]]: ...
@overload
def actor(
    port: Port, kind: str, key: str | int | uuid.UUID, *, timeout: Duration | None = None, id: str = ""
) -> Any: ...
def actor(port: Port, kind: Any, key: str | int | uuid.UUID, *, timeout: Duration | None = None, id: str = "") -> Any:
    """Return the handle of an actor. The actor starts at its first call.

    The handle repeats a call that a failure or a move interrupts, and the actor runs the call once.

    Args:
        kind: The class with `@app.actor`, or its name. One method, such as `Cart.add`, gives a function that has the
            right types on blocking nodes and clients too.
        key: The actor's key.
        timeout: The time limit of each call. None uses the default of the node or client.
        id: The id of the handle's call. Within `actors.dedup_window_s`, a repeated call gets the first reply. An id
            that holds the running step's `task.id` lasts while the workflow lives. In an actor's method, the default
            derives from that method's own call.

    Raises:
        BadRequest: `kind` is not an actor, or `key` is invalid.
    """
    owner, method = getattr(kind, "_fdn_actor_method", (kind, ""))
    if isinstance(kind, types.MethodType) and isinstance(kind.__self__, type):  # a class method names its class itself
        owner, method = kind.__self__, kind.__name__
    if not method:
        return ActorProxy(port, owner, valid_key(key), to_seconds("timeout", timeout), str(id))
    proxy = _MethodProxy(port, owner, valid_key(key), to_seconds("timeout", timeout), str(id))
    proxy._method = method
    return proxy


class Actors(Handle):
    """Lists, shows, moves and stops the cluster's actors. `kind` is an actor's class, or its name."""

    def __init__(self, port: Port) -> None:
        self._port = port

    async def ls(
        self, kind: type | str = "", *, prefix: str = "", node: str = "", active: bool = False, limit: int = 100
    ) -> list[ActorInfo]:
        """Return the first actors by class and key.

        Args:
            kind: Only actors of this class.
            prefix: Only keys with this beginning. It needs `kind`.
            node: Only actors in this node's memory.
            active: Only actors in the memory of any node.
            limit: The maximum number of actors, up to 1000.
        """
        return (await self._port.send_request(ListActors(_name_of(kind), prefix, node, active, limit))).actors

    async def show(self, kind: type | str, key: str | int | uuid.UUID) -> ActorInfo:
        """Return an actor's place, alarms and saved state, without starting the actor.

        Raises:
            NotFound: The actor is neither stored nor in memory.
        """
        return await self._port.send_request(ShowActor(_name_of(kind), valid_key(key)))

    async def move(self, kind: type | str, key: str | int | uuid.UUID, to: str = "") -> str:
        """Move an actor after its running call, and return the name of its new node. Waiting calls follow the actor.

        Args:
            kind: The actor's class.
            key: The actor's key.
            to: The name of a node. The default is another node that the placement chooses.

        Raises:
            BadRequest: The node `to` cannot hold the actor.
            NotFound: No other ready node has the actor's class.
        """
        return await self._port.send_request(MoveActor(_name_of(kind), valid_key(key), to))

    async def stop(self, kind: type | str, key: str | int | uuid.UUID, *, delete: bool = False) -> None:
        """Remove an actor from memory after its running call. With `delete`, also delete its state and alarms."""
        await self._port.send_request(StopActor(_name_of(kind), valid_key(key), delete))


def _name_of(kind: object) -> str:
    if isinstance(kind, str):
        return kind
    if (declared := getattr(kind, "__dict__", {}).get("_fdn_actor")) is None:
        raise BadRequest(f"{kind!r} is not an actor", hint="pass a class that has @app.actor, or an actor's name")
    return str(declared.name)
