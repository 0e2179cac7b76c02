"""Services that clients serve: this node announces them to the cluster as its own, and forwards their calls.

A client registers a service with a SUBSCRIBE on the `data` channel. The id of that SUBSCRIBE, called `number` here,
identifies the registration within its session. This module keeps the registrations. `serving_clients` and
`client_jobs` forward the calls. Wire format: spec 0001, section 4.7.

A *provider* is one client that serves one name. A *mark* is a byte count that the client returns as its flow-control
acknowledgement. A *holdup* is a running handler that blocks queued messages. See `client_window` for both.
"""

import asyncio
import contextlib
import functools
import itertools
import logging
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterator
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.calls.returned_casts import ReturnedCasts
from fdn.calls.stream_calls import StreamCaller
from fdn.errors import BadRequest, Error, Overloaded, Unreachable, to_wire
from fdn.forwarding.client_census import ClientReceiver
from fdn.forwarding.client_jobs import ClientJobs
from fdn.forwarding.client_liveness import ClientLiveness
from fdn.forwarding.client_probe import ClientProbe
from fdn.forwarding.client_window import ClientWindow, warn_of_unconfirmed
from fdn.forwarding.serving_clients import ServingClient, ServingClients
from fdn.handlers.dispatch import Dispatcher
from fdn.handlers.holdup_watch import WatchedReceiver
from fdn.handlers.jobs import Job
from fdn.handlers.services import Service
from fdn.messages.holdups import Holdup
from fdn.messages.offers import Offer, Variant
from fdn.messages.payloads import encode
from fdn.parts import DURABLE_PREFIX, TASK_PREFIX
from fdn.runtime.data.data_plane import Origin, Ticket
from fdn.runtime.links.sessions import Session
from fdn.scopes.background import TaskSet, cancel, cancel_all, start_task
from fdn.settings import Settings
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey
from fdn.values.unfit_arguments import REFUSED_BY, refusers_of

if TYPE_CHECKING:
    from fdn.forwarding.client_workers import ClientWorkers

__all__ = ("ClientServiceOptions", "ClientServices")

_log = logging.getLogger(__name__)
_HEALTH_CHECK_S: Final = 0.25  # between two checks for other instances of a name whose clients are blocked
_DRAIN_POLL_S: Final = 0.005


class ClientServiceOptions(msgspec.Struct, frozen=True):
    """The body of a client's SUBSCRIBE on `data`: the options of the service that it registers.

    Attributes:
        version: The application's version of the service.
        capabilities: Labels.
        concurrency: The number of calls that the client accepts at once.
    """

    version: str = ""
    capabilities: tuple[str, ...] = ()
    concurrency: int = 64


_options_decoder = msgspec.msgpack.Decoder(ClientServiceOptions | None)


