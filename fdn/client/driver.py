"""The base class of `fdn.Client` and `fdn.sync.Client`: configuration, the protocol core and its operations.

A *driver* adds I/O and waiting to the sans-I/O `Core`. Code for both clients waits only through `Driver._await_steps`,
which suspends on asyncio and blocks otherwise. `Driver._BLOCKS` is true for the blocking client.
"""

import contextvars
import functools
import os
import sys
import time
import weakref
from collections.abc import Callable, Collection, Coroutine, Iterable
from typing import TYPE_CHECKING, Any, Final, TypeVar

from fdn.client.awaitables import resolved, start_task
from fdn.client.bodies import Body, Decode, plain
from fdn.client.client_operations import ClientOperations, Steps
from fdn.client.client_reference import ClientReference
from fdn.client.client_stops import DRAIN_S, ClientStops
from fdn.client.codec import Encoded, Meta
from fdn.client.connection import Phase
from fdn.client.core import Core
from fdn.client.environment import (
    DEFAULT_CLUSTER,
    NO_KEY,
    check_strictness,
    cluster_of,
    key_file_of,
    seeds_of,
    valid_client_name,
)
from fdn.client.pending import Pending
from fdn.client.publish_operations import PublishOperations
from fdn.client.serving import ClientJob, ServedName, own_service_var
from fdn.errors import BadRequest, ConfigError, Error, Overloaded, raised_by_handler
from fdn.parts import TASK_WORKER, resolve
from fdn.receiving.source import own_subscription_var
from fdn.values.durations import Duration, positive_seconds, to_seconds
from fdn.values.entropy import random_bits, random_bytes
from fdn.values.imported_modules import is_interactive_session
from fdn.values.monotonic_clock import monotonic
from fdn.values.replies import Reply, value_type_of

if TYPE_CHECKING:
    from fdn.client.call_attempts import CallAttempts
    from fdn.client.client_keys import ClientKeys
    from fdn.client.client_sockets import ClientSockets
    from fdn.client.direct import ClientAccess, DirectCalls
    from fdn.declarations import AppContents
    from fdn.messages.interceptors import Dispatch, Interceptor

__all__ = ("DROPPED_POLL_S", "LOOP_CLIENT", "Driver", "decode_as")

_T = TypeVar("_T")
# Precedes each check whether a dropped client is idle. Other finalizers of the same collection may still use it.
DROPPED_POLL_S: Final = 0.05
LOOP_CLIENT: Final = "fdn.sync.loop_client:LoopClient"  # resolved by name, because it imports both clients
_clients: "weakref.WeakSet[Driver]" = weakref.WeakSet()

_DEFAULT_TIMEOUT_S = 5.0
_CLEANUP_S: Final = 5.0  # how long a close waits for the event handlers that it has cancelled


