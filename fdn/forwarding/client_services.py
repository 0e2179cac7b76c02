"""Services that clients serve: each is one instance, which this node announces to the cluster.

A client registers a service with a SUBSCRIBE on the `data` channel. The id of that SUBSCRIBE, called `number` here,
identifies the registration within its session. This module keeps the registrations. `client_switch` gives each message
to an instance, and `client_jobs` forwards it. Wire format: spec 0001, section 4.7.

A *mark* is a byte count that the client returns as its flow-control acknowledgement. A *holdup* is a running handler
that blocks queued messages. See `client_window` for both.
"""

import asyncio
import collections
import contextlib
import functools
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from typing import TYPE_CHECKING, Final

import msgspec

from fdn.errors import BadRequest, Error, Overloaded, Unreachable, to_wire
from fdn.forwarding.client_census import ClientReceiver
from fdn.forwarding.client_jobs import ClientJobs
from fdn.forwarding.client_liveness import ClientLiveness
from fdn.forwarding.client_probe import ClientProbe
from fdn.forwarding.client_service_options import ClientServiceOptions, read_options
from fdn.forwarding.client_switch import TargetSwitch, choose_again
from fdn.forwarding.client_window import ClientWindow, warn_of_unconfirmed
from fdn.forwarding.full_clients import FullClients
from fdn.handlers.client_instances import PINNED
from fdn.handlers.holdup_watch import WatchedReceiver
from fdn.messages.holdups import Holdup
from fdn.messages.offers import ClientOffer
from fdn.messages.payloads import encode
from fdn.parts import DURABLE_PREFIX, TASK_PREFIX
from fdn.registry.own_instances import QuantisedLoad
from fdn.runtime.data.data_plane import Origin, Ticket
from fdn.runtime.links.sessions import Session
from fdn.scopes.background import TaskSet, cancel, cancel_all
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey
from fdn.values.unfit_arguments import REFUSED_BY, refusers_of

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel
    from fdn.forwarding.client_workers import ClientWorkers

__all__ = ("ClientServices",)

_log = logging.getLogger(__name__)
_HEALTH_CHECK_S: Final = 0.25  # between two checks for other instances of a name whose client is blocked
_DRAIN_POLL_S: Final = 0.005
_RUNNING_POLL_S: Final = 0.02
_FULL_LOAD: Final = 10
_MOVED_FACTOR: Final = 2  # a moving client's service may exceed the limits by this factor
_BLOCKED: Final = "the event loop or the handler of its client is blocked"


