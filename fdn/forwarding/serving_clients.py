"""Load balancing among the clients that serve one name, and the task-based forwarding of a job to one of them.

A *job* is one received call or cast, and a *provider* is one of these clients. A job goes to the least loaded client. A
call that has been sent is never revoked. So a client that has been silent must first reply to a ping, if another client
could take the call. `client_jobs` has the fast path without tasks, whose calls are *switched*. Wire format:
spec 0001, section 4.7.

A cast never waits for a ping while later jobs pass, because it would be late at any other client. It goes to a client
that needs no ping. If no such client has capacity, all jobs wait behind the cast until a ping ends.

A key, a match, a refusal or the header `fdn-instance` *selects* some of the clients. Such a job waits in the queue of
one selected client, so it keeps its order there, and delays no job for another client.
"""

import asyncio
import collections
import contextvars
import dataclasses
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from fdn.calls.stream_calls import OpenCall, StreamCaller
from fdn.errors import BadRequest, Unreachable, to_wire
from fdn.forwarding.client_liveness import ClientLiveness
from fdn.forwarding.client_window import ClientWindow
from fdn.forwarding.reply_relay import relay
from fdn.handlers.dispatch import no_longer_served
from fdn.handlers.jobs import CallJob, Job
from fdn.handlers.request_stream import RequestItems
from fdn.handlers.services import Service
from fdn.messages.drop_log import DropLog
from fdn.messages.offers import Variant
from fdn.messages.payloads import encode
from fdn.messages.preferred_client import NAMED_CLIENT, PREFERRED_CLIENT
from fdn.runtime.data.send_options import key_of, rank_by
from fdn.runtime.links.sessions import Session
from fdn.scopes.background import start_task
from fdn.scopes.context import current_meta, current_scope, nested, set_scope
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey
from fdn.values.transit_time import CLOCK, clock_ms
from fdn.values.unfit_arguments import REFUSED_BY, is_unfit, refusers_of

__all__ = ("ServingClient", "ServingClients", "routing_meta")

# Stands for "no timeout", for a call without a deadline.
_YEAR_S: Final = 86_400.0 * 365
_QUIET_S: Final = 0.1  # after this silence, a client must reply to a ping before it gets a call that another could take
_PING_TIMEOUT_S: Final = 0.25  # for that ping
_PING_GRACE_S: Final = 0.05  # the wait for further replies after the first one, so that the clients share a burst
_KEY: Final = int(MetaKey.PARTITION_KEY)
_MATCH: Final = int(MetaKey.MATCH)
_ROUTING: Final = (_KEY, _MATCH, REFUSED_BY, int(MetaKey.PRIORITY), int(MetaKey.CLUSTERS))
_REFILL_CALLS_MIN: Final = 32  # a smaller batch costs both processes more than its head start gains
_raw = msgspec.msgpack.Decoder(msgspec.Raw)


@dataclass(slots=True, eq=False)
class ServingClient:
    """One client that serves one name.

    Attributes:
        number: The id of the client's SUBSCRIBE.
        variant: Its version and capabilities.
        hash_id: Its name in the rendezvous hashing of keys. Among a client's connections, the newest one wins the tie.
        joined_at: The loop time of its SUBSCRIBE.
        running: The number of its open calls, plus the jobs that are being sent to it.
        calls: The calls that await its reply, except the switched ones.
        is_full: Whether a cast waits for capacity on its connection. No later job may overtake that cast.
        opening: The number of calls that wait for capacity on its connection.
        is_draining: Whether it gets jobs only while no other client of this node serves the name.
        queued: The number of jobs that have selected this client, and wait for it. No later job may overtake them.
        turn: Held by the oldest of the queued jobs.
        refill_at: The value of `running` at which waiting jobs are sent at once, or None. See `client_jobs`.
    """

    session: Session
    liveness: ClientLiveness
    number: int
    concurrency: int
    window: ClientWindow
    variant: Variant
    hash_id: str
    joined_at: float
    running: int = 0
    queued: int = 0
    calls: set[OpenCall] = dataclasses.field(default_factory=set)
    is_full: bool = False
    refill_at: int | None = None
    opening: int = 0
    is_draining: bool = False
    turn: asyncio.Lock = dataclasses.field(default_factory=asyncio.Lock)

    def __post_init__(self) -> None:
        if self.concurrency >= 2 * _REFILL_CALLS_MIN:
            self.refill_at = self.concurrency // 2

    @property
    def is_blocked(self) -> bool:
        """Whether its event loop is blocked, or its handlers hold up their messages."""
        return self.liveness.is_blocked or self.window.is_stuck

    @property
    def has_free_slot(self) -> bool:
        """Whether it can take the oldest job that waits for it."""
        return self.running < self.concurrency and not (self.is_full or self.window.is_closed)

    def load(self) -> float:
        """Return the used share of its concurrency; at least 1 if it takes no job now."""
        if self.is_full or self.queued or self.window.is_closed:
            return 1.0 + self.queued / self.concurrency
        return self.running / self.concurrency


