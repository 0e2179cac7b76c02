"""Services of clients: this node offers them in the client's stead, and passes calls on.

Several clients may serve one name; a call goes to the one with the least under way. Wire format: spec 0001, section
4.7.
"""

import asyncio
import collections
import dataclasses
import logging
from collections.abc import Awaitable, Callable, Coroutine
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn._dataclass import dataclass
from fdn.calls.client_liveness import ClientLiveness
from fdn.calls.client_probe import ClientProbe
from fdn.calls.relay import relay
from fdn.calls.stream_calls import OpenCall, StreamCaller
from fdn.errors import BadRequest, Error, NotFound, Overloaded, Unreachable, to_wire
from fdn.handlers.dispatch import Dispatcher
from fdn.handlers.jobs import CallJob
from fdn.handlers.request_items import RequestItems
from fdn.handlers.services import Service
from fdn.messages.payloads import encode
from fdn.parts import DURABLE_PREFIX, TASK_PREFIX
from fdn.runtime.data.data_plane import Origin, Ticket
from fdn.runtime.links.sessions import Session
from fdn.scopes.context import current_meta, current_scope
from fdn.settings import Settings
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

if TYPE_CHECKING:
    from fdn.calls.client_workers import ClientWorkers

__all__ = ("ClientServices", "Serving")

_log = logging.getLogger("fdn.messaging.client_services")
_YEAR_S: Final = 86_400.0 * 365
_QUIET_S: Final = 0.1  # after which a client must answer a ping before it gets a call that another could take
_PATIENCE_S: Final = 0.25  # for that answer
_raw = msgspec.msgpack.Decoder(msgspec.Raw)


class Serving(msgspec.Struct, frozen=True):
    """The body of a client's SUBSCRIBE on `data`.

    Attributes:
        version: The service's own version.
        capabilities: Labels.
        concurrency: Calls that the client wants to have under way at once.
    """

    version: str = ""
    capabilities: tuple[str, ...] = ()
    concurrency: int = 64


_serving_decoder = msgspec.msgpack.Decoder(Serving | None)


@dataclass(slots=True, eq=False)
class _Provider:
    """One client that serves one name.

    Attributes:
        running: Calls that it has, and what is on its way to it.
        calls: Those that it is to answer.
    """

    session: Session
    liveness: ClientLiveness
    number: int
    concurrency: int
    running: int = 0
    calls: set[OpenCall] = dataclasses.field(default_factory=set)


class _Served:
    """One name, and the clients that serve it."""

    __slots__ = ("providers", "service", "waiting")
    service: Service

    def __init__(self) -> None:
        self.providers: list[_Provider] = []
        self.waiting: collections.deque[asyncio.Future[None]] = collections.deque()  # until a provider has room

    def wake_one(self) -> None:
        while self.waiting:
            waiter = self.waiting.popleft()
            if not waiter.done():
                waiter.set_result(None)
                return

    def wake_all(self) -> None:
        while self.waiting:
            self.wake_one()


