"""A reverse tunnel, which carries calls back over a link that only one side can dial.

The dialling side is a client of the other cluster, and serves a *gate* there, as any client may serve. The gate is two
services, "federation.CLUSTER.ask" and "federation.CLUSTER.converse", which `ReverseGateway` implements. They take a
call for any target, and make it in the dialling cluster.

The gate has a reconnecting client of its own, so it moves from a draining or dead gateway as any served name does. A
second client serves the passive side's polls as "federation.CLUSTER.poll", so that no large message delays them.

The passive side calls the gate through `ReverseTunnel`. That class has the methods of a `FederationClient`, so a link
treats both alike.

The gate admits only exported targets, because it makes its calls with a member's permissions. Wire format: spec 0002,
section 4.20.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterable, AsyncIterator, Callable, Mapping, Sequence
from types import TracebackType
from typing import Any, Final, Protocol

import msgspec

from fdn.calls.caller import Caller
from fdn.calls.retry import Retry
from fdn.calls.stream_calls import OpenCall, StreamCaller
from fdn.errors import Denied, Error, NotFound, Unreachable, may_have_run
from fdn.messages.payloads import PLAIN, decode
from fdn.runtime.data.send_options import SendOptions, clusters_of, options_from_wire
from fdn.scopes.background import cancel_all, start_task
from fdn.scopes.context import forwarded_scope, scope_var
from fdn.services.federation.export_summary import EXPORTS, GATE_PREFIX, ExportSummary, ServiceFilter
from fdn.services.federation.gateway_client import ENCODED, FederationClient, accepted, inlined
from fdn.settings.federation import FederationSettings
from fdn.transports.parcel import Body
from fdn.transports.wire.envelope import MetaKey

__all__ = ("ReverseGateway", "ReverseTunnel", "TunnelHost")

_log = logging.getLogger(__name__)
_NO_RETRY: Final = Retry(0)
_POLL_RETRY: Final = Retry(2)  # the gate of another dialling gateway may answer
_GATE_TIMEOUT_S: Final = 5.0  # for the gate's handshakes and registrations
_GATE_CONCURRENCY: Final = 1024  # concurrent calls from the remote side
_CAST_S: Final = 30.0  # the timeout for sending a cast on from the gate
_IS_CAST: Final = "cast"  # the key in a request's meta that makes the gate cast
# The gate's requests: the target, the payload, the meta, the seconds left, and whether items follow.
_CALL: Final = msgspec.msgpack.Decoder(tuple[str, msgspec.Raw, Any, float])
_STREAM: Final = msgspec.msgpack.Decoder(tuple[str, msgspec.Raw, Any, float, bool])
_ITEM: Final = msgspec.msgpack.Decoder(tuple[bool, msgspec.Raw])


class TunnelHost(Protocol):
    """The node's services that both ends of the tunnel use.

    Attributes:
        cluster: The name of this cluster.
        loop: The event loop of the data plane.
        may_note: Returns whether every member reads type notes.
    """

    node: str
    cluster: str
    loop: asyncio.AbstractEventLoop
    caller: Caller
    streams: StreamCaller
    may_note: Callable[[], bool]

    def export_summary(self, payload: Any) -> ExportSummary:
        """Return the reply to an `EXPORTS` request."""

    def is_member(self, node: str) -> bool:
        """Return whether a node belongs to this cluster."""


def gate_of(cluster: str) -> str:
    """Return the name of the gate through which the dialling cluster `cluster` is reached."""
    return f"{GATE_PREFIX}{cluster}"


class ReverseGateway:
    """The dialling side of the tunnel: the clients that serve the gate in the remote cluster, and their handlers.

    Args:
        link: The link's settings, whose `exports` list the targets that may be called.
        gateways: The remote gateways, in the order of the first dial.
        host: This node.
    """

    def __init__(self, name: str, link: FederationSettings, gateways: tuple[str, ...], host: TunnelHost) -> None:
        self._name = name
        self._cluster = link.cluster or name
        self._exports = ServiceFilter(link.exports)
        self._host = host
        self._calls = FederationClient(gateways, self._cluster, _GATE_TIMEOUT_S, link.key_file, reconnect=True)
        self._polls = FederationClient(gateways, self._cluster, _GATE_TIMEOUT_S, link.key_file, reconnect=True)
        self._may_serve_polls = True
        self._is_draining = False
        self._opening: asyncio.Task[None] | None = None

    def open(self) -> None:
        """Begin to serve each name of the gate that is not served."""
        if not self._is_draining and (self._opening is None or self._opening.done()):
            self._opening = start_task(self._serve(), self._host.loop, name=f"fdn-federation-{self._name}-gate")

    def leave(self, gateway: str) -> None:
        """Reconnect the clients that use a silent remote gateway."""
        self._calls.leave(gateway)
        self._polls.leave(gateway)

    async def drain(self) -> None:
        """Take no further call, and return when the running calls have ended."""
        self._is_draining = True
        await cancel_all(self._opening)
        await asyncio.gather(self._calls.drain(), self._polls.drain())

    async def abandon(self, why: Error) -> None:
        """Cancel the running calls, and close the clients."""
        await cancel_all(self._opening)
        await asyncio.gather(self._calls.abandon(why), self._polls.abandon(why))

    async def _serve(self) -> None:
        try:
            await self._offer(self._calls, "converse", self.handle_stream)
            await self._offer(self._calls, "ask", self.handle_call)
            if self._may_serve_polls:
                try:
                    await self._offer(self._polls, "poll", self.handle_call)
                except Denied:  # the key may serve only the other two names, so the polls go to "ask"
                    self._may_serve_polls = False
                    await self._polls.close()
        except Error as error:
            _log.warning("cluster %s cannot use link %s: %s", self._cluster, self._name, error)

    async def _offer(self, client: FederationClient, method: str, handler: Callable[..., Any]) -> None:
        name = f"{gate_of(self._host.cluster)}.{method}"
        if not client.is_serving(name):
            await client.serve(name, handler, concurrency=_GATE_CONCURRENCY)

    async def handle_call(self, request: msgspec.Raw) -> object:
        """Serve a tunnelled call with one reply, a cast, or a request for the exports."""
        target, payload, meta, left_s = decode(inlined(accepted(request, self._host.may_note)), _CALL)
        if target == EXPORTS:
            return self._host.export_summary(decode(payload, PLAIN))
        options = self._admit(target, meta, left_s)
        with self._marking_errors():
            if isinstance(meta, dict) and meta.get(_IS_CAST):
                await self._host.caller.cast_with(target, payload, options)
                return None
            return inlined(await self._host.caller.call(target, payload, left_s, ENCODED, _NO_RETRY, options))

    async def handle_stream(self, request: msgspec.Raw, items: AsyncIterator[msgspec.Raw]) -> AsyncIterator[object]:
        """Serve a tunnelled streaming call.

        Each yielded pair has a flag and an item. The flag is true if the handler has replied with one value instead of
        a stream.
        """
        may_note = self._host.may_note
        target, payload, meta, left_s, has_items = decode(inlined(accepted(request, may_note)), _STREAM)
        options = self._admit(target, meta, left_s)
        bodies = (accepted(it, may_note) async for it in items) if has_items else None
        with self._marking_errors():
            while True:
                call = await self._host.streams.open(target, payload, bodies, left_s, (), options)
                try:
                    while (item := await _next_item(call, left_s)) is not None:
                        yield item
                    return
                except Error as error:
                    elsewhere = self._host.caller.after_refusal(error, target, call.node, options)
                    if elsewhere is None or has_items or call.received.items_received:
                        raise
                    options = elsewhere
                finally:
                    call.close()

    def _admit(self, target: str, meta: object, left_s: float) -> SendOptions:
        """Admit a call, attribute its work to its original caller, and return the options for sending it on.

        Raises:
            Denied: The target is not exported.
        """
        if not self._exports.allows(target):
            raise Denied(
                f"{target[:200]!r} is not exported to this cluster", hint="`fdn federation export` changes that"
            )
        known = meta if isinstance(meta, dict) else {}
        scope_var.set(forwarded_scope(known, self._host.loop.time() + left_s))
        visited = clusters_of(known)
        if self._cluster not in visited:  # the call came from that cluster, whatever its meta claims
            visited += (self._cluster,)
        return options_from_wire({**known, int(MetaKey.CLUSTERS): visited}) or SendOptions(clusters=visited)

    @contextlib.contextmanager
    def _marking_errors(self) -> Any:
        """Mark a local error with this node's id, so that the remote side does not mistake it for a lost link."""
        try:
            yield
        except Error as error:
            error.node = error.node or self._host.node
            raise