class ServingClients:
    """One name, and the clients that serve it.

    Args:
        end_session: Ends a client's session, with a reason.
        score: Returns the number of a match's preferences that a variant fulfils, or None if it does not match.

    Attributes:
        providers: The clients that get jobs.
        finishing: The drained clients, which get no further job, and may still reply.
        sending: The number of tasks that have yet to send their job.
        on_capacity: Called when a provider may have capacity that no task waits for.
        waiters: The futures of the tasks that wait until a provider has capacity, oldest first.
    """

    # `ClientServices` sets this right after construction, because the service refers to `relay`.
    service: Service

    def __init__(
        self,
        streams: StreamCaller,
        node: str,
        drops: DropLog,
        end_session: Callable[[Session, str], None],
        score: Callable[[str, Variant], int | None],
    ) -> None:
        self.providers: list[ServingClient] = []
        self.finishing: list[ServingClient] = []
        self.sending = 0
        self.on_capacity: Callable[[], None] = lambda: None
        self._streams = streams
        self._node = node
        self._drops = drops
        self._end_session = end_session
        self._loop = asyncio.get_running_loop()
        self.waiters: collections.deque[asyncio.Future[None]] = collections.deque()
        self._turn = asyncio.Lock()  # held by the oldest job that has not chosen a client yet
        self._behind_turn = 0  # the number of jobs that wait for that lock
        self._pings: dict[ServingClient, asyncio.Task[None]] = {}
        self._casts_awaiting_ping = 0
        self._first_queued: dict[ServingClient, asyncio.Future[None]] = {}  # wakes each client's oldest queued job
        self.score = score

    @property
    def waiting(self) -> int:
        """The number of tasks that wait for a client with capacity."""
        return self._behind_turn + sum(not waiter.done() for waiter in self.waiters)

    @property
    def is_draining(self) -> bool:
        """Whether all clients drain, so that callers must choose other nodes."""
        return all(it.is_draining for it in self.providers)

    @property
    def variants(self) -> list[Variant]:
        """The distinct variants that callers may select."""
        return sorted({it.variant for it in _staying(self.providers)})

    def is_irreplaceable(self, provider: ServingClient) -> bool:
        """Return whether all clients with this client's variant drain."""
        return all(it.is_draining for it in self.providers if it.variant == provider.variant)

    def select(self, meta: Mapping[int, Any] | None, named: str = "") -> list[ServingClient] | None:
        """Return the clients that a job selects, which may be none. Return None if any client may take the job."""
        if named:
            return [it for it in self.providers if it.session.peer == named][:1]
        if not meta or (_KEY not in meta and _MATCH not in meta and REFUSED_BY not in meta):
            return None
        refusers = refusers_of(meta)
        clients, scores = [it for it in self.providers if it.session.peer not in refusers], {}
        if isinstance(match := meta.get(_MATCH), str):
            scores = {it: score for it in clients if (score := self.score(match, it.variant)) is not None}
            clients = list(scores)
        key = key_of(meta) if len(clients) > 1 else None
        if key is None and len(clients) == len(self.providers) and len(set(scores.values())) <= 1:
            return None
        clients = _staying(clients)
        clients = [it for it in clients if not (it.is_blocked if key is None else self._loses_keys(it))] or clients
        if scores and clients:
            best = max(scores[it] for it in clients)
            clients = [it for it in clients if scores[it] == best]
        if key is None:
            return clients
        rank = rank_by(key)
        return [max(clients, key=lambda it: (rank(it.hash_id), it.joined_at))]

    def note_refusal(self, meta: dict[int, Any], client: str) -> bool:
        """Add a client to the refusers in a job's meta. Return whether another client may take the job."""
        refusers = refusers_of(meta)
        meta[REFUSED_BY] = (*refusers, client)
        is_noted = client not in refusers and bool(refusers_of(meta))  # the list has a limit
        return is_noted and bool(_or_all(self.select(meta), self.providers))

    def exchange(self, acquired: ServingClient, selected: list[ServingClient]) -> ServingClient | None:
        """Move the count of `acquire` to a selected client. Return None if the job must wait for that client."""
        acquired.running -= 1
        provider = min(selected, key=ServingClient.load, default=acquired)
        is_ready = bool(selected) and provider.load() < 1 and not self._must_ping(provider, selected)
        if not is_ready:
            acquired.running += 1
            return None
        self._take_slot(provider)
        return provider

    def make_progress(self) -> bool:
        """Return whether any client makes progress."""
        return any(it.window.makes_progress for it in self.providers)

    def acquire(self) -> ServingClient | None:
        """Choose the least loaded client, and count a job for it until `release`. Return None if none has capacity."""
        providers = self.providers
        if not providers or self._casts_awaiting_ping:
            return None
        provider = providers[0]
        if len(providers) > 1:
            provider = min(self._candidates(), key=ServingClient.load)
        if provider.running >= provider.concurrency or provider.is_full or provider.queued or provider.window.is_closed:
            return None
        if provider is not providers[-1]:  # move it to the end, so that clients with equal loads take turns
            providers.remove(provider)
            providers.append(provider)
        provider.running += 1
        return provider

    def release(self, provider: ServingClient) -> None:
        """End a job that `acquire` has counted."""
        provider.running -= 1
        self._wake_one()

    def wake_all(self) -> None:
        """Let all waiting jobs choose again."""
        for provider in list(self._first_queued):
            self._wake_first(provider)
        while self.waiters and not self._casts_awaiting_ping:
            self._wake_one()
        self._loop.call_soon(self.on_capacity)  # after the woken tasks, whose jobs are older

    def needs_ping(self, provider: ServingClient, now: float) -> bool:
        """Return whether a client must reply to a ping before it gets a job."""
        liveness = provider.liveness
        # A client without the feature `begun` in its HELLO is never pinged.
        if now - liveness.last_heard_at < _QUIET_S or not liveness.has_begun_feature:
            return False
        return not all(it is provider or it.is_blocked for it in self.providers)

    async def relay(self, job: Job, provider: ServingClient | None = None, call: OpenCall | None = None) -> object:
        """Forward a job to a client. Return the body of the reply, `STREAMED`, or None for a cast.

        Args:
            provider: The result of `acquire`, if a client has been chosen already.
            call: The call, if it has been sent to that provider.
        """
        while True:
            if call is None:
                self.sending += 1
                try:
                    provider, call = await self._send(job, provider)
                finally:
                    self.sending -= 1
            if provider is None or call is None:
                return None
            assert isinstance(job, CallJob)
            try:
                return await self._relay_reply(provider, job, call)
            except BadRequest as error:
                if not is_unfit(error, job.envelope.to) or not _may_move(job):
                    raise
                job.envelope.meta = {**(job.envelope.meta or {})}  # the calls of a batch may share theirs
                if not self.note_refusal(job.envelope.meta, provider.session.peer):
                    raise
            finally:
                self.release(provider)
            provider = call = None

    async def _send(self, job: Job, provider: ServingClient | None) -> tuple[ServingClient | None, OpenCall | None]:
        """Send a job to a client. For a call, return that client, which still counts the job, and the open call."""
        scope, named = current_scope(), ""
        if isinstance(job, CallJob) and scope is not None and NAMED_CLIENT in (headers := scope.headers or {}):
            # The client gets no such header, because it may forward its headers to other services.
            set_scope(nested(scope, headers={name: it for name, it in headers.items() if name != NAMED_CLIENT}))
            named = headers[NAMED_CLIENT]
        if provider is None and self.select(job.envelope.meta, named) is None:
            provider = await self._acquire_in_turn()
        # Each pass gives its provider back, so the next pass chooses again.
        while provider is not None or self.providers:
            if (selected := self.select(job.envelope.meta, named)) is not None:
                if provider is not None:
                    provider.running -= 1
                    provider = None
                    self._loop.call_soon(self._wake_one)  # after this job has taken its place in a queue
                if not selected:
                    break
                if (sent := await self._send_in_turn(job, min(selected, key=ServingClient.load), named)) is not None:
                    return sent
                continue
            if (provider := provider or self.acquire()) is None:
                await self._wait_capacity()
                continue
            call = None
            is_cast_unsent = not job.is_call
            now = self._loop.time()
            try:
                if preferred := self._preferred(job, provider):
                    preferred.running += 1
                    chosen, provider = provider, preferred
                    self.release(chosen)
                elif not job.is_call and self.needs_ping(provider, now):
                    if (responsive := await self._find_responsive(provider)) is None:
                        continue
                    provider.running -= 1
                    provider = responsive
                    provider.running += 1
                elif not await self._confirm_available(provider, now):
                    continue
                if isinstance(job, CallJob):
                    call = await self._open(provider, job)
                    return provider, call
                await self._forward_cast(provider, job)
                is_cast_unsent = False
                return None, None
            except _Untaken:
                self._end_session(provider.session, "it accepts no messages")
            finally:
                if is_cast_unsent:  # it chooses again before a later job gets the slot
                    provider.running -= 1
                    self._loop.call_soon(self._wake_one)
                elif call is None:
                    self.release(provider)
                provider = None
        server = f"client {named[:200]} does not serve" if named else "no client serves"
        gone = f"{server} {job.envelope.to!r} any more" + (" with this match" if self.providers and not named else "")
        if job.is_call:
            raise no_longer_served(gone)
        if job.receipt is None:
            self._drops.report("cast", job.envelope.to, gone)
        else:
            job.receipt.give_back()
        return None, None

    async def _acquire_in_turn(self) -> ServingClient | None:
        """Wait for `acquire`, behind the older jobs. Return None if no client is left."""
        self._behind_turn += 1
        try:
            await self._turn.acquire()
        finally:
            self._behind_turn -= 1
        try:
            while (provider := self.acquire()) is None and self.providers:
                await self._wait_capacity()
            return provider
        finally:
            self._turn.release()

    async def _send_in_turn(
        self, job: Job, provider: ServingClient, named: str
    ) -> tuple[ServingClient | None, OpenCall | None] | None:
        """Send a job through a client's queue. Return the result of `_send`, or None if the job must select again."""
        provider.queued += 1
        try:
            async with provider.turn:
                if not await self._wait_slot(job, provider, named):
                    return None
                self._take_slot(provider)
                call = None
                try:
                    if isinstance(job, CallJob):
                        call = await self._open(provider, job)
                        return provider, call
                    await self._forward_cast(provider, job)
                    return None, None
                finally:
                    if call is None:
                        self.release(provider)
        except _Untaken:
            self._end_session(provider.session, "it accepts no messages")
            if named:
                raise Unreachable(f"client {named} accepts no messages", hint="call again") from None
            return None
        finally:
            provider.queued -= 1
            if not provider.queued:
                self.wake_all()

    async def _wait_slot(self, job: Job, provider: ServingClient, named: str) -> bool:
        """Wait until a client can take its oldest queued job. Return False if the job selects other clients now."""
        while provider in (selected := _or_all(self.select(job.envelope.meta, named), self.providers)):
            if not provider.has_free_slot:
                self._first_queued[provider] = self._loop.create_future()
                try:
                    await self._first_queued[provider]
                finally:
                    self._first_queued.pop(provider, None)
            elif self._must_ping(provider, selected):
                await provider.liveness.ping(_PING_TIMEOUT_S)
            else:
                return True
        return False

    def _loses_keys(self, provider: ServingClient) -> bool:
        """Return whether a client is frozen, or is unreachable and has a successor.

        A short cut must not reorder a key's messages. A successor has joined since the client's last reply, and so has
        changed the keys' owners anyway.
        """
        liveness = provider.liveness
        if liveness.is_frozen or not liveness.is_unreachable:
            return liveness.is_frozen
        heard_at = max(liveness.last_heard_at, provider.joined_at)
        return any(it is not provider and it.joined_at >= heard_at for it in self.providers)

    def _must_ping(self, provider: ServingClient, selected: list[ServingClient]) -> bool:
        return len(selected) > 1 and not provider.is_blocked and self.needs_ping(provider, self._loop.time())

    def _take_slot(self, provider: ServingClient) -> None:
        """Count a job for a selected client, and move that client to the end, as `acquire` does."""
        provider.running += 1
        self.providers.remove(provider)
        self.providers.append(provider)

    def _wake_first(self, provider: ServingClient) -> None:
        if not (first := self._first_queued.pop(provider)).done():
            first.set_result(None)

    def _candidates(self) -> list[ServingClient]:
        """Return the clients that may get the next job. A draining or blocked client is the last resort."""
        staying = _staying(self.providers)
        return [it for it in staying if not it.is_blocked] or staying

    async def _find_responsive(self, chosen: ServingClient) -> ServingClient | None:
        """Ping the silent clients. Return a client that can take a cast, or None if the cast must choose again."""
        began = self._loop.time()
        silent = [it for it in self._candidates() if it not in self._pings and self.needs_ping(it, began)]
        new_pings = [self._start_ping(it) for it in silent]
        if self._pings and self._responsive(chosen) is None:
            self.wake_all()  # they queue again, behind the older tasks that are awake already
            self._casts_awaiting_ping += 1
            try:
                await asyncio.wait(self._pings.values(), return_when=asyncio.FIRST_COMPLETED)
                if new_pings:
                    await asyncio.wait(new_pings, timeout=_PING_GRACE_S)
            finally:
                self._casts_awaiting_ping -= 1
                self.wake_all()
            for provider in self.providers:
                if provider.liveness.last_heard_at >= began:  # on a busy node, the reply would be outdated already
                    provider.liveness.last_heard_at = self._loop.time()
        return self._responsive(chosen)

    def _responsive(self, chosen: ServingClient) -> ServingClient | None:
        """Return a client that has capacity and needs no ping, preferably `chosen`."""
        now = self._loop.time()
        ready = [it for it in self._candidates() if (it is chosen or it.load() < 1) and not self.needs_ping(it, now)]
        return chosen if chosen in ready else min(ready, key=ServingClient.load, default=None)

    def _start_ping(self, provider: ServingClient) -> "asyncio.Task[None]":
        """Ping a client in the background. The ping counts as a job, so `acquire` prefers the other clients."""

        async def ping() -> None:
            try:
                if provider in self.providers:
                    await provider.liveness.ping(_PING_TIMEOUT_S)
            finally:
                del self._pings[provider]
                self.release(provider)

        provider.running += 1
        self._pings[provider] = start_task(ping(), self._loop, name="fdn-client-ping", context=contextvars.Context())
        return self._pings[provider]

    def _preferred(self, job: Job, chosen: ServingClient) -> ServingClient | None:
        """Return the client that a call with a request stream names in its header, if that client has capacity."""
        headers = (job.envelope.meta or {}).get(MetaKey.HEADERS)
        if not isinstance(job, CallJob) or job.incoming is None or not isinstance(headers, dict):
            return None
        named = [it for it in self.providers if it.session.peer == headers.get(PREFERRED_CLIENT)]
        return next((it for it in reversed(named) if it is chosen or it.load() < 1), None)

    async def _wait_capacity(self) -> None:
        """Wait until a client may have capacity."""
        freed = self._loop.create_future()
        self.waiters.append(freed)
        try:
            await freed
        except asyncio.CancelledError:
            if freed.done() and not freed.cancelled():
                self._wake_one()  # pass the unused wake-up on to the next waiter
            raise

    def _wake_one(self) -> None:
        if self._first_queued:
            for provider in [it for it in self._first_queued if it.has_free_slot]:
                self._wake_first(provider)
        if self._casts_awaiting_ping:  # a woken task would lose its place
            return
        while self.waiters:
            waiter = self.waiters.popleft()
            if not waiter.done():
                waiter.set_result(None)
                return
        self.on_capacity()

    async def _confirm_available(self, provider: ServingClient, now: float) -> bool:
        """Return whether a client can be sent a job: it is still registered, and has passed any necessary ping."""
        if self.needs_ping(provider, now) and not await provider.liveness.ping(_PING_TIMEOUT_S):
            return False
        return provider in self.providers

    async def _open(self, provider: ServingClient, job: CallJob) -> OpenCall:
        items = None if job.incoming is None else RequestItems(job.incoming, _raw)
        provider.opening += 1
        try:
            call = await self._streams.open_to_client(
                provider.session, job.envelope.to, job.envelope.body, items, _meta_of(job, provider), job.deadline_at
            )
        except Unreachable as untaken:
            raise _Untaken from untaken
        finally:
            provider.opening -= 1
        provider.window.on_sent(len(job.envelope.body))
        # The call is sent, so release the sender's credit if the job has kept it.
        job.release_kept()
        return call

    async def _relay_reply(self, provider: ServingClient, job: CallJob, call: OpenCall) -> object:
        """Relay the reply of a call that has been sent to a client."""
        assert job.sender is not None
        provider.calls.add(call)
        try:
            if job.incoming is not None:
                call.is_withdrawn = lambda: job.is_withdrawn
                job.incoming.open()
            left_s = job.deadline_at - self._loop.time() if job.deadline_at else _YEAR_S
            reply = await relay(call, job.sender, left_s, lambda error: encode(to_wire(error, node=self._node)))
        finally:
            provider.calls.discard(call)
        provider.liveness.last_heard_at = self._loop.time()
        return reply

    async def _forward_cast(self, provider: ServingClient, job: Job) -> None:
        outlet = provider.session.outlet()
        meta = current_meta() | _meta_of(job, provider)
        cast = Envelope(Kind.CAST, job.envelope.to, 0, 0, meta, job.envelope.body)
        if job.deadline_at:
            now = self._loop.time()
            cast.deadline_ms = max(1, int((job.deadline_at - now) * 1000))
            meta[CLOCK] = clock_ms(now)
        try:
            while not outlet.try_send(cast):
                provider.is_full = True
                await provider.window.wait_capacity(outlet)
            provider.window.on_sent(len(job.envelope.body), is_counted=True)
        except Unreachable as untaken:
            raise _Untaken from untaken
        finally:
            if provider.is_full:
                provider.is_full = False
                self.wake_all()