class ClientServices:
    """Offers clients' services to the cluster, and relays their calls.

    Args:
        announce: Tells the cluster what is offered here, and returns within the given timeout.
        give_up: Ends a client's session, for this reason.
        is_offered_elsewhere: Whether another member offers a name.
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
        give_up: Callable[[Session, str], None],
        is_offered_elsewhere: Callable[[str], bool],
        make_workers: "Callable[[], ClientWorkers]",
    ) -> None:
        self._is_offered_elsewhere = is_offered_elsewhere
        self._liveness: dict[Session, ClientLiveness] = {}
        self._make_workers = make_workers
        self._workers: ClientWorkers | None = None
        self._dispatcher = dispatcher
        self._streams = streams
        self._probe = probe
        self._node = node
        self._loop = loop
        self._announce = announce
        self._give_up = give_up
        self._announce_s = settings.events.subscribe_timeout_s
        self._max = settings.calls.client_services_max
        self._each_max = settings.events.client_subscriptions_max
        self._owner_max = max(1, self._max // 2)  # a client that connects often leaves room for others
        self._under_way_max = settings.calls.client_service_calls_max
        self._served: dict[str, _Served] = {}
        self._by_number: dict[tuple[Session, int], str] = {}
        self._unannounced: list[tuple[Session, int]] = []  # names that arrive together share one announcement
        self._has_withdrawn = False  # since the last announcement of withdrawals
        self._tasks: set[asyncio.Task[None]] = set()

    def on_subscribe(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """A client wants to serve."""
        if not isinstance(origin, Session) or not origin.is_client:
            return
        try:
            if envelope.to.startswith((TASK_PREFIX, DURABLE_PREFIX)):
                self._workers = self._workers or self._make_workers()
                self._workers.add(origin, self._liveness_of(origin), envelope)
                return
            serving = _serving_decoder.decode(envelope.body) or Serving()
            self._add(origin, envelope.id, envelope.to, serving)
        except Error as error:
            self._fail(origin, envelope.id, error)
        except (ValueError, RecursionError) as error:
            self._fail(origin, envelope.id, BadRequest(f"SUBSCRIBE cannot be read: {error}"))
        else:
            self._unannounced.append((origin, envelope.id))
            self._start(self._tell_new())

    def on_unsubscribe(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """A client serves this no longer."""
        if isinstance(origin, Session):
            self._remove(origin, envelope.id)
            for worker in self._workers.of(origin) if self._workers else ():
                if worker.number == envelope.id:
                    worker.leave()

    def on_begun(self, origin: Origin, envelope: Envelope) -> None:
        """A worker begins a run."""
        liveness = self._liveness.get(origin) if isinstance(origin, Session) else None
        if liveness is not None and (on_notice := liveness.unannounced.pop(envelope.id, None)):
            on_notice()

    def session_closed(self, session: Session) -> None:
        """A client is gone, or has said goodbye."""
        if (liveness := self._liveness.pop(session, None)) is not None:
            liveness.close()
        for key in [key for key in self._by_number if key[0] is session]:
            self._remove(*key)
        for worker in self._workers.of(session) if self._workers else ():
            worker.lose()

    def judge_again(self, object_to: Callable[[str, str, str], Error | None]) -> None:
        """Other rules are in force now: end what clients may not serve any more."""
        for (session, number), name in list(self._by_number.items()):
            if denied := object_to(session.peer, "serve", name):
                self._remove(session, number)
                self._fail(session, number, denied)
        if self._workers is not None:
            self._workers.judge_again(object_to)

    async def close(self) -> None:
        """Give up what is under way."""
        for liveness in self._liveness.values():
            liveness.close()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self._workers is not None:
            await self._workers.close()

    # -- providers

    def _liveness_of(self, session: Session) -> ClientLiveness:
        if session not in self._liveness:
            self._liveness[session] = ClientLiveness(session, self._streams)
            self._liveness[session].watchers.add(self._on_liveness)
        return self._liveness[session]

    def _on_liveness(self) -> None:
        """Let waiting calls choose again. While all clients of a name are blocked, callers prefer other members."""
        is_changed = False
        for name, served in self._served.items():
            served.wake_all()
            is_blocked = all(it.liveness.is_blocked for it in served.providers) and self._is_offered_elsewhere(name)
            trouble = "the event loop of its client is blocked" if is_blocked else ""
            is_changed |= trouble != served.service.trouble
            served.service.trouble = trouble
        if is_changed:
            self._start(self._tell_health())

    async def _tell_health(self) -> None:
        try:
            await self._announce(0.0)
        except Error as error:
            _log.warning("the health of the services of clients could not be announced: %s", error)

    def _add(self, session: Session, number: int, name: str, serving: Serving) -> None:
        if (session, number) in self._by_number:
            raise BadRequest(f"subscription {number} exists", hint="choose another id")
        if serving.concurrency < 1:
            raise BadRequest(f"concurrency={serving.concurrency}", hint="expected at least 1")
        if len(self._by_number) >= self._max:
            raise Overloaded(
                f"clients of this node serve {len(self._by_number)} names (calls.client_services_max)",
                hint="serve at another node",
            )
        if sum(each.owner == session.owner for each, _ in self._by_number) >= self._owner_max:
            raise Overloaded(
                f"clients of one name serve {self._owner_max} names, half of `calls.client_services_max`",
                hint="serve fewer names, with more methods, or at another node",
            )
        if sum(each is session for each, _ in self._by_number) >= self._each_max:
            raise Overloaded(
                f"this client serves {self._each_max} names (events.client_subscriptions_max)",
                hint="serve fewer names, with more methods",
            )
        served = self._served.get(name)
        if served is None:
            served = self._offer(name, serving)
        served.providers.append(_Provider(session, self._liveness_of(session), number, serving.concurrency))
        self._by_number[session, number] = name
        self._probe.watch(session)
        served.service.trouble = ""
        served.wake_all()

    def _offer(self, name: str, serving: Serving) -> _Served:
        served = _Served()

        def relay_job(job: Any) -> Coroutine[Any, Any, object]:
            return self._relay(served, job)

        service = served.service = Service(
            name,
            _elsewhere,
            version=serving.version,
            capabilities=serving.capabilities,
            concurrency=self._under_way_max,
            mailbox_max=self._under_way_max,
            relay=relay_job,
        )
        self._dispatcher.add(service)
        self._served[name] = served
        return served

    async def _tell_new(self) -> None:
        """Announce and confirm the new names. While the record is too large, refuse the newest name."""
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
            session.answer(Envelope(Kind.REPLY, "", number))

    def _remove(self, session: Session, number: int) -> None:
        name = self._by_number.pop((session, number), None)
        if name is None:
            return
        self._probe.release(session)
        served = self._served[name]
        provider = next(p for p in served.providers if p.session is session and p.number == number)
        served.providers.remove(provider)
        gone = Unreachable(f"client {session.peer} serves {name} no longer", hint="call again", maybe_carried_out=True)
        for call in sorted(provider.calls, key=lambda it: it.call_id):
            self._streams.fail(call, gone)
        if served.providers:
            self._on_liveness()
            return
        served.wake_all()  # the waiting calls find that no provider is left
        del self._served[name]
        self._has_withdrawn = True
        # Free the name at once for the next provider. The running calls end afterwards.
        self._start(self._withdraw(name, self._dispatcher.remove(name)))

    async def _withdraw(self, name: str, ending: Coroutine[Any, Any, None]) -> None:
        try:
            if self._has_withdrawn:
                self._has_withdrawn = False
                await self._announce(0.0)
        except Error as error:
            _log.warning("%s, which a client served, could not be withdrawn: %s", name, error)
        finally:  # also when this node stops just then
            await ending

    # -- one call

    async def _relay(self, served: _Served, job: Any) -> object:
        envelope = job.envelope
        meta = {int(MetaKey.ORIGIN): job.origin.peer}
        if (scope := current_scope()) is not None and scope.trace_id:
            meta[int(MetaKey.PARENT_SPAN)] = scope.parent_id
        is_call = isinstance(job, CallJob) and job.sender is not None
        while True:
            try:
                provider = await self._pick(served, envelope.to)
            except NotFound as gone:
                if is_call:
                    raise
                self._dispatcher.recorder.drops.report("cast", envelope.to, gone.message)
                return None
            provider.running += 1
            try:
                if not await self._takes_it(served, provider):
                    continue
                if is_call:
                    answer = await self._pass_on(provider, job, meta)
                    provider.liveness.heard_at = self._loop.time()
                    return answer
                await self._pass_cast(provider, envelope, meta, job.deadline_at)
                return None
            except _Untaken:
                self._give_up(provider.session, "it takes nothing")
            finally:
                provider.running -= 1
                served.wake_one()

    async def _takes_it(self, served: _Served, provider: _Provider) -> bool:
        """Return whether to send to a client. A call that is sent is never taken back, so a doubt is cleared before."""
        liveness = provider.liveness
        if not liveness.is_told or self._loop.time() - liveness.heard_at < _QUIET_S:
            return True
        if all(it is provider or it.liveness.is_blocked for it in served.providers):
            return True
        return await liveness.answers(_PATIENCE_S) and provider in served.providers

    async def _pass_on(self, provider: _Provider, job: CallJob, meta: dict[int, Any]) -> object:
        envelope, incoming, sender = job.envelope, job.incoming, job.sender
        assert sender is not None
        items = None if incoming is None else RequestItems(incoming, _raw)
        try:
            call = await self._streams.open_to_client(
                provider.session, envelope.to, envelope.body, items, meta, job.deadline_at
            )
        except Unreachable as untaken:
            raise _Untaken from untaken
        provider.calls.add(call)
        try:
            if incoming is not None:
                incoming.open()
            left_s = job.deadline_at - self._loop.time() if job.deadline_at else _YEAR_S
            return await relay(call, sender, left_s, lambda error: encode(to_wire(error, node=self._node)))
        finally:
            provider.calls.discard(call)

    async def _pass_cast(
        self, provider: _Provider, envelope: Envelope, meta: dict[int, Any], deadline_at: float
    ) -> None:
        outlet = provider.session.outlet()
        cast = Envelope(Kind.CAST, envelope.to, 0, 0, {**current_meta(), **meta}, envelope.body)
        if deadline_at:
            cast.deadline_ms = max(1, int((deadline_at - self._loop.time()) * 1000))
        try:
            while not outlet.try_send(cast):
                await outlet.wait_room()
        except Unreachable as untaken:
            raise _Untaken from untaken

    async def _pick(self, served: _Served, name: str) -> _Provider:
        """The client whose turn it is, once one has room."""
        while True:
            if not served.providers:
                raise NotFound(f"no client serves {name!r} any more", hint="`fdn service ls` shows what is offered")
            free = [it for it in served.providers if not it.liveness.is_blocked] or served.providers
            provider = min(free, key=lambda provider: provider.running / provider.concurrency)
            if provider.running < provider.concurrency:
                # To the end of the line, so that those with as little to do take turns.
                served.providers.remove(provider)
                served.providers.append(provider)
                return provider
            freed = self._loop.create_future()
            served.waiting.append(freed)
            try:
                await freed
            except asyncio.CancelledError:
                if freed.done() and not freed.cancelled():
                    served.wake_one()  # it was for us, and we do not use it
                raise

    def _start(self, coroutine: Any) -> None:
        task: asyncio.Task[None] = self._loop.create_task(coroutine, name="fdn-client-services")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _fail(self, session: Session, number: int, error: Error) -> None:
        session.answer(Envelope(Kind.ERROR, "", number, 0, None, encode(to_wire(error, node=self._node))))


class _Untaken(Exception):
    """A client has not taken what was for it: another may."""


async def _elsewhere(body: msgspec.Raw) -> None:
    """Stands in the table for what a client serves: its `relay` does the work."""