class ReverseTunnel:
    """The passive side of the tunnel: sends calls to the remote gate. It has the methods of a `FederationClient`."""

    endpoint = ""
    is_draining = False

    def __init__(self, cluster: str, host: TunnelHost) -> None:
        self._cluster = cluster
        self._gate = gate_of(cluster)
        self._host = host
        # one timeout without a deadline for each call; `abandon` ends a call by making its timeout expire
        self._in_flight: set[asyncio.Timeout] = set()

    async def wait_connected(self) -> None:
        """Raise `Unreachable` if no gate is offered. A call would count as a call of a missing service."""
        if not self._is_offered("ask"):
            raise self._no_tunnel_error(maybe_carried_out=False)

    async def call(self, target: str, payload: Any, *, channel: str, timeout: float) -> Any:
        """Send a request that the remote gateway serves itself, such as `EXPORTS`."""
        method = "poll" if self._is_offered("poll") else "ask"  # the gate's key may not allow serving "poll"
        async with self._detecting_loss():
            request: list[Any] = [target, payload, {}, timeout]
            return await self._host.caller.call(f"{self._gate}.{method}", request, timeout, PLAIN, _POLL_RETRY)

    def _is_offered(self, method: str) -> bool:
        try:
            self._host.caller.route(f"{self._gate}.{method}", None)
        except NotFound, Unreachable:
            return False
        return True

    async def ask(self, target: str, payload: Any, left_s: float, meta: Mapping[int, Any]) -> Body:
        """Forward a call with one reply."""
        async with self._detecting_loss():
            request = [target, payload, meta, left_s]
            reply: Body = await self._host.caller.call(f"{self._gate}.ask", request, left_s, ENCODED, _NO_RETRY)
            return reply

    def forward_stream(
        self, target: str, payload: Any, items: AsyncIterable[Any] | None, left_s: float, meta: Mapping[int, Any]
    ) -> "_TunnelReplyStream":
        """Forward a call whose request (`items`) or reply may be a stream."""
        request = [target, payload, meta, left_s, items is not None]
        return _TunnelReplyStream(self, f"{self._gate}.converse", request, items, left_s)

    async def forward_cast(self, target: str, payload: Any, meta: Mapping[int, Any]) -> None:
        async with self._detecting_loss():
            await self._host.caller.cast(f"{self._gate}.ask", [target, payload, {**meta, _IS_CAST: True}, _CAST_S])

    async def close_when_idle(self, timeout_s: float) -> None:
        """Do nothing, because the remote side owns the connection."""

    async def abandon(self, why: Error) -> None:
        """Fail every call in flight."""
        for each in self._in_flight:
            each.reschedule(self._host.loop.time())

    async def open(self, to: str, request: Sequence[Any], items: AsyncIterable[Any] | None, left_s: float) -> OpenCall:
        """Open a call to the gate with streams in both directions."""
        async with self._detecting_loss():
            return await self._host.streams.open(to, request, _empty_stream() if items is None else items, left_s)

    @contextlib.asynccontextmanager
    async def _detecting_loss(self) -> AsyncIterator[None]:
        """Track a call in flight, and report the loss of the tunnel as `Unreachable`.

        The tunnel counts as lost if this cluster cannot find or reach the gate, or if `abandon` ends the call. An error
        from a node of the remote cluster passes unchanged.
        """
        scope = asyncio.timeout(None)
        self._in_flight.add(scope)
        try:
            async with scope:
                yield
        except (NotFound, Unreachable) as error:
            if error.node and not self._host.is_member(error.node):
                raise
            raise self._no_tunnel_error(maybe_carried_out=bool(error.facts.get("maybe_carried_out"))) from error
        except TimeoutError as error:
            if not scope.expired():
                raise
            raise self._no_tunnel_error(maybe_carried_out=True) from error
        finally:
            self._in_flight.discard(scope)

    def _no_tunnel_error(self, *, maybe_carried_out: bool) -> Unreachable:
        lost = Unreachable(f"no gateway of cluster {self._cluster!r} has a connection to this one")
        return may_have_run(lost) if maybe_carried_out else lost