class ClientServices:
    """Offers clients' services to the cluster, and relays their calls.

    Args:
        announce: Announces this node's services to the cluster, and returns within the given timeout.
        arrived: Returns when the calls and casts that were routed to a name on this node have arrived.
        end_session: Ends a client's session, with a reason.
        is_offered_elsewhere: Returns whether another member offers a name.
        score: Tests a match against a variant of a name; see `ServingClients`.
        is_backlogged: Returns whether the backlog of a name makes a sender wait.
        make_workers: Called for the first client that runs tasks or handles durable events.
    """

    def __init__(
        self,
        dispatcher: Dispatcher,
        streams: StreamCaller,
        probe: ClientProbe,
        node: str,
        settings: Settings,
        loop: asyncio.AbstractEventLoop,
        announce: Callable[[float], Awaitable[object]],
        arrived: Callable[[str], Awaitable[None]],
        end_session: Callable[[Session, str], None],
        is_offered_elsewhere: Callable[[str], bool],
        score: Callable[[str, str, Variant], int | None],
        is_backlogged: Callable[[str], bool],
        make_workers: "Callable[[], ClientWorkers]",
    ) -> None:
        self._is_offered_elsewhere = is_offered_elsewhere
        self._score = score
        self._is_backlogged = is_backlogged
        self._liveness: dict[Session, ClientLiveness] = {}
        self._make_workers = make_workers
        self._workers: ClientWorkers | None = None
        self._dispatcher = dispatcher
        self._streams = streams
        self._probe = probe
        self._node = node
        self._loop = loop
        self._announce = announce
        self._arrived = arrived
        self._end_session = end_session
        self._announce_s = settings.events.subscribe_timeout_s
        self._drain_timeout_s = settings.drain_timeout_s
        self._max = settings.calls.client_services_max
        self._session_max = settings.events.client_subscriptions_max
        self._owner_max = max(1, self._max // 2)  # so that one client with many connections leaves capacity for others
        self._in_flight_max = settings.calls.client_service_calls_max
        self._window_bytes = settings.data.client_window_bytes
        self._windows: dict[tuple[Session, int], ClientWindow] = {}
        # By name.
        self._served: dict[str, ServingClients] = {}
        # The name of each registration. This and `_windows` are keyed by session and SUBSCRIBE id.
        self._by_number: dict[tuple[Session, int], str] = {}
        self._unannounced: list[tuple[Session, int]] = []  # names that arrive together share one announcement
        self._has_withdrawn = False  # since the last announcement of withdrawals
        self._tasks = TaskSet()
        self._health_timer: asyncio.TimerHandle | None = None

    def names(self) -> Collection[str]:
        """Return the names that clients serve."""
        return self._served.keys()

    def clients_of(self, name: str, match: str = "") -> list[str]:
        """Return the ids of the matching clients that serve a name, also of the drained ones that may have moved."""
        if (served := self._served.get(name)) is None:
            return []
        clients = (*served.providers, *served.finishing)
        return sorted({it.session.peer for it in clients if not match or served.score(match, it.variant) is not None})

    def receivers(self) -> Iterator[ClientReceiver]:
        """Yield each service and worker, with the jobs that wait at this node for that very client."""
        for name, served in self._served.items():
            for it in (*served.providers, *served.finishing):
                yield ClientReceiver(it.session, it.number, name, backlog=it.queued, running=it.running)
        for worker in self._workers.all if self._workers else ():
            yield ClientReceiver(worker.session, worker.number, worker.name, running=worker.running)

    def moving_names(self) -> set[str]:
        """Return the names of the clients that can move to another node without a failed call."""
        return {name for (session, _), name in self._by_number.items() if session.has_handover}

    def windows(self) -> Iterator[tuple[Session, ClientWindow]]:
        """Yield the session and the send window of each registration."""
        return ((session, window) for (session, _), window in self._windows.items())

    def working_sessions(self) -> list[Session]:
        """Return the sessions of the clients that run tasks or handle durable events."""
        return [worker.session for worker in self._workers.all] if self._workers else []

    def drain_all(self) -> None:
        """Drain the services and workers of the clients with `handover`, because this node stops."""
        workers = sorted(self._workers.all if self._workers else (), key=lambda it: (it.peer, it.number))
        for session, number in (*self._by_number, *((it.session, it.number) for it in workers if not it.is_leaving)):
            if session.has_handover:
                self._drain(session, number)

    def on_subscribe(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Handle a client's SUBSCRIBE, which registers a service, or a worker for tasks or durable events."""
        if not isinstance(origin, Session) or not origin.is_client:
            return
        try:
            if envelope.to.startswith((TASK_PREFIX, DURABLE_PREFIX)):
                self._workers = self._workers or self._make_workers()
                self._workers.add(origin, self._liveness_of(origin), envelope)
                return
            options = _options_decoder.decode(envelope.body) or ClientServiceOptions()
            self._add(origin, envelope.id, envelope.to, options)
        except Error as error:
            self._fail(origin, envelope.id, error)
        except (ValueError, RecursionError) as error:
            self._fail(origin, envelope.id, BadRequest(f"SUBSCRIBE cannot be read: {error}"))
        else:
            self._unannounced.append((origin, envelope.id))
            self._start(self._announce_new())

    def on_unsubscribe(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Handle a client's UNSUBSCRIBE: withdraw a service or a worker, or drain it if `to` is "drain"."""
        if not isinstance(origin, Session):
            return
        if envelope.to == "drain":
            self._drain(origin, envelope.id)
        else:
            self._remove(origin, envelope.id)
            self._end_worker(origin, envelope.id)

    def on_begun(self, origin: Origin, envelope: Envelope) -> None:
        """Handle a worker's announcement that a run has begun."""
        liveness = self._liveness.get(origin) if isinstance(origin, Session) else None
        if liveness is not None and (on_notice := liveness.unannounced.pop(envelope.id, None)):
            on_notice()

    def on_returned(self, returns: ReturnedCasts, origin: Origin, returned: Envelope) -> None:
        """Pass a cast that a serving client has refused back to its sender, with that client among its refusers."""
        served, meta = self._served.get(returned.to), returned.meta or {}
        clients = () if served is None else (*served.providers, *served.finishing)
        sender = meta.pop(MetaKey.ORIGIN, None)
        if served is None or not isinstance(sender, str) or all(it.session is not origin for it in clients):
            return
        if not served.note_refusal(meta, origin.peer):
            meta[REFUSED_BY] = (*refusers_of(meta), self._node)
        if not returns.may_cast(origin.peer, returned.to):
            del meta[REFUSED_BY]  # so the cast fails at its sender
        returns.pass_back(sender, returned)

    def on_notice(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Pass a client's returned mark, or its holdup report, to the flow-control window of its service."""
        if isinstance(origin, Session) and (window := self._windows.get((origin, envelope.id))) is not None:
            window.on_notice(envelope)

    def holdups(self) -> Iterator[tuple[WatchedReceiver, Holdup]]:
        """Query the busy clients for stuck handlers, and yield the holdups that they have last reported.

        If senders wait for clients without progress, also open the windows that only their count has closed.
        """
        for name, served in list(self._served.items()):
            jobs = self._dispatcher.workers_of(name)
            waiting = jobs.unsent if isinstance(jobs, ClientJobs) else served.waiting
            for provider in list(served.providers):
                if (holdup := provider.window.holdup(waiting + provider.queued)) is not None:
                    yield WatchedReceiver(provider, name, is_service=True, client=provider.session.peer), holdup
            is_awaited = waiting or any(it.queued for it in served.providers)
            if is_awaited and not served.make_progress() and self._is_backlogged(name):
                for provider in list(served.providers):
                    provider.window.waive_count()

    def session_closed(self, session: Session) -> None:
        """Remove the services and workers of a client whose session has ended."""
        if (liveness := self._liveness.pop(session, None)) is not None:
            liveness.close()
        for key in [key for key in self._by_number if key[0] is session]:
            window = self._windows[key]
            if window.has_marks and not session.has_sent_bye:  # a client without marks confirms no cast
                unconfirmed = window.sent_messages - window.arrived_messages
                warn_of_unconfirmed(unconfirmed, "cast", self._by_number[key], session.peer)
            self._remove(*key)
        for worker in self._workers.of(session) if self._workers else ():
            worker.on_lost()

    def recheck_access(self, check_access: Callable[[str, str, str], Error | None]) -> None:
        """After a change of the access rules, end the registrations that they no longer allow."""
        for (session, number), name in list(self._by_number.items()):
            if denied := check_access(session.peer, "serve", name) or self._dispatcher.suspended.get(name):
                self._remove(session, number)
                self._fail(session, number, denied)
        if self._workers is not None:
            self._workers.recheck_access(check_access)

    async def close(self) -> None:
        """Stop all timers and tasks, and close the workers."""
        for liveness in self._liveness.values():
            liveness.close()
        for window in self._windows.values():
            window.close()
        cancel(self._health_timer)
        await cancel_all(*self._tasks)
        if self._workers is not None:
            await self._workers.close()

    # -- providers

    def _liveness_of(self, session: Session) -> ClientLiveness:
        if session not in self._liveness:
            self._liveness[session] = ClientLiveness(session, self._streams, self._liveness)
            self._liveness[session].watchers.add(self._on_liveness)
        return self._liveness[session]

    def _on_liveness(self) -> None:
        """Let waiting calls choose again. While all clients of a name are blocked, callers prefer other members."""
        for served in self._served.values():
            served.wake_all()
        self._check_health()

    def _check_health(self) -> None:
        """Mark each name as unhealthy whose clients are all blocked while another member offers it.

        The check repeats while any name is blocked, because other instances come and go.
        """
        cancel(self._health_timer)
        is_changed = is_any_blocked = False
        for name, served in self._served.items():
            is_blocked = bool(served.providers) and all(it.is_blocked for it in served.providers)
            is_any_blocked |= is_blocked
            is_avoided = is_blocked and self._is_offered_elsewhere(name)
            reason = "the event loop or the handler of its client is blocked" if is_avoided else ""
            before = served.service.offer
            served.service.unhealthy_reason = reason
            is_changed |= _update_offer(served) != before
        if is_changed:
            self._start(self._announce_health())
        self._health_timer = self._loop.call_later(_HEALTH_CHECK_S, self._check_health) if is_any_blocked else None

    async def _announce_health(self) -> None:
        """Announce the changed health, without waiting for the members' confirmations."""
        try:
            await self._announce(0.0)
        except Error as error:
            _log.warning("the health of the services of clients could not be announced: %s", error)

    def _add(self, session: Session, number: int, name: str, options: ClientServiceOptions) -> None:
        """Register a client as a provider of a name, or raise if the request is invalid or exceeds a limit."""
        if (session, number) in self._by_number:
            raise BadRequest(f"subscription {number} exists", hint="choose another id")
        if options.concurrency < 1:
            raise BadRequest(f"concurrency={options.concurrency}", hint="expected at least 1")
        if len(self._by_number) >= self._max:
            raise Overloaded(
                f"clients of this node serve {len(self._by_number)} names (calls.client_services_max)",
                hint="serve at another node",
            )
        # `owner` is the identity to which quotas apply: the client's key, or without keys its id.
        if sum(each.owner == session.owner for each, _ in self._by_number) >= self._owner_max:
            raise Overloaded(
                f"clients of one name serve {self._owner_max} names, half of `calls.client_services_max`",
                hint="serve fewer names, with more methods, or at another node",
            )
        if sum(each is session for each, _ in self._by_number) >= self._session_max:
            raise Overloaded(
                f"this client serves {self._session_max} names (events.client_subscriptions_max)",
                hint="serve fewer names, with more methods",
            )
        served = self._served.get(name)
        if served is None:
            served = self._offer(name)
        window = self._windows[session, number] = ClientWindow(session, number, self._window_bytes, self._loop)
        window.on_taken = served.wake_all
        window.on_stuck = self._on_liveness
        provider = ServingClient(
            session=session,
            liveness=self._liveness_of(session),
            number=number,
            concurrency=options.concurrency,
            window=window,
            variant=Variant(options.version, tuple(sorted(options.capabilities))),
            hash_id=_hash_id(served, session),
            joined_at=self._loop.time(),
        )
        served.providers.append(provider)
        self._by_number[session, number] = name
        self._probe.watch(session)
        served.service.unhealthy_reason = ""
        _update_offer(served)
        served.wake_all()

    def _offer(self, name: str) -> ServingClients:
        """Add a relayed service to the dispatcher, for the first provider of a name."""
        score = functools.partial(self._score, name)
        served = ServingClients(self._streams, self._node, self._dispatcher.recorder.drops, self._end_session, score)
        service = served.service = Service(
            name,
            _placeholder_handler,
            concurrency=self._in_flight_max,
            mailbox_max=self._in_flight_max,
            relay=served.relay,
        )
        # A window that only its count has closed opens again, by the client's progress or by a waiver.
        service.clients_make_progress = lambda: (
            served.make_progress() or any(it.window.is_closed_by_count for it in served.providers)
        )
        jobs = ClientJobs(served, self._dispatcher, self._streams, self._loop)
        self._dispatcher.add(service, jobs)
        self._served[name] = served
        return served

    async def _announce_new(self) -> None:
        """Announce and confirm the new names. While the node's record is too large, refuse the newest name."""
        added, self._unannounced = self._unannounced, []
        while added:
            try:
                await self._announce(self._announce_s)
                break
            except Error as error:
                session, number = added.pop()
                self._remove(session, number)
                self._fail(session, number, error)
        for session, number in added:
            session.reply(Envelope(Kind.REPLY, "", number))

    def _end_worker(self, session: Session, number: int) -> None:
        for worker in self._workers.of(session) if self._workers else ():
            if worker.number == number:
                worker.leave()

    def _drain(self, session: Session, number: int) -> None:
        """Begin to drain a registration. A worker has no backlog here, so its END follows at once."""
        if (name := self._by_number.get((session, number))) is None:
            self._end_worker(session, number)
            session.reply(Envelope(Kind.END, "", number))
        elif not (provider := _provider_of(served := self._served[name], session, number)).is_draining:
            provider.is_draining = True
            self._start(self._finish_drain(name, served, provider))

    async def _finish_drain(self, name: str, served: ServingClients, provider: ServingClient) -> None:
        """Send a client the jobs that no other client of this node takes, and then END."""
        while provider in served.providers:
            if announced := _extent_of_drain(served, provider):
                await self._turn_callers_away(name, served, provider)
            while True:
                await asyncio.sleep(_DRAIN_POLL_S)  # also lets a job's new task take its first step
                if provider not in served.providers or not self._has_jobs_for(name, served, provider):
                    break
            # The other clients may have begun to drain meanwhile. The last one waits for the members' messages.
            if provider in served.providers and _extent_of_drain(served, provider) <= announced:
                served.providers.remove(provider)
                served.finishing.append(provider)
                served.wake_all()
        await self._send_end(served, provider)

    async def _turn_callers_away(self, name: str, served: ServingClients, provider: ServingClient) -> None:
        """Announce that a name or a variant takes no new work here, and wait for the messages on their way."""
        _update_offer(served)
        with contextlib.suppress(Error):  # a record that is too large reaches no member
            await self._announce(self._announce_s)
        while provider in served.providers:
            began, progress = self._loop.time(), provider.window.progress
            await self._arrived(name)
            # That wait has a timeout, which the client's own backlog may have used up.
            is_busy = progress is None or progress != provider.window.progress
            if not is_busy or not 0 < self._drain_timeout_s / 2 <= self._loop.time() - began:
                return

    async def _send_end(self, served: ServingClients, provider: ServingClient) -> None:
        outlet = provider.session.outlet()
        with contextlib.suppress(Unreachable):
            while provider in served.finishing and not outlet.try_send(Envelope(Kind.END, "", provider.number)):
                await outlet.wait_capacity()

    def _has_jobs_for(self, name: str, served: ServingClients, provider: ServingClient) -> bool:
        """Return whether a draining client may still be sent a job."""
        jobs = self._dispatcher.workers_of(name)
        assert jobs is not None
        if not served.is_draining:
            waiting = jobs.waiting() if served.is_irreplaceable(provider) else ()
            is_selected = any(
                provider in (served.select(it.envelope.meta) or ()) for it in waiting if isinstance(it, Job)
            )
            return is_selected or provider.is_full or provider.opening > 0 or provider.queued > 0
        return bool(served.sending or (jobs.unsent if isinstance(jobs, ClientJobs) else jobs.queued))

    def _remove(self, session: Session, number: int) -> None:
        """Remove a registration, and fail its calls. Withdraw the name with its last provider."""
        name = self._by_number.pop((session, number), None)
        if name is None:
            return
        self._probe.release(session)
        self._windows.pop((session, number)).close()
        served = self._served[name]
        provider = _provider_of(served, session, number)
        (served.providers if provider in served.providers else served.finishing).remove(provider)
        gone = Unreachable(f"client {session.peer} serves {name} no longer", hint="call again", maybe_carried_out=True)
        gone.facts["withdrawn"] = True
        # Switched calls are not in `provider.calls`. Promoting them puts them there, so that the loop below fails them.
        self._streams.switch.promote(lambda call: call.callee is session)
        for call in sorted(provider.calls, key=lambda it: it.call_id):
            self._streams.fail(call, gone)
        if served.providers or served.finishing:
            self._on_liveness()
            return
        served.wake_all()  # the waiting calls find that no provider is left
        del self._served[name]
        self._has_withdrawn = True
        # Free the name at once for the next provider. The running calls end afterwards.
        self._start(self._withdraw(name, self._dispatcher.remove(name)))

    async def _withdraw(self, name: str, ending: Coroutine[Any, Any, None]) -> None:
        try:
            # Names that are withdrawn together share one announcement, which the first of their tasks makes.
            if self._has_withdrawn:
                self._has_withdrawn = False
                await self._announce(0.0)
        except Error as error:
            _log.warning("%s, which a client served, could not be withdrawn: %s", name, error)
        finally:  # also if this node stops meanwhile
            await ending

    def _start(self, coroutine: Any) -> None:
        self._tasks.keep(start_task(coroutine, self._loop, name="fdn-client-services"))

    def _fail(self, session: Session, number: int, error: Error) -> None:
        session.reply(Envelope(Kind.ERROR, "", number, 0, None, encode(to_wire(error, node=self._node))))


def _update_offer(served: ServingClients) -> Offer:
    """Describe the current clients in the service's offer, and return that offer."""
    service, variants = served.service, served.variants
    service.is_draining = served.is_draining
    service.variants = tuple(variants) if len(variants) > 1 else ()
    if variants:
        service.version = variants[0].version
        service.capabilities = variants[0].capabilities
    return service.offer


def _extent_of_drain(served: ServingClients, provider: ServingClient) -> int:
    """Return what ends with a draining client: nothing (0), its variant (1), or also the name (2)."""
    return served.is_irreplaceable(provider) + served.is_draining


def _hash_id(served: ServingClients, session: Session) -> str:
    """Return a new provider's `hash_id`. A client has the same one for all its names, and on all nodes."""
    taken = {it.hash_id for it in served.providers if it.session is session}
    candidates = (f"{session.peer}/{number}" for number in itertools.count())
    return next(it for it in candidates if it not in taken)


def _provider_of(served: ServingClients, session: Session, number: int) -> ServingClient:
    return next(it for it in (*served.providers, *served.finishing) if it.session is session and it.number == number)


async def _placeholder_handler(body: msgspec.Raw) -> None:
    """The placeholder handler of a service that clients serve. The service's `relay` does the work."""