class _Untaken(Exception):
    """A job could not be sent to its client, so another client may take it."""


def _staying(clients: list[ServingClient]) -> list[ServingClient]:
    return [it for it in clients if not it.is_draining] or clients


def _or_all(selected: list[ServingClient] | None, clients: list[ServingClient]) -> list[ServingClient]:
    return clients if selected is None else selected


def routing_meta(job: Job) -> dict[int, Any]:
    """Return the meta by which a cast finds another instance, if its client returns it. A call gets its key."""
    meta, keys = job.envelope.meta, (int(MetaKey.PARTITION_KEY),) if job.is_call else _ROUTING
    return {key: meta[key] for key in keys if key in meta} if meta else {}


def _may_move(job: CallJob) -> bool:
    """Return whether a refused call may go to another client: it has no request stream, and names no client."""
    headers = (job.envelope.meta or {}).get(MetaKey.HEADERS)
    return job.incoming is None and not (isinstance(headers, dict) and NAMED_CLIENT in headers)


def _meta_of(job: Job, provider: ServingClient) -> dict[int, Any]:
    meta: dict[int, Any] = {int(MetaKey.ORIGIN): job.origin.peer, **routing_meta(job)}
    # `series` is set for a cast with `latest=`, and ends with that name.
    if job.series is not None:
        meta[int(MetaKey.LATEST)] = job.series[-1]
    provider.session.client.lend_span(job.scope)  # an observer may have replaced it as the current scope
    return meta | provider.session.client.lend_span(current_scope())
