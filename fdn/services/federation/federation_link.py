"""A gateway's link to another cluster: it polls the remote exports, and forwards calls and events.

The poll runs every `check_interval_s`, and is also the link's heartbeat. When it gets no reply, the link abandons the
connection, which fails everything in flight. It then dials the next remote gateway, with exponential backoff and full
jitter.

A link without configured gateways is *passive*: it uses the reverse tunnel that the remote side opens. The dialling
side opens that tunnel by serving a *gate* in the remote cluster, when the remote summary has `takes` set.

Only the outcome of a poll changes the state. A failed call does not:

- `new` or `passive` is the first state. A failed poll turns `new` into `cut`, but leaves `passive` as it is.
- `up` follows every successful poll. Only in this state does the link forward calls and events.
- `cut` follows a failed poll. With several remote gateways, a link that is up tries the next one first, and is cut only
  by a second consecutive failure.

While the link is cut, its services stay on offer, marked as cut off. Callers then prefer another gateway whose link is
up. If there is none, they get an error that names the link instead of `NotFound`. A link that knows no services
offers a marker in their place, so that `NotFound` and the list of problems name the link.

In an `Unreachable`, `not_begun` means that the call certainly did not run, and `maybe_carried_out` that its outcome is
unknown.
"""

import asyncio
import contextlib
import logging
import random
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec

from fdn.errors import DeadlineExceeded, Error, Unreachable, to_wire
from fdn.handlers.jobs import STREAMED, CallJob
from fdn.handlers.request_stream import RequestItems
from fdn.messages.offers import Beyond, Offer, cut_marker
from fdn.messages.payloads import encode
from fdn.registry.instance import Instance
from fdn.registry.match_expressions import resolve_names
from fdn.runtime.data.send_options import clusters_of
from fdn.runtime.diagnostics.facts import ClusterLinkDown, ClusterLinkUp, Fact
from fdn.scopes.background import TaskSet, cancel_all, start_task
from fdn.scopes.context import current_meta
from fdn.services.federation.event_forwarder import EventForwarder, EventHost
from fdn.services.federation.export_summary import EXPORTS, ExportedService, ExportSummary, check_hop, imported
from fdn.services.federation.gateway_client import ENCODED, FederationClient, accepted, inlined
from fdn.services.federation.reverse_tunnel import ReverseGateway, ReverseTunnel, TunnelHost
from fdn.services.federation.stream_forwarder import StreamForwarder
from fdn.settings.federation import FederationSettings
from fdn.transports.wire.envelope import MetaKey
from fdn.values.backoff import Backoff

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("FederationLink", "FederationLinkHost", "FederationLinkState")

_log = logging.getLogger(__name__)
_POLL_TIMEOUT_S_MIN: Final = 1.0  # the shortest timeout for a poll
_BACKOFF: Final = Backoff(0.1, 5.0, jitter=1.0)
_CLOSE_S: Final = 2.0
_GATE_DRAIN_S: Final = 2.0
_REDIAL_TIMEOUT_S_MIN: Final = 5.0  # for the handshakes of a cut link, because a proxy hides the round trip
_DRAIN_S: Final = 30.0  # the grace period for calls in flight at a remote gateway that drains
_HANDLING_S_MAX: Final = 3600.0  # after this time, an at-least-once cast without an expiry is repeated
_FORWARDED_META: Final = (MetaKey.PARTITION_KEY, MetaKey.PRIORITY)  # forwarded in addition to trace and headers


class FederationLinkState(msgspec.Struct, frozen=True):
    """The status of a link. It is replaced whole on each change, so any thread may read it.

    Attributes:
        link: The local name of the remote cluster.
        cluster: The remote cluster's own name.
        state: `new`, `up`, `cut`, or `passive`, which waits for the remote side to dial.
        since_s: The loop time at which the link entered this state.
        reason: Why the link is cut.
        gateway: The endpoint of the connected remote gateway.
        services: The local names of the imported services.
        rtt_s: The round-trip time of the last poll.
    """

    link: str
    cluster: str
    state: str
    since_s: float
    reason: str = ""
    gateway: str = ""
    services: tuple[str, ...] = ()
    rtt_s: float = 0.0


class FederationLinkHost(EventHost, TunnelHost, Protocol):
    """The node's services that a link uses, in addition to those of the reverse tunnel.

    Attributes:
        rng: The source of jitter.
    """

    kernel: "Kernel"
    node_name: str
    rng: random.Random
    publish: Callable[[Fact], object]

    def offers_changed(self, link: "FederationLink") -> None:
        """Update the node's offers after `link.offers` has changed."""