class Driver:
    """The state that both clients share. A subclass adds the waiting, on asyncio or with threads.

    `fdn.Client` and `fdn.sync.Client` document the arguments.
    """

    _BLOCKS = False
    _forked_pid = 0  # the child that may use the client. Its first use sets `_pid`.
    _closes_begun = -1  # `ClientOperations.closes` at a handler's last `close`
    _app_run: Any = None  # the current or last `AppRun` of `_app`
    _is_app_running = False
    _interceptors: "tuple[Interceptor, ...]" = ()
    _dispatch: "Dispatch | None" = None  # the chain of their `on_dispatch`
    _check_event: "Callable[[str, Any], None] | None" = None  # refuses a payload that `App.publishes` excludes
    _is_dropped = False  # whether the finalizer has run, which Python calls only once

    if TYPE_CHECKING:  # each subclass implements these methods
        _sockets: ClientSockets
        _executors: weakref.WeakSet[Any]  # those of the handlers with `threads`

        @property
        def _blocking_form(self) -> Any: ...

        def close(self) -> Any: ...

        # Runs an operation: a coroutine on the asyncio client, and a blocking call otherwise. Shared code uses
        # `_await_steps`.
        def _run_steps(self, steps: Steps[Any]) -> Any: ...
        # Calls a function of the core that never waits, and then sends what it has queued.
        def _run_now(self, function: Callable[..., _T], *arguments: Any) -> _T: ...
        def _request_items(self, job: ClientJob) -> Any: ...
        def _feed(self, pending: Pending, items: Any) -> Any: ...
        def _call_with_items(self, opening: Steps[Pending], items: Any) -> Any: ...
        def _push(self) -> None: ...
        def _runners(self) -> dict[ClientJob, Any]: ...  # the task or thread of each running job, the oldest first
        def _from_finalizer(self, function: Callable[[_T], object], argument: _T) -> None: ...
        def _on_dropped(self) -> None: ...  # closes the client in the background, as soon as it is idle
        # Runs a coroutine function in a task or on a thread.
        def _in_background(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None: ...

    def __init__(
        self,
        *seeds: str,
        name: str = "",
        app: "AppContents | None" = None,
        cluster: str | None = DEFAULT_CLUSTER,
        timeout: Duration = _DEFAULT_TIMEOUT_S,
        reconnect: bool = True,
        key_file: str | None = NO_KEY,
        strict: bool | None = None,
        warnings_off: Iterable[str] | None = None,
        direct: bool = False,
    ) -> None:
        # `is` tells an omitted `cluster` or `timeout` from the same value passed explicitly.
        is_default_timeout = timeout is _DEFAULT_TIMEOUT_S
        may_be_default = bool(seeds) and cluster is DEFAULT_CLUSTER
        has_seeds, seeds = bool(seeds), seeds_of(seeds, os.environ)
        timeout = to_seconds("timeout", timeout, required=True)
        self.cluster = cluster = cluster_of(cluster, os.environ, seeds)
        self.key_file = key_file = key_file_of(key_file, os.environ, seeds if has_seeds else ())
        check_strictness(strict, warnings_off, os.environ)
        self._in_memory = seeds[0].startswith("memory://")
        self._clock: Callable[[], float] = monotonic
        rand: Callable[[], float] = _rand
        if self._in_memory and not self._BLOCKS:
            from fdn.client.memory_socket import loop_clock, seeded_rand

            self._clock, rand = loop_clock, seeded_rand()
        self._keys = _keys_of(key_file) if key_file else None
        self.id = self._new_id()
        self._given_name = valid_client_name(name)
        self._seeds = seeds
        self._pid = os.getpid()
        self._core = Core(
            seeds,
            cluster=cluster,
            node=self.id,
            name=self.name,
            timeout_s=timeout,
            reconnect=reconnect,
            rand=rand,
            number=random_bits(56),
        )
        self._cluster = self._core.connection.known_cluster  # the `source` of its handlers' scopes
        # a program's own `fdn.Node()` ignores `FDN_CLUSTER`, and so has the default name
        if may_be_default and cluster != DEFAULT_CLUSTER:
            self._core.connection.fallback_cluster = str(DEFAULT_CLUSTER)
        self._operations = ClientOperations(self._core, self._clock, rand, timeout, self._sender_id)
        self._operations.progress_timeout_s = timeout if is_default_timeout else 0.0
        self._publishing = PublishOperations(self._operations, self._clock)
        self._is_direct = direct
        self._pollers: weakref.WeakValueDictionary[tuple[str, str | None], CallAttempts] = weakref.WeakValueDictionary()
        self._group_readers: weakref.WeakSet[Any] = weakref.WeakSet()  # the subscriptions with a `queue`
        self._handling_subscriptions: weakref.WeakSet[Any] = weakref.WeakSet()  # those whose handlers run in tasks
        self._reference: ClientReference[Any] = ClientReference(self)
        self._app = app
        self._set_up()
        _clients.add(self)

    # The default keeps the function at hand while the interpreter clears its modules.
    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if not is_finalizing() and hasattr(self, "_sockets") and self._pid == os.getpid():
            self._is_dropped = True
            self._reference.renew(self)
            self._on_dropped()

    def _update_pin(self) -> None:
        """Keep the client alive for its subscriptions and services. Holds and handlers have references of their own.

        A client of an in-memory cluster stays too, because the collector's timing must not change a simulation.
        """
        is_needed = self._core.has_receivers or self._is_app_running
        self._reference.pinned = self if is_needed or self._is_dropped or self._in_memory else None

    def _new_id(self) -> str:
        return f"{self._keys.name if self._keys else 'client'}-{random_bytes(8).hex()}"

    def _on_fork(self) -> None:
        """In a forked child, make a client that has never connected a client of this process, with a new id.

        Any other client stays the parent's, and the child gives up its copies of the connections.
        """
        connection = self._core.connection
        if not connection.connected and connection.phase is Phase.IDLE:
            self.id = self._new_id()
            self._core.rename(self.id, self.name, random_bits(56))
            self._set_up()
            self._forked_pid = os.getpid()
        else:
            self._sockets.drop_inherited()

    @staticmethod
    def _sender_id() -> object:
        """Return an identity of the current task or thread. Each subclass implements this method."""

    def _set_up(self) -> None:
        """Create the sockets' manager and the subclass's own state. `__init__` calls this method last."""

    def _receive_plain_forms(self) -> None:
        """Make the node strip the type notes, as for a client in another language. Call it before connecting."""
        self._core.connection.reads_notes = False

    def _direct_calls(self, make: "type[Driver]") -> "DirectCalls | None":
        """Return the direct calls, if the client makes any. Keep its class `make` for `_make_sibling` in any case."""
        # Creates a further client of the same cluster, with the same key.
        self._make_sibling = make_client = functools.partial(
            make,
            cluster=self.cluster,
            reconnect=False,
            key_file=self.key_file,
        )
        if not self._is_direct:
            return None
        from fdn.client.direct import DirectCalls

        return DirectCalls(self._direct_access(), lambda address: make_client(address)._direct_access())

    def _direct_access(self) -> "ClientAccess":
        """Return what direct calls may use of this client."""
        from fdn.client.direct import ClientAccess

        return ClientAccess(
            client=self,
            core=self._core,
            operations=self._operations,
            clock=self._clock,
            blocks=self._BLOCKS,
            run=self._await_steps,
            begin_call=functools.partial(self._run_now, self._operations.begin_call),
            wait_for_success=None,
            awaits_replies=functools.partial(self._run_now, self._core.awaits_replies),
            in_background=self._in_background,
            check_process=self._check_process,
        )

    @property
    def _stops(self) -> ClientStops:
        return ClientStops(self._operations, self._clock, self._runners, self._sockets.acknowledged_bytes)

    @functools.cached_property
    def _durable_subscriptions(self) -> set[Any]:
        return set()

    def _is_in_handler(self) -> bool:
        """Return whether the caller is a handler of this client, or a task or thread that one has started."""
        if getattr(own_subscription_var.get(), "_client", None) is self:
            return True
        if (title := own_service_var.get()) and any(it.service.title is title for it in self._runners()):
            return True
        return any(it._source._is_in_handler for it in self._durable_subscriptions.copy())

    async def _drain_handlers(self) -> bool:
        """Drain all handlers for a close. Return False if the node is silent."""
        subscriptions = (*self._group_readers.copy(), *self._durable_subscriptions.copy())
        if readers := [it for it in subscriptions if not it._has_handler]:
            from fdn.receiving.cursor import finish_readers

            await finish_readers(*readers, work_s=DRAIN_S)
        durables = {it for it in self._durable_subscriptions.copy() if it._has_handler}
        for subscription in durables:
            self._in_background(functools.partial(_drain_durable, subscription))
        steps = self._stops.drain_handlers(lambda: not durables.isdisjoint(self._durable_subscriptions))
        has_replied = await self._await_steps(steps)
        await self._cancel_event_handlers()
        return has_replied

    async def _cancel_event_handlers(self) -> None:
        """Cancel the subscriptions' tasks, and wait for their end. The goodbye gives their events to other clients."""
        subscriptions = sorted(self._handling_subscriptions, key=lambda it: it._inbox.number)
        if tasks := [task for it in subscriptions if not it._loop.is_closed() for task in it._cancel_handlers()]:
            import asyncio  # imported late, because a blocking client has no such tasks

            await asyncio.wait(tasks, timeout=_CLEANUP_S)

    async def _close_after_handler(self) -> None:
        """Close in the background, because the caller is a handler. Wait until the node has the earlier messages."""
        if self._closes_begun != self._operations.closes:
            self._closes_begun = self._operations.closes
            contextvars.Context().run(self._in_background, lambda: resolved(self.close()))
        await self._await_steps(self._stops.wait_confirmed())

    def _own_service(self) -> ServedName | None:
        """Return the service whose handler is the caller, or None."""
        caller = self._sender_id()
        return next((job.service for job, runner in self._runners().items() if runner == caller), None)

    async def _drain_service(self, service: ServedName) -> None:
        """Drain a service. Its own handler cannot wait for that, so the drain then goes on in the background."""
        if self._own_service() is service:
            self._in_background(lambda: self._drain_service(service))
        else:
            await self._await_steps(self._stops.drain_service(service))

    async def _await_steps(self, steps: Steps[_T]) -> _T:
        """Run an operation to its end, from a coroutine that serves both clients. Only the asyncio client suspends."""
        result: _T = self._run_steps(steps)
        return result

    def _run_soon(self, function: Callable[..., object], *arguments: Any) -> None:
        """Act as `_run_now`, but postpone the call if a signal handler or finalizer has interrupted the client.

        `function` releases something. A forked child skips it, because the parent owns that thing.
        """
        if self._pid == os.getpid():
            self._run_now(function, *arguments)

    def _forget(self, pending: Pending) -> None:
        self._run_soon(self._core.forget, pending)

    def _failure(self, error: BaseException) -> BaseException:
        """Return a handler's exception as its caller should see it."""
        return raised_by_handler(error)

    def _check_process(self) -> None:
        if self._pid != os.getpid():
            if self._forked_pid != os.getpid():
                self._on_fork()  # a server that forks in C may skip Python's hooks
            if self._forked_pid != os.getpid():
                raise Error(
                    "this client was made before a fork, and the parent has used it",
                    hint="make a new one in the child, or use it only after the fork",
                )
            self._renew_locks()
            self._pid = os.getpid()

    def _renew_locks(self) -> None:
        """Replace the locks at a child's first use, because a gevent worker patches `threading` after its fork."""

    def _attempts_of(
        self, target: str, wait: bool | Duration, retry: object, timeout_s: float, items: object, meta: dict[int, Any]
    ) -> "CallAttempts":
        from fdn.client.call_attempts import CallAttempts

        return CallAttempts(
            target,
            wait=wait,
            retry=retry,
            timeout_s=timeout_s,
            has_items=items is not None,
            clock=self._clock,
            sleep=lambda seconds: self._await_steps(self._operations.back_off(seconds)),
            rand=self._operations._rand,
            match=meta.get(Meta.MATCH),
            pollers=self._pollers,
        )

    def _body_for(self, attempts: "CallAttempts", target: str, payload: Any) -> Any:
        return attempts.body_of(payload, lambda it: Encoded(self._operations.body_of(target, it)))

    async def _call_waiting(
        self,
        target: str,
        payload: Any,
        items: Any,
        timeout: Duration | None,
        headers: Any,
        retry: object,
        wait: bool | Duration,
        channel: str,
        meta: dict[int, Any],
    ) -> Body:
        """Make a call with `wait=`, and return the body of its reply."""
        if channel != "data":
            raise BadRequest(f"the call of {target} has channel={channel!r} and wait=", hint="omit one of the two")
        timeout_s = self._operations.timeout_s if timeout is None else positive_seconds("timeout", timeout)
        attempts = self._attempts_of(target, wait, retry, timeout_s, items, meta)
        if attempts.waits:
            meta[Meta.WAITS] = True
        payload = self._body_for(attempts, target, payload)

        async def attempt() -> Any:
            left_s = attempts.left_s()
            if items is not None:
                opening = self._open_streaming_call(target, payload, left_s, headers, None, channel, meta)
                return await resolved(self._call_with_items(opening, items))
            options = attempts.retries.with_retries_left(meta)
            return await self._await_steps(
                self._operations.call_encoded(
                    target, payload, timeout=left_s, headers=headers, retry=None, channel=channel, send_options=options
                )
            )

        body: Body = await attempts.run(attempt)
        return body

    def _open_streaming_call(
        self,
        target: str,
        payload: Any,
        timeout: Duration | None,
        headers: Any,
        retry: object,
        channel: str,
        send_options: dict[int, Any],
    ) -> Steps[Pending]:
        """Return the steps that send a call with a request stream."""
        if getattr(retry, "retries", retry):
            raise BadRequest(
                f"the call of {target} has retry= and items=", hint="omit retry=: items cannot be sent twice"
            )
        if channel != "data":
            raise BadRequest(
                f"the call of {target} has channel={channel!r} and items=",
                hint="omit channel=: items travel only on the channel data",
            )
        return self._operations.open(
            target,
            payload,
            timeout=timeout,
            headers=headers,
            streams_reply=False,
            streams_request=True,
            send_options=send_options,
        )

    def _refuse_member_work(self, obstacles: Collection[str]) -> None:
        """Raise `ConfigError` if there are any descriptions of work that needs a member."""
        if obstacles:
            raise ConfigError(
                f"only a member can run {'; '.join(obstacles)}",
                hint="move that to an app of its own, and run that app on a node: fdn.Node(app), or `fdn run`",
            )

    def _refuse_options(self, method: str, place: str, options: dict[str, Any]) -> None:
        """Refuse the options of a node's worker processes by name, and any other as Python does."""
        known = ("processes", "memory", "recycle_after", "timeout")
        if unknown := [name for name in options if name not in known]:
            raise TypeError(f"Client.{method}() got an unexpected keyword argument {unknown[0]!r}")
        self._refuse_member_work([f"{name}= of {place}" for name, value in options.items() if value])

    def _receiver(self) -> Callable[[], tuple[str, str]]:
        """Return the source of the name and the id in a handler's `Context`. A fork changes them."""
        core, name = self._core, self._given_name
        return lambda: (name or core.node, core.node)

    def _offer_task(self, task: Callable[..., Any]) -> Steps[ServedName]:
        """Validate a task, and return the steps that offer its worker."""
        worker = resolve(TASK_WORKER)(self, task)
        return self._noting(self._operations.offer(worker), f"task {worker.name}", task)

    def _noting(self, offering: Steps[ServedName], place: str, function: Any) -> Steps[ServedName]:
        service = yield from offering
        self._note_handler(place, function, service, lambda it: it.error is None and not it.is_draining)
        return service

    def _note_handler(self, place: str, handler: Any, owner: Any, is_open: Callable[[Any], bool]) -> None:
        """End the handler of a notebook's earlier cell that still has this place."""
        if is_interactive_session():
            from fdn.values.redefinitions import note_handler

            end = weakref.WeakMethod(self._end_replaced)
            node = self._core.connection.node.get("node", "")
            note_handler(place, handler, owner, is_open, lambda it: (alive := end()) and alive(it), lambda: [node])

    def _end_replaced(self, owner: Any) -> None:
        """End a service, a worker, a live subscription or a durable one."""
        from fdn.client.inbox import Inbox

        if isinstance(owner, ServedName):
            self._run_now(self._core.receivers.withdraw, owner)
        elif isinstance(owner, Inbox):
            self._run_now(self._core.receivers.unsubscribe, owner)
        elif (closing := owner.close()) is not None:  # only the asyncio client's method is a coroutine
            start_task(closing, name="fdn-replaced")

    def _check_room(self, channel: str, target: str, when_full: str) -> None:
        """Raise `Overloaded` if a message would wait for a full queue, and must not."""
        if when_full not in ("wait", "refuse"):
            raise BadRequest(f"when_full={when_full!r}", hint="expected 'wait' or 'refuse'")
        link = self._core.connection.links.get(channel)
        if when_full == "refuse" and link is not None and link.ready and type(target) is str:
            blocker = self._run_now(link.allowances.blocker, target, self._clock()) if link.allowances.left else ""
            if blocker or link.send_queue.full:
                raise Overloaded(f"the queue for {target} is full", hint="send less, or omit when_full=")

    def _wall(self) -> float:
        """Return the seconds since 1970; for an in-memory cluster, by that cluster's clock."""
        if not self._in_memory:
            return time.time()
        from fdn.client.memory_socket import cluster_wall

        return cluster_wall((self.endpoint, *self._seeds), self.id)

    def __repr__(self) -> str:
        phase = self._core.connection.phase.name.lower()
        return f"<Client {self.endpoint} cluster={self.cluster!r} node={self.node_name!r} {phase}>"

    @property
    def name(self) -> str:
        """This client's name. Callers append it to a service's name, as in `math.add@worker-1`."""
        return self._given_name or f"client pid {os.getpid()}"

    @property
    def node(self) -> dict[str, Any]:
        """The identity of the current or last connected node, as a dict."""
        return self._core.connection.node

    @property
    def node_id(self) -> str:
        """The id of the current or last connected node; empty before the first connection."""
        return str(self.node.get("node", ""))

    @property
    def node_name(self) -> str:
        """The name of the current or last connected node; empty before the first connection."""
        return str(self.node.get("name", ""))

    @property
    def endpoint(self) -> str:
        """The address of the current or last connected node; the first seed before any connection."""
        return self._core.connection.endpoint or self._seeds[0]

    @property
    def timeout(self) -> float:
        """The default time limit of every method, in seconds. It can be assigned."""
        return self._operations.timeout_s

    @timeout.setter
    def timeout(self, seconds: Duration) -> None:
        self._operations.timeout_s = to_seconds("timeout", seconds, required=True)

    @property
    def connections(self) -> int:
        """The number of successful connections. A value above 1 means that the client has reconnected."""
        return self._core.connection.connected

    @property
    def superseded(self) -> int:
        """The number of this client's casts and events that a newer value with `latest=` replaced before they left."""
        return sum(link.send_queue.superseded for link in self._core.connection.links.values())


async def _drain_durable(subscription: Any) -> None:
    await resolved(subscription.drain())


def _after_fork() -> None:
    for client in list(_clients):
        client._on_fork()


os.register_at_fork(after_in_child=_after_fork)


def decode_as(kind: Any, may_note: Callable[[], bool] | None = None) -> Decode:
    """Return the function that decodes a body as `returns=`, or with `may_note` as `payload=`. None is no type."""
    return plain if kind is None else _typed().decode_as(kind, may_note)


def decode_reply_as(reply_type: Any) -> Decode:
    """Return the function that decodes a call's result as `fdn.Reply[T]`. A system request has no instance."""
    decode = decode_as(value_type_of(reply_type))

    def decode_reply(body: Any) -> Reply[Any]:
        return Reply(decode(body.value), body.instance) if isinstance(body, Reply) else Reply(decode(body), "")

    return decode_reply


@functools.cache
def _typed() -> Any:
    """Import msgspec at the first use. An import statement would cost a microsecond in every call."""
    from fdn.client import typed

    return typed


def _keys_of(path: str) -> "ClientKeys":
    from fdn.client.client_keys import ClientKeys  # imported late, so that a client without keys starts quickly

    return ClientKeys(path, time.time)


def _rand() -> float:
    return random_bits(56) / 2.0**56
