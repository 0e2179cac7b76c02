"""A gateway's client of the remote cluster, through which it forwards this cluster's calls and events.

It uses only the configured remote gateways, because other remote nodes may be unreachable from here. When its
connection is lost, everything in flight fails at once, and the next message dials again. Only the clients of a reverse
tunnel reconnect by themselves, and keep their services.

Payloads pass through a gateway encoded, so they keep their type notes. The client's send queue removes the notes that
the remote cluster does not accept, and `accepted` those that this cluster does not.
"""

from collections.abc import AsyncIterable, Awaitable, Callable, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from fdn.client.client import Client
from fdn.client.client_operations import Steps
from fdn.client.connection import Phase
from fdn.client.handshake import DELIVERY_REPORTS
from fdn.client.pending import Pending
from fdn.client.signals import Wait
from fdn.client.stream_start import StreamStart
from fdn.client.streams import ClientStream
from fdn.client.typed import node_body
from fdn.errors import DeadlineExceeded, Error, Unreachable
from fdn.forwarding.client_workers import inline_body
from fdn.messages.payloads import decoder_of
from fdn.runtime.data.outlets import body_without_notes
from fdn.scopes.context import DEADLINE_S_MAX
from fdn.transports.parcel import Body
from fdn.transports.wire.envelope import MetaKey

__all__ = ("ENCODED", "FederationClient", "SentEvent", "accepted", "inlined")

_POLL_S: Final = 0.05
_CONNECT_S_MAX: Final = 60.0
_STORE_TIMEOUT_S: Final = 30.0  # for a remote stream, including the wait behind earlier events
ENCODED: Final = decoder_of(msgspec.Raw)  # leaves a body as it is


def inlined(body: Body) -> msgspec.Raw:
    """Return a body without attachments, which a client cannot send, and a tunnel's request cannot hold."""
    return body if isinstance(body, msgspec.Raw) else msgspec.Raw(inline_body(body))


def accepted(body: Body, may_note: Callable[[], bool]) -> Body:
    """Return a body from another cluster in the form that every member of this cluster reads."""
    return body if may_note() else body_without_notes(body)


class SentEvent(NamedTuple):
    """An event on its way to the remote gateway.

    Attributes:
        wait_taken: Waits until the remote gateway has stored or kept the event. None if a ping confirms it.
        is_undelivered: Returns whether the event would die with the remote gateway. It raises `Unreachable` once the
            connection has ended. None unless the event crosses at least once.
    """

    wait_taken: Callable[[], Awaitable[object]] | None = None
    is_undelivered: Callable[[], bool] | None = None