class FederationLink:
    """One gateway's link to another cluster: it polls the remote services, and forwards calls and events.

    Attributes:
        name: The local name of the remote cluster.
        offers: The offer and the remote name of each imported service, by local name.
        refused: The number of imported services that this node could not offer at its last attempt.
        calls: The number of forwarded calls and casts, including failed ones.
        events: Forwards this cluster's events.
    """

    def __init__(self, name: str, settings: FederationSettings, host: FederationLinkHost) -> None:
        self.name = name
        self.settings = settings
        self.cluster = settings.cluster or name
        self.offers: dict[str, tuple[Offer, str]] = {}
        self.refused = self.calls = 0
        self.events = EventForwarder(name, settings, host, self._event_connection)
        self.state = FederationLinkState(
            name, self.cluster, "new" if settings.gateways else "passive", host.loop.time()
        )
        self._host = host
        self._loop = host.loop
        self._timeout_s = max(_POLL_TIMEOUT_S_MIN, settings.check_interval_s)
        self._gateways = list(settings.gateways)
        host.rng.shuffle(self._gateways)  # spreads the local gateways over the remote ones
        self._connection: FederationClient | ReverseTunnel | None = None
        self._gate: ReverseGateway | None = None
        self._stored: StreamForwarder | None = None
        # the digest and the services of the last remote summary
        self._digest = ""
        self._services: Sequence[ExportedService] = ()
        # the background work of `_spawn`
        self._closing = TaskSet()
        self._poll_task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start polling, unless the link is passive and imports nothing."""
        self.events.start()
        if self._gateways and self.settings.events:
            patterns, kernel = self.settings.events, self._host.kernel
            self._stored = StreamForwarder(self.name, patterns, kernel, self.events, self._event_connection)
        if self._gateways or self.settings.imports:
            self._poll_task = start_task(self._poll_loop(), self._loop, name=f"fdn-federation-{self.name}")

    async def close(self) -> None:
        """Close the link. Calls in flight fail."""
        await self.stop_reading_streams()
        await self.events.close()
        await cancel_all(self._poll_task)
        ended = Unreachable(f"the link {self.name} to cluster {self.cluster!r} was ended")
        self._abandon_connection(ended)
        self._abandon_gate(ended)
        if self._closing:
            await asyncio.wait(self._closing, timeout=_CLOSE_S)

    async def stop_reading_streams(self) -> None:
        """Leave the stored events to another gateway, or to the next start."""
        stored, self._stored = self._stored, None
        if stored is not None:
            await stored.close()

    async def drain_gate(self) -> None:
        """Let the remote callers choose other gateways of this cluster, and wait briefly for their calls in flight."""
        if self._gate is not None:
            with contextlib.suppress(Error, TimeoutError):
                await asyncio.wait_for(self._gate.drain(), _GATE_DRAIN_S)

    # -- polling

    async def _poll_loop(self) -> None:
        failures = 0
        while True:
            try:
                await self._poll()
            except Error as error:
                failures += 1
                self._on_failure(error, failures)
                delay_s = _BACKOFF.delay_s(failures + 1, self._host.rng.random())
                if not self._gateways:  # checking whether the other side has dialled costs nothing
                    delay_s = self.settings.check_interval_s
            else:
                failures = 0
                delay_s = self.settings.check_interval_s * self._host.rng.uniform(0.9, 1.1)
            await asyncio.sleep(delay_s)

    async def _poll(self) -> None:
        """Fetch the remote exports, after dialling if needed. Serve the gate if the remote side asks for it."""
        connection = self._current_connection() or self._dial()
        self._connection = connection
        request = {"cluster": self._host.cluster, "digest": self._digest}
        try:
            await connection.wait_connected()
            started = self._loop.time()
            reply = await connection.call(EXPORTS, request, channel="coordination", timeout=self._timeout_s)
        except Error as error:
            if self._connection is not connection:
                return  # the connection was replaced meanwhile
            if isinstance(error, DeadlineExceeded):
                if self._gate is not None:
                    self._gate.leave(connection.endpoint)  # its own heartbeats would notice the silence later
                raise Unreachable(f"{connection.endpoint or 'its gateway'} does not answer") from error
            raise
        try:
            summary = msgspec.convert(reply, ExportSummary)
        except msgspec.ValidationError as invalid:
            raise Error(f"{connection.endpoint} listed its exports in an unknown format: {invalid}") from invalid
        if summary.services is not None:
            self._digest, self._services = summary.digest, summary.services
        self._on_poll_reply(connection.endpoint, self._loop.time() - started, is_new=summary.services is not None)
        if summary.takes and self.settings.exports and self._gateways:
            if self._gate is None:
                gateways = sorted(self._gateways, key=lambda it: it != connection.endpoint)  # the live one first
                self._gate = ReverseGateway(self.name, self.settings, tuple(gateways), self._host)
            self._gate.open()

    def _dial(self) -> FederationClient | ReverseTunnel:
        if not self._gateways:
            return ReverseTunnel(self.cluster, self._host)
        timeout_s = max(self._timeout_s, _REDIAL_TIMEOUT_S_MIN) if self.state.state == "cut" else self._timeout_s
        return FederationClient(tuple(self._gateways), self.cluster, timeout_s, self.settings.key_file)

    def _on_poll_reply(self, gateway: str, rtt_s: float, is_new: bool) -> None:
        """Mark the link as up after a successful poll, and update its offers. `is_new` means changed exports."""
        was_up = self.state.state == "up"
        if is_new or not was_up:
            found = imported(self._services, self.settings, self.name, self._host.cluster)
            self.offers = {offer.name: (offer, remote_name) for offer, remote_name in found}
        since_s = self.state.since_s if was_up else self._loop.time()
        self.state = FederationLinkState(self.name, self.cluster, "up", since_s, "", gateway, tuple(self.offers), rtt_s)
        # while some services are refused, each poll tries to offer them again
        if is_new or not was_up or self.refused:
            self._host.offers_changed(self)
        if not was_up:
            _log.info("link %s to cluster %s is up, by way of %s", self.name, self.cluster, gateway)
            self._host.publish(ClusterLinkUp(since_s, self.name, self.cluster, gateway))
            self.events.on_link_up()

    def _on_failure(self, error: Error, failures: int) -> None:
        """Abandon the connection after a failed poll.

        Fail over to another remote gateway once, or mark the link cut.
        """
        if self._connection is not None:
            self._put_last(self._connection.endpoint)
        if not isinstance(error, Unreachable):  # the remote side refuses the link; a lost gate reconnects by itself
            self._abandon_gate(error)
        self._abandon_connection(error)
        if self.state.state == "up" and failures < 2 and len(self._gateways) > 1:
            self._connection = self._dial()  # only that gateway may have failed, so send calls to the next one
            return
        # a passive link that has never been up is still waiting, and is not cut
        if self.state.state in ("new", "passive") and not self._gateways:
            self.state = FederationLinkState(self.name, self.cluster, "passive", self.state.since_s)
            return
        reason, before = error.message, self.state
        since_s = before.since_s if before.state == "cut" else self._loop.time()
        self.state = FederationLinkState(self.name, self.cluster, "cut", since_s, reason, "", before.services)
        if before.state == "cut":
            return
        _log.warning("link %s to cluster %s is cut: %s", self.name, self.cluster, reason)
        self._host.publish(ClusterLinkDown(since_s, self.name, self.cluster, reason))
        self.events.on_link_cut()
        if not self.offers and self.settings.imports:
            marker = Offer(cut_marker(self.name), beyond=Beyond((self.cluster,)))
            self.offers = {marker.name: (marker, "")}
        self.offers = {name: (_cut_off(offer), remote_name) for name, (offer, remote_name) in self.offers.items()}
        self._host.offers_changed(self)

    def _current_connection(self) -> FederationClient | ReverseTunnel | None:
        """Return the connection for new work. First replace it if its remote gateway drains, and there is another."""
        connection = self._connection
        if connection is not None and connection.is_draining and len(self._gateways) > 1:
            self._put_last(connection.endpoint)
            self._connection = self._dial()
            self._spawn(connection.close_when_idle(_DRAIN_S))
        return self._connection

    def _put_last(self, gateway: str) -> None:
        """Move a gateway to the end of the list, so that the next connection tries the others first."""
        if gateway in self._gateways:
            self._gateways.remove(gateway)
            self._gateways.append(gateway)

    def _abandon_connection(self, why: Error) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            self._spawn(connection.abandon(why))

    def _abandon_gate(self, why: Error) -> None:
        gate, self._gate = self._gate, None
        if gate is not None:
            self._spawn(gate.abandon(why))

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the background. `close` waits for it briefly."""
        self._closing.keep(start_task(work, self._loop, name="fdn-federation-close"))

    # -- calls and casts

    def is_up(self) -> bool:
        """Return whether the link can forward a message."""
        return self._current_connection() is not None and self.state.state == "up"

    async def relay(self, job: Any) -> object:
        """Forward one call or cast from the dispatcher to the remote cluster, and return its reply.

        Raises:
            Unreachable: The link is cut. The error names the link.
            NotFound, Denied: `check_hop` forbids the hop.
            Error: The remote cluster's own error.
        """
        envelope = job.envelope
        visited = clusters_of(envelope.meta)
        check_hop(visited, self.settings, self.name, envelope.to)
        connection = self._current_connection()
        if connection is None or self.state.state != "up":
            raise self._cut_error(envelope.to)
        target = self._target(envelope.to)
        meta = self._meta(visited, envelope.meta)
        if isinstance(match := (envelope.meta or {}).get(MetaKey.MATCH), str):
            here = Instance(self._service_of(envelope.to), self._host.node, self._host.node_name)
            meta[int(MetaKey.MATCH)] = resolve_names(match, here)
        payload = inlined(envelope.body)
        self.calls += 1
        try:
            if job.receipt is not None:  # an at-least-once cast goes as a call, whose reply says that it is handled
                left_s = job.deadline_at - self._loop.time() if job.deadline_at else _HANDLING_S_MAX
                await connection.ask(target, payload, max(left_s, 0.001), meta)
                return None
            if not isinstance(job, CallJob):
                await connection.forward_cast(target, payload, meta)
                return None
            return await self._forward_call(connection, job, target, payload, meta)
        except Unreachable as lost:
            named = self._link_error(lost, envelope.to)
            if named is lost:
                raise
            raise named from lost

    async def _forward_call(
        self,
        connection: FederationClient | ReverseTunnel,
        job: CallJob,
        target: str,
        payload: Any,
        meta: Mapping[int, Any],
    ) -> object:
        """Forward a call. Return its reply, or `STREAMED` after relaying a streamed reply item by item."""
        left_s = job.deadline_at - self._loop.time()
        if left_s <= 0:
            raise DeadlineExceeded(f"the deadline of {target} passed at the gateway", hint="it was not sent on")
        sender, incoming = job.sender, job.incoming
        # neither side streams: a caller that accepts a streamed reply sends a flow-control window
        if sender is None or (incoming is None and MetaKey.WINDOW not in (job.envelope.meta or {})):
            return accepted(await connection.ask(target, payload, left_s, meta), self._host.may_note)
        items = None if incoming is None else (inlined(it) async for it in RequestItems(incoming, ENCODED))
        async with connection.forward_stream(target, payload, items, left_s, meta) as reply:
            if incoming is not None:
                incoming.open()
            try:
                async for item in reply:
                    body = accepted(item, self._host.may_note)
                    # the handler has replied with one value instead of a stream
                    if reply.one:
                        return body
                    if not sender.try_send(body):
                        await sender.send(body)
            except Error as error:
                # Before the first item, the error is the call's reply. After it, the error ends the stream.
                if not sender.items:
                    raise
                await sender.end(encode(to_wire(self._link_error(error, job.envelope.to), node=self._host.node)))
            else:
                await sender.end()
        return STREAMED

    def _link_error(self, error: Error, to: str) -> Error:
        """Return a remote error unchanged. For a lost connection, return an error that names the link."""
        # `error.node` is set on an error that a remote node has raised
        if error.node or not isinstance(error, Unreachable):
            return error
        sent = bool(error.facts.get("maybe_carried_out"))
        return Unreachable(
            f"the link {self.name} to cluster {self.cluster!r} was lost under {to}: {error.message}",
            hint="it may have been carried out" if sent else "call again",
            link=self.name,
            **({"maybe_carried_out": True} if sent else {"not_begun": True}),
        )

    def _service_of(self, to: str) -> str:
        return to if to in self.offers else to.rpartition(".")[0]

    def _target(self, to: str) -> str:
        """Return the remote name of the local target `to`."""
        name = self._service_of(to)
        entry = self.offers.get(name)
        if entry is None:
            raise self._cut_error(to)
        # the remote name of the service, followed by ".METHOD" if there is one
        return entry[1] + to[len(name) :]

    def _meta(self, visited: Sequence[str], meta: Mapping[int, Any] | None) -> dict[int, Any]:
        """Return the metadata of a forwarded message, with this cluster added to the clusters that it has visited."""
        kept = {int(key): meta[key] for key in _FORWARDED_META if key in meta} if meta else {}
        return {**current_meta(), **kept, int(MetaKey.CLUSTERS): [*visited, self._host.cluster]}

    def _cut_error(self, what: str) -> Unreachable:
        """Return the error for a message that cannot be forwarded because the link is cut."""
        state = self.state
        return Unreachable(
            f"{what} is in cluster {self.cluster!r}, and the link {self.name} has been cut for "
            f"{self._loop.time() - state.since_s:.1f} s: {state.reason}",
            hint="the gateway keeps redialling the link; `fdn federation ls` shows its state",
            link=self.name,
            not_begun=True,
        )

    def _event_connection(self, subject: str) -> FederationClient:
        """Return the connection on which to forward an event, or raise `Unreachable`."""
        connection = self._current_connection()
        if not isinstance(connection, FederationClient):
            raise self._cut_error(subject)
        return connection


def _cut_off(offer: Offer) -> Offer:
    assert offer.beyond is not None
    return msgspec.structs.replace(offer, beyond=msgspec.structs.replace(offer.beyond, cut=True))