class ClientServices:
    """Offers clients' services to the cluster, and relays their calls.

    Args:
        announce: Announces this node's services to the cluster, and returns within the given timeout.
        arrived: Returns when the calls and casts that were routed to a name on this node have arrived.
        make_workers: Called for the first client that runs tasks or handles durable events.
    """

    def __init__(
        self,
        kernel: "Kernel",
        probe: ClientProbe,
        announce: Callable[[float], Awaitable[object]],
        arrived: Callable[[str], Awaitable[None]],
        make_workers: "Callable[[], ClientWorkers]",
    ) -> None:
        self._kernel = kernel
        self._dispatcher = kernel.dispatcher
        self._node = kernel.identity.node
        self._settings = kernel.settings
        self._loop = kernel.loop
        self._probe = probe
        self._announce = announce
        self._arrived = arrived
        self._make_workers = make_workers
        self._workers: ClientWorkers | None = None
        self._liveness: dict[Session, ClientLiveness] = {}
        self._by_session: dict[Session, dict[int, ClientJobs]] = {}  # and by the id of the SUBSCRIBE
        self._by_owner: collections.Counter[object] = collections.Counter()
        self._count = 0
        self._is_stopping = False
        self._switches: dict[str, TargetSwitch] = {}  # by target
        self._loads: dict[ClientJobs, QuantisedLoad] = {}
        self._full = FullClients(
            self._node, kernel.directory.index, self._dispatcher, kernel.streams.next_id, self._describe, self._loop
        )
        self._blocked: dict[ClientJobs, None] = {}
        self._unconfirmed: dict[ClientJobs, None] = {}  # the registrations whose SUBSCRIBE awaits its reply
        self._announcing: asyncio.Task[None] | None = None  # the announcement that has yet to compose its record
        self._tasks = TaskSet("fdn-client-services")
        self._is_closed = False
        self._health_timer: asyncio.TimerHandle | None = None

    def names(self) -> Collection[str]:
        """Return the names that clients serve."""
        return self._dispatcher.client_services.keys()

    def receivers(self) -> Iterator[ClientReceiver]:
        """Yield each service and worker, with the jobs that wait at this node for that very client."""
        for it in self._all():
            yield ClientReceiver(it.session, it.number, it.service.name, backlog=it.queued, running=it.in_flight)
        for worker in self._workers.all if self._workers else ():
            yield ClientReceiver(worker.session, worker.number, worker.name, running=worker.running)

    def moving_names(self) -> set[str]:
        """Return the names of the clients that can move to another node without a failed call."""
        return {it.service.name for it in self._all() if it.session.has_handover}

    def windows(self) -> Iterator[tuple[Session, ClientWindow]]:
        """Yield the session and the send window of each registration."""
        return ((it.session, it.window) for it in self._all())

    def occupy(self, session: Session, target: str) -> Callable[[], None]:
        """Take a slot for a call that has moved here with its client. Return the function that frees the slot."""
        registered = self._switches[target].registered if target in self._switches else ()
        return next((it.occupy() for it in registered if it.session is session), lambda: None)

    def service_of(self, client: str, target: str) -> str:
        """Return the name under which a client serves a target, here or at another node."""
        index = self._kernel.directory.index
        instance = index.serving_by_id(target).get(client)
        return index.service_of(target) if instance is None else instance.service

    def working_sessions(self) -> list[Session]:
        """Return the sessions of the clients that run tasks or handle durable events."""
        return [worker.session for worker in self._workers.all] if self._workers else []

    def drain_all(self) -> None:
        """Drain the services and workers of the clients with `handover`, because this node stops."""
        self._is_stopping = True
        workers = sorted(self._workers.all if self._workers else (), key=lambda it: (it.peer, it.number))
        self._drain([it for it in self._all() if it.session.has_handover])
        for worker in workers:
            if worker.session.has_handover and not worker.is_leaving:
                self._drain_worker(worker.session, worker.number)

    def on_subscribe(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Handle a client's SUBSCRIBE, which registers or updates a service, or registers a worker."""
        if not isinstance(origin, Session) or not origin.is_client:
            return
        try:
            if envelope.to.startswith((TASK_PREFIX, DURABLE_PREFIX)):
                self._workers = self._workers or self._make_workers()
                self._workers.add(origin, self._liveness_of(origin), envelope)
                return
            options = read_options(envelope.to, envelope.body, self._settings.calls.client_service_calls_max)
            if (client := self._find(origin, envelope.id)) is None:
                client = self._add(origin, envelope.id, envelope.to, options)
            elif client.service.name != envelope.to or client.options.methods != options.methods:
                raise BadRequest(f"subscription {envelope.id} exists", hint="choose another id")
            else:
                client.configure(options)
        except Error as error:
            self._fail(origin, envelope.id, error)
        except (ValueError, RecursionError) as error:
            self._fail(origin, envelope.id, BadRequest(f"SUBSCRIBE cannot be read: {error}"))
        else:
            self._unconfirmed[client] = None
            self._on_change([client])
            self._announce_soon()

    def on_unsubscribe(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Handle a client's UNSUBSCRIBE: withdraw a service or a worker, or drain it if `to` is "drain"."""
        if not isinstance(origin, Session):
            return
        client = self._find(origin, envelope.id)
        if client is not None:
            (self._drain if envelope.to == "drain" else self._remove)([client])
        elif envelope.to == "drain":
            self._drain_worker(origin, envelope.id)
        else:
            self._end_worker(origin, envelope.id)

    def on_begun(self, origin: Origin, envelope: Envelope) -> None:
        """Handle a worker's announcement that a run has begun."""
        liveness = self._liveness.get(origin) if isinstance(origin, Session) else None
        if liveness is not None and (on_notice := liveness.unannounced.pop(envelope.id, None)):
            on_notice()

    def on_returned(self, origin: Origin, returned: Envelope) -> None:
        """Pass a cast that a serving client has refused back to its sender, with that client among its refusers."""
        switch, meta, returns = self._switches.get(returned.to), returned.meta or {}, self._kernel.caller.returned
        sender = meta.pop(MetaKey.ORIGIN, None)
        if switch is None or not isinstance(sender, str) or all(it.session is not origin for it in switch.registered):
            return
        is_repeated = origin.peer in refusers_of(meta)
        meta[REFUSED_BY] = (*refusers_of(meta), origin.peer)
        # A sender that routes by node would come back here.
        if PINNED not in meta and (is_repeated or not refusers_of(meta) or not switch.candidates(meta)):
            meta[REFUSED_BY] = (*refusers_of(meta), self._node)
        if is_repeated or not returns.may_cast(origin.peer, returned.to):
            del meta[REFUSED_BY]  # so the cast fails at its sender
        returns.pass_back(sender, returned)

    def on_notice(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Pass a client's returned mark, or its holdup report, to the flow-control window of its service."""
        if isinstance(origin, Session) and (client := self._find(origin, envelope.id)) is not None:
            client.window.on_notice(envelope)

    def holdups(self) -> Iterator[tuple[WatchedReceiver, Holdup]]:
        """Query the busy clients for stuck handlers, and yield the holdups that they have last reported.

        If senders wait for clients without progress, also open the windows that only their count has closed.
        """
        is_backlogged = self._kernel.data.flows.is_backlogged
        for client in list(self._all()):
            if (holdup := client.window.holdup(client.queued)) is not None:
                yield WatchedReceiver(client, client.service.name, True, client.id, client.session.client.name), holdup
            if client.queued and not _makes_progress(client) and any(map(is_backlogged, client.switches)):
                client.window.waive_count()
            if client in self._loads and not client.is_free:  # also one whose window casts have closed
                self._full.watch(client)
            if client in self._loads and self._loads[client].update(client.load):
                self._describe(client)

    def session_closed(self, session: Session) -> None:
        """Remove the services and workers of a client whose session has ended."""
        if (liveness := self._liveness.pop(session, None)) is not None:
            liveness.close()
        clients = list(self._by_session.get(session, {}).values())
        for client in clients:
            if client.window.has_marks and not session.has_sent_bye:  # a client without marks confirms no cast
                unconfirmed = client.window.sent_messages - client.window.arrived_messages
                warn_of_unconfirmed(unconfirmed, "cast", client.service.name, session.peer)
        self._remove(clients)
        for worker in self._workers.of(session) if self._workers else ():
            worker.on_lost()

    def recheck_access(self, check_access: Callable[[str, str, str], Error | None]) -> None:
        """After a change of the access rules, end the registrations that they no longer allow."""
        for client in list(self._all()):
            name = client.service.name
            denied = check_access(client.id, "serve", name) or self._denial_of_methods(client.id, name, client.options)
            if denied := denied or self._dispatcher.suspended.get(name):
                self._refuse([client], denied)
        if self._workers is not None:
            self._workers.recheck_access(check_access)

    async def close(self) -> None:
        """Stop all timers and tasks, and close the workers."""
        self._is_closed = True
        for liveness in self._liveness.values():
            liveness.close()
        for client in self._all():
            client.window.close()
        cancel(self._health_timer)
        self._full.close()
        await cancel_all(*self._tasks)
        if self._workers is not None:
            await self._workers.close()

    # -- registrations

    def _all(self) -> Iterator[ClientJobs]:
        return (client for clients in self._by_session.values() for client in clients.values())

    def _find(self, session: Session, number: int) -> ClientJobs | None:
        return self._by_session.get(session, {}).get(number)

    def _is_registered(self, client: ClientJobs) -> bool:
        return self._find(client.session, client.number) is client

    def _liveness_of(self, session: Session) -> ClientLiveness:
        if session not in self._liveness:
            self._liveness[session] = ClientLiveness(session, self._kernel.streams, self._liveness)
            self._liveness[session].watchers.add(lambda: self._on_change(self._by_session.get(session, {}).values()))
        return self._liveness[session]

    def _add(self, session: Session, number: int, name: str, options: ClientServiceOptions) -> ClientJobs:
        """Register a client's service, or raise if it is denied or exceeds a limit."""
        kernel = self._kernel
        if denied := self._denial_of_methods(session.peer, name, options):
            raise denied
        is_moving = options.moved or any(it.client == session.peer for it in kernel.directory.index.instances(name))
        limit = self._settings.calls.client_services_max * (_MOVED_FACTOR if is_moving else 1)
        if self._count >= limit:
            message = f"clients of this node serve {self._count} names (calls.client_services_max)"
            raise Overloaded(message, hint="serve at another node")
        # `owner` is the client's key, or without keys its id. One owner leaves capacity for others.
        if (owned := self._by_owner[session.owner]) >= max(1, limit // 2):
            raise Overloaded(
                f"clients of one name serve {owned} names, half of `calls.client_services_max`",
                hint="serve fewer names, with more methods, or at another node",
            )
        window = ClientWindow(session, number, self._settings.data.client_window_bytes, self._loop)
        liveness = self._liveness_of(session)
        client = ClientJobs(
            name, options, session, number, liveness, window, self._dispatcher, kernel.streams, kernel.data.give_up
        )
        self._dispatcher.add_client(client.service, client)
        for target in client.service.methods:
            if target not in self._switches:
                switch = TargetSwitch(target, self._dispatcher, kernel.directory, self._node)
                self._switches[target] = self._dispatcher.client_targets[target] = switch
            client.switches[target] = self._switches[target]
            client.switches[target].registered.append(client)
        # A window that only its count has closed opens again, by the client's progress or by a waiver.
        client.service.clients_make_progress = functools.partial(_makes_progress, client, or_may_open=True)
        window.on_stuck = lambda: self._on_change([client])
        client.on_full = functools.partial(self._full.watch, client)
        self._by_session.setdefault(session, {})[number] = client
        self._by_owner[session.owner] += 1
        self._count += 1
        self._loads[client] = QuantisedLoad()
        self._probe.watch(session)
        return client

    def _denial_of_methods(self, client: str, name: str, options: ClientServiceOptions) -> Error | None:
        """Return the error of a rule that denies one method, which the client could not serve as a function either."""
        if (access := self._kernel.access) is None:
            return None
        denials = (access.permissions.explicit_denial(client, "serve", f"{name}.{it}") for it in options.methods)
        return next(filter(None, denials), None)

    def _remove(self, clients: Collection[ClientJobs]) -> None:
        """Remove some registrations, fail their calls, and give their waiting jobs to other instances."""
        if clients:
            self._announce_soon()  # first, so that the retries of their calls find the new table
        for client in clients:
            session, name = client.session, client.service.name
            del self._by_session[session][client.number], self._loads[client]
            if not self._by_session[session]:
                del self._by_session[session]
            self._by_owner[session.owner] -= 1
            if not self._by_owner[session.owner]:
                del self._by_owner[session.owner]
            self._count -= 1
            self._blocked.pop(client, None)
            self._full.forget(client)
            self._unconfirmed.pop(client, None)
            self._probe.release(session)
            client.window.close()
            for target, switch in client.switches.items():
                switch.registered.remove(client)
                if not switch.registered:
                    del self._switches[target], self._dispatcher.client_targets[target]
            self._dispatcher.remove_client(client.service)
            gone = Unreachable(f"client {client.id} serves {name} no longer", hint="call again", maybe_carried_out=True)
            gone.facts["withdrawn"] = True
            client.on_gone(gone)
            if client.in_flight:
                self._tasks.spawn(client.close(awaits_tasks=True))
        choose_again(_switches_of(clients), clients)

    def _refuse(self, clients: Collection[ClientJobs], error: Error) -> None:
        self._remove(clients)
        for client in clients:
            self._fail(client.session, client.number, error)

    def _fail(self, session: Session, number: int, error: Error) -> None:
        session.reply(Envelope(Kind.ERROR, "", number, 0, None, encode(to_wire(error, node=self._node))))

    # -- announcements

    def _on_change(self, changed: Iterable[ClientJobs]) -> None:
        """Announce the state of some registrations, and choose again for the jobs that wait for their targets."""
        clients = list(filter(self._is_registered, changed))
        for client in clients:
            self._describe(client)
            if client.is_blocked:
                self._blocked[client] = None
        choose_again(_switches_of(clients))
        if self._blocked and self._health_timer is None:
            self._health_timer = self._loop.call_later(_HEALTH_CHECK_S, self._check_blocked)

    def _check_blocked(self) -> None:
        """Describe the blocked clients again, because the other instances of their names come and go."""
        self._health_timer = None
        self._blocked = {it: None for it in self._blocked if it.is_blocked}
        self._on_change([it for it in self._blocked if self._describe(it)])

    def _describe(self, client: ClientJobs) -> bool:
        """Update a client's entry in its node's offer. Return whether it has changed."""
        options, service = client.options, client.service
        # Callers can avoid a blocked client only if its name has another instance.
        instances = self._kernel.directory.index.instances(service.name) if client.is_blocked else ()
        is_avoided = any(it.id != client.id for it in instances)
        client.loses_keys = _loses_keys(client)
        offer = ClientOffer(
            id=client.id,
            name=client.session.hello.identity.name,
            concurrency=options.concurrency,
            version=options.version,
            capabilities=options.capabilities,
            methods=options.methods,
            idempotent=options.idempotent,
            labels=options.labels,
            weight=options.weight,
            ready=options.ready and not client.is_draining,
            health="critical" if is_avoided else options.health,
            note=_BLOCKED if is_avoided else options.note,
            endpoint=options.endpoint,
            load=self._load_of(client),
            keeps_keys=is_avoided and options.health != "critical" and not client.loses_keys,
        )
        if offer == service.client_offer:
            return False
        service.client_offer = offer
        self._announce_soon()
        return True

    def _load_of(self, client: ClientJobs) -> int:
        """Return the load to announce. The average lags, so it does not make a client with a free slot look full."""
        if client in self._full.announced:
            return _FULL_LOAD
        return min(self._loads[client].published, _FULL_LOAD - client.is_free)

    def _announce_soon(self) -> "asyncio.Task[None]":
        """Return the task of the next announcement. Changes that arrive together share one."""
        if self._announcing is None:
            self._announcing = self._tasks.spawn(self._announce_and_confirm())
        return self._announcing

    async def _announce_and_confirm(self) -> None:
        """Announce the offers, and confirm the new registrations. While the record is too large, refuse the newest."""
        self._announcing = None
        added, self._unconfirmed = list(self._unconfirmed), {}
        while not self._is_closed:  # the last sessions end after that, when the control plane may be gone
            try:
                await self._announce(self._settings.events.subscribe_timeout_s)
                break
            except Error as error:
                if not (added := list(filter(self._is_registered, added))):
                    _log.warning("the services of clients could not be announced: %s", error)
                    return
                excess, refused = -self._kernel.offer_bytes_left(), [added.pop()]
                while added and (excess := excess - _offer_bytes_max(refused[-1])) > 0:
                    refused.append(added.pop())
                self._refuse(refused, error)
        for client in filter(self._is_registered, added):
            client.session.reply(Envelope(Kind.REPLY, "", client.number))

    # -- drains

    def _end_worker(self, session: Session, number: int) -> None:
        for worker in self._workers.of(session) if self._workers else ():
            if worker.number == number:
                worker.leave()

    def _drain_worker(self, session: Session, number: int) -> None:
        """End a worker. It has no backlog here, so its END follows at once."""
        self._end_worker(session, number)
        session.reply(Envelope(Kind.END, "", number))

    def _drain(self, clients: list[ClientJobs]) -> None:
        clients = [it for it in clients if not it.is_draining]
        for client in clients:
            client.is_draining = True
        self._on_change(clients)
        for client in clients:
            self._tasks.spawn(self._finish_drain(client, self._announce_soon()))

    async def _finish_drain(self, client: ClientJobs, announced: "asyncio.Task[None]") -> None:
        """Wait for the messages on their way, send a client the jobs that no other instance takes, and then END."""
        await asyncio.wait([announced])
        while self._is_registered(client):
            began, progress = self._loop.time(), client.window.progress
            await self._arrived(client.service.name)
            # That wait has a timeout, which the client's own backlog may have used up.
            is_busy = progress is None or progress != client.window.progress
            if not is_busy or not 0 < self._settings.drain_timeout_s / 2 <= self._loop.time() - began:
                break
        await self._wait_sent(client)
        # A caller may still address the client about a running call, for example to abort it.
        is_running = client.watch_running()
        while is_running() and self._is_registered(client) and not self._may_be_moving(client):  # noqa: ASYNC110
            await asyncio.sleep(_RUNNING_POLL_S)
        await self._wait_sent(client)
        client.is_drained = True
        self._on_change([client])
        outlet = client.session.outlet()
        with contextlib.suppress(Unreachable):
            while self._is_registered(client) and not outlet.try_send(Envelope(Kind.END, "", client.number)):
                await outlet.wait_capacity()

    async def _wait_sent(self, client: ClientJobs) -> None:
        while self._is_registered(client) and client.expects_jobs:  # noqa: ASYNC110  # no one event ends that
            await asyncio.sleep(_DRAIN_POLL_S)

    def _may_be_moving(self, client: ClientJobs) -> bool:
        """Return whether a client may serve on over another connection, whose messages wait for the END of this one."""
        if self._is_stopping or self._kernel.directory.is_draining(self._node):
            return True
        if any(it.id == client.id and it is not client for it in _siblings_of(client)):
            return True
        known = (self._kernel.directory.index.serving_by_id(it).get(client.id) for it in client.switches)
        return any(it is not None and it.node != self._node for it in known)


def _switches_of(clients: Iterable[ClientJobs]) -> Collection[TargetSwitch]:
    return dict.fromkeys(switch for client in clients for switch in client.switches.values())


def _siblings_of(client: ClientJobs) -> Iterator[ClientJobs]:
    """Yield the clients that share a target with a client, and that client itself."""
    return (it for switch in client.switches.values() for it in switch.registered)


def _makes_progress(client: ClientJobs, *, or_may_open: bool = False) -> bool:
    windows = (it.window for it in _siblings_of(client))
    return any(it.makes_progress or (or_may_open and it.is_closed_by_count) for it in windows)


def _loses_keys(client: ClientJobs) -> bool:
    """Return whether a client is frozen, or is unreachable and has a successor.

    A short cut must not reorder a key's messages. A successor has joined since the client's last reply, and so has
    changed the keys' owners anyway.
    """
    liveness = client.liveness
    if liveness.is_frozen or not liveness.is_unreachable:
        return liveness.is_frozen
    heard_at = max(liveness.last_heard_at, client.joined_at)
    return any(it is not client and it.joined_at >= heard_at for it in _siblings_of(client))


def _offer_bytes_max(client: ClientJobs) -> int:
    """Return a bound on the bytes that a registration adds to the record: its own entry, and a summary of it."""
    return 2 * len(msgspec.msgpack.encode((client.service.name, client.options, client.service.client_offer)))