class FederationClient(Client):
    """One connection to a remote gateway. Each `meta` argument holds the metadata of the forwarded message."""

    def __init__(
        self, gateways: tuple[str, ...], cluster: str, timeout_s: float, key_file: str, *, reconnect: bool = False
    ) -> None:
        super().__init__(*gateways, cluster=cluster, timeout=timeout_s, reconnect=reconnect, key_file=key_file)
        self._core.connection.addresses.seeds_only = True
        self._abandon_error: Error | None = None
        self._last_stored: Pending | None = None  # the newest event for a remote stream

    async def wait_connected(self) -> None:
        """Wait for one round of dials. A far gateway's handshake may exceed the timeout, by its round trips."""
        await self._run_steps(self._operations.wait_sendable("coordination", self._clock() + _CONNECT_S_MAX))

    def leave(self, gateway: str) -> None:
        """Connect anew if this client is connected to a gateway that is silent."""
        connection = self._core.connection
        if connection.phase is Phase.READY and connection.endpoint == gateway:
            connection.switch_node(f"{gateway} does not answer", self._clock())
            self._pump_all()

    def is_serving(self, name: str) -> bool:
        return name in self._core.receivers.services

    async def ask(self, target: str, payload: Any, left_s: float, meta: Mapping[int, Any]) -> Body:
        """Forward a call with one reply. `left_s` is the time until its deadline."""
        call = self._operations.call_encoded(
            target, payload, timeout=left_s, headers=None, retry=None, channel="data", send_options=meta
        )
        return node_body(await self._run_steps(call))

    def forward_stream(
        self, target: str, payload: Any, items: AsyncIterable[Any] | None, left_s: float, meta: Mapping[int, Any]
    ) -> ClientStream:
        """Forward a call whose request (`items`) or reply may be a stream."""
        opening = self._operations.open(
            target,
            payload,
            timeout=left_s,
            headers=None,
            streams_reply=True,
            streams_request=items is not None,
            send_options=meta,
            total_timeout_s=left_s,
        )
        return ClientStream(self, StreamStart(lambda: opening, left_s), items, left_s, node_body)

    async def forward_cast(self, target: str, payload: Any, meta: Mapping[int, Any]) -> None:
        await self._run_steps(self._operations.cast(target, payload, None, meta))

    async def forward_event(
        self, subject: str, payload: Any, meta: Mapping[int, Any], id: str, is_acknowledged: bool
    ) -> SentEvent:
        """Forward an event. If a remote stream stores it, that stream ignores a second event with this `id`.

        The remote nodes do so too if the event `is_acknowledged`.
        """
        return await self._run_steps(self._forward_event(subject, payload, meta, id, is_acknowledged))

    def _forward_event(
        self, subject: str, payload: Any, meta: Mapping[int, Any], id: str, is_acknowledged: bool
    ) -> Steps[SentEvent]:
        publishing, connection = self._publishing, self._core.connection
        if not connection.links["events"].ready:
            yield from self._operations.wait_sendable("events", self._operations.deadline_at(None))
        is_stored = yield from publishing.is_stored(subject)
        # Without this feature, a node drops `clusters` from an acknowledged event, which could then circle for ever.
        if is_acknowledged and DELIVERY_REPORTS in connection.links["events"].features:
            if not is_stored:
                yield from self._wait_for_stored()
            meta = {**meta, int(MetaKey.EVENT_ID): id}
            kept, message = yield from publishing.begin_acknowledged(subject, payload, meta, _STORE_TIMEOUT_S)
            attempt = message.attempt
            self._last_stored = attempt if is_stored else None
            self._pump_soon()

            def is_undelivered() -> bool:
                if self._abandon_error is not None or not message.link.ready:
                    raise Unreachable(f"the connection to {self.endpoint} was lost")
                return message in kept

            return SentEvent(lambda: self._run_steps(self._operations.wait_for_reply(attempt)), is_undelivered)
        if (pending := publishing.begin_storing(subject, payload, meta, id, _STORE_TIMEOUT_S)) is not None:
            self._last_stored = pending
            self._pump_soon()
            return SentEvent(lambda: self._run_steps(publishing.finish_storing(pending, meta)))
        yield from self._wait_for_stored()
        yield from publishing.publish(subject, payload, None, meta, id)
        return SentEvent()

    def _wait_for_stored(self) -> Steps[None]:
        """Wait until the earlier events are stored, because the next one would otherwise overtake them."""
        until = self._operations.deadline_at(None)
        while self._last_stored is not None and not self._last_stored.over:
            if self._clock() >= until:
                raise DeadlineExceeded(f"{self.endpoint} has not stored the earlier events")
            yield Wait(self._last_stored.signal, until)

    async def confirm_events(self) -> None:
        """Wait until the remote gateway has read the forwarded events. Raise `Unreachable` if their connection ends."""
        link = self._core.connection.links["events"]
        if not link.ready:
            raise Unreachable(f"the connection to {self.endpoint} was lost")
        ping = self._core.confirm(link)
        ping.deadline_at = self._clock() + DEADLINE_S_MAX
        try:
            await self._run_steps(self._operations.wait_for_reply(ping))
        finally:
            self._core.forget(ping)

    @property
    def is_draining(self) -> bool:
        """Whether the remote gateway is draining, so that new work should go to another gateway."""
        return self._core.moves.node_drains

    async def close_when_idle(self, timeout_s: float) -> None:
        """Close once nothing is in flight, or after `timeout_s` at the latest."""
        ends_at = self._clock() + timeout_s
        events = self._core.connection.links["events"].send_queue
        while (self._core.open_calls() or events.unconfirmed or len(events)) and self._clock() < ends_at:
            await self._run_steps(self._operations.sleep(_POLL_S))
        await self.close()

    async def abandon(self, why: Error) -> None:
        """Fail everything in flight, and close. The remote node may be silent, so nothing is waited for."""
        self._abandon_error = Unreachable(why.message, hint=why.hint)
        self._core.on_lost(why, self._clock())
        self._core.connection.changed.fire()  # wakes the operations that still wait for a connection
        await self.close()

    def _failure(self, error: BaseException) -> BaseException:
        """Return an fdn error unchanged. The gateway only relays calls, so their errors keep `retryable`."""
        return error if isinstance(error, Error) else super()._failure(error)

    async def _run_steps[T](self, steps: Steps[T], *, ends_quietly: bool = False) -> T:
        return await super()._run_steps(self._unless_abandoned(steps), ends_quietly=ends_quietly)

    def _is_for_connection(self, wait: Wait) -> bool:
        connection = self._core.connection
        unready = (it for it in connection.links.values() if not it.ready or connection.phase is not Phase.READY)
        return wait.signal is connection.changed or any(wait.signal in it.send_queue.waiters for it in unready)

    def _unless_abandoned[T](self, steps: Steps[T]) -> Steps[T]:
        """Run the steps of an operation, but fail it if it waits for a connection after `abandon`."""
        try:
            while True:
                yield (wait := next(steps))
                if self._abandon_error is not None and self._is_for_connection(wait):
                    raise self._abandon_error  # otherwise it would redial until its deadline
        except StopIteration as done:
            result: T = done.value
            return result
        finally:
            steps.close()