class _TunnelReplyStream:
    """The reply stream of a tunnelled call, with the interface of a `ClientStream`.

    Attributes:
        one: Whether the handler has replied with one value instead of a stream.
    """

    def __init__(
        self, tunnel: ReverseTunnel, to: str, request: Sequence[Any], items: AsyncIterable[Any] | None, left_s: float
    ) -> None:
        self.one = False
        self._tunnel = tunnel
        self._to = to
        self._request = request
        self._items = items
        self._left_s = left_s
        self._call: OpenCall | None = None

    async def __aenter__(self) -> "_TunnelReplyStream":
        self._call = await self._tunnel.open(self._to, self._request, self._items, self._left_s)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._call is not None:
            self._call.close()
            await self._call.wait_closed()

    def __aiter__(self) -> "_TunnelReplyStream":
        return self

    async def __anext__(self) -> Any:
        assert self._call is not None
        async with self._tunnel._detecting_loss():
            found = await _next_item(self._call, self._left_s)
        if found is None:
            raise StopAsyncIteration
        # The outer flag describes the gate's own reply. The inner pair is the one that `handle_stream` has yielded.
        self.one, item = decode(found[1], _ITEM)
        return item


async def _next_item(call: OpenCall, left_s: float) -> tuple[bool, msgspec.Raw] | None:
    """Return a flag for a single-value reply and the next item, or None at the end of the stream."""
    try:
        body = await call.next_body(left_s)
    except TimeoutError as late:
        # fdn's own timeout errors pass; a bare `TimeoutError` is turned into the call's error
        if isinstance(late, Error):
            raise
        raise call.time_out(left_s) from None
    return None if body is None else (call.received.is_single_reply, inlined(body))


async def _empty_stream() -> AsyncIterator[Any]:
    """Yield nothing. The gate's streaming handler always takes a request stream, even for a call without one."""
    return
    yield
