"""Outlets: ordered senders with back-pressure for the items of a stream.

Invariant: an outlet sends nothing after its connection was lost. Some items may have been lost with the connection, and
the stream must not have a gap.
"""

import asyncio
import contextlib
import re
from collections.abc import Callable, Collection
from typing import Any, Final, Protocol

import msgspec

from fdn.errors import BadRequest, Unreachable, without_values
from fdn.runtime.links.link import Link
from fdn.runtime.loops.loop_sleep import sleep_on
from fdn.transports.errors import OversizedEnvelope
from fdn.transports.parcel import EXT_ARRAY, Parcel
from fdn.transports.transport import ATTACHMENTS, CHUNKS, Listener
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.values.backoff import Backoff
from fdn.values.dtypes import FEATURE as DTYPES
from fdn.values.dtypes import find_extended, is_extended
from fdn.values.type_notes import NOTES, may_have_notes, without_notes

__all__ = (
    "ClientOutlet",
    "LinkOutlet",
    "Outlet",
    "body_without_notes",
    "does_not_fit_frame",
    "needs_dtypes",
    "remove_notes",
    "send_to_client",
)

_BACKOFF: Final = Backoff(0.002, 0.1)  # between retries to a client whose queue is full
_READ_TIMEOUT_S: Final = 30.0  # a client that reads nothing for this long counts as gone, even if connected
_FAILURES: Final = (int(Kind.ERROR), int(Kind.END))  # the kinds whose body may be an error
_may_have_values: Final = re.compile(b"values|absent").search
_split_map: Final = msgspec.msgpack.Decoder(dict[str, msgspec.Raw]).decode


class Outlet(Protocol):
    """The ordered sender of one stream's envelopes."""

    def try_send(self, envelope: Envelope) -> bool:
        """Send the envelope if the queue has capacity.

        After False nothing was sent: await `wait_capacity`, and retry.
        """

    async def wait_capacity(self) -> None:
        """Wait until another `try_send` may succeed.

        Raises:
            Unreachable: The receiver is gone, or the connection that carried the earlier items was lost.
        """


class LinkOutlet:
    """An outlet on our own link to another node, within that link's credit.

    The link opens at once, and stays open while the outlet exists, however quiet the stream is. Closing it as idle
    could lose the items that a paused peer has not read yet. A lost connection is also the first sign that a peer has
    died.
    """

    __slots__ = ("__weakref__", "_link", "_losses", "_size")

    def __init__(self, link: Link) -> None:
        self._link = link
        # The link's count of lost connections at the stream's start. Any later difference means a possible gap.
        self._losses = link.losses
        self._size = 0  # the size of a large message that did not fit into the queue
        link.users.add(self)
        link.open()

    def try_send(self, envelope: Envelope) -> bool:
        """See `Outlet.try_send`."""
        connection = self._link.connection
        if connection is None or connection.full or self._link.losses != self._losses:
            return False
        # `bulk_full` concerns only the queue of large messages, so a small item may still fit.
        if connection.bulk_full and not connection.has_capacity(len(envelope.body or b"")):
            self._size = len(envelope.body)
            return False
        self._size = 0
        try:
            connection.send(envelope)
        except OversizedEnvelope as error:
            raise does_not_fit_frame(error, self._link.peer) from error
        return True

    async def wait_capacity(self) -> None:
        """See `Outlet.wait_capacity`."""
        if self._link.losses == self._losses:
            connection = await self._link.wait_open()
            await connection.wait_capacity(self._size)
        if self._link.losses != self._losses:
            raise Unreachable(
                f"the link to node {self._link.peer} was lost in the middle of a stream",
                hint="some of its items may be lost: begin it again",
                maybe_carried_out=True,
            )


class ClientOutlet:
    """An outlet on the connection that a client has dialled. It polls a full queue with backoff.

    Args:
        listener: The listener that the client has dialled.
        source: The client's routing id on that listener.
        features: The optional protocol features that the client supports.
        loop: Times the backoff.
        on_gone: Called with `source` when the connection has ended.
    """

    __slots__ = ("_backoff_s", "_features", "_full_since", "_gone", "_listener", "_loop", "_on_gone", "_source")

    def __init__(
        self,
        listener: Listener,
        source: bytes,
        features: Collection[str],
        loop: asyncio.AbstractEventLoop,
        on_gone: Callable[[bytes], None],
    ) -> None:
        self._listener = listener
        self._source = source
        self._features = features
        self._loop = loop
        self._on_gone = on_gone
        self._backoff_s = _BACKOFF.first_s
        self._full_since = 0.0
        self._gone = False

    def restart_read_timeout(self) -> None:
        """Count the time in which the client reads nothing from the next wait on."""
        self._full_since = 0.0

    def try_send(self, envelope: Envelope) -> bool:
        """See `Outlet.try_send`."""
        if not send_to_client(self._listener, self._source, self._features, envelope):
            if self._listener.gone and not self._gone:
                self._gone = True
                self._on_gone(self._source)
            return False
        self._backoff_s, self._full_since = _BACKOFF.first_s, 0.0
        return True

    async def wait_capacity(self) -> None:
        """See `Outlet.wait_capacity`."""
        if self._gone:
            raise Unreachable("this client is gone", hint="ask again, on a new connection")
        now = self._loop.time()
        # `_full_since` is the time of the first wait since the last successful send, or 0.0.
        self._full_since = self._full_since or now
        if now - self._full_since >= _READ_TIMEOUT_S:
            raise Unreachable(
                f"this client has read nothing for {_READ_TIMEOUT_S:g} s",
                hint="read faster, and ask again",
                maybe_carried_out=True,
            )
        await sleep_on(self._loop, self._backoff_s)
        self._backoff_s = _BACKOFF.after(self._backoff_s)


def does_not_fit_frame(error: OversizedEnvelope, node: str) -> BadRequest:
    """Return the error for the sender of a message that is too large for a peer."""
    return BadRequest(
        f"node {node} takes {error.limit} bytes at once, and this is {error.size}",
        hint="it takes no large messages in pieces (or data.body_bytes_max is less): send less at once",
    )


def needs_dtypes(body: Any) -> bool:
    """Return whether a body holds an array of text or of structures."""
    packed = body.body if type(body) is Parcel else body
    # `find_extended` is a quick scan that may match by accident, so the decoding below confirms it.
    if type(packed) is not msgspec.Raw or not find_extended(packed):
        return False
    found = []

    def on_ext(code: int, data: memoryview) -> None:
        found.append(code == EXT_ARRAY and is_extended(data))

    with contextlib.suppress(ValueError, TypeError, RecursionError):  # the receiver reports a malformed body
        msgspec.msgpack.decode(packed, ext_hook=on_ext)
    return any(found)


def body_without_notes(body: Any) -> Any:
    """Return the body of an envelope without its type notes. A plain body costs one quick search."""
    packed = body.body if type(body) is Parcel else body
    if type(packed) is not msgspec.Raw or not may_have_notes(packed):
        return body
    plain = msgspec.Raw(without_notes(packed))
    if type(body) is not Parcel:
        return plain
    parcel = Parcel(plain, body.attachments)
    parcel.departures = body.departures  # the sender waits for the buffers, which both parcels share
    return parcel


def remove_notes(envelope: Envelope) -> None:
    """Give an envelope the body that a client without the feature `notes` reads."""
    envelope.body = body = body_without_notes(envelope.body)
    if envelope.kind in _FAILURES and type(body) is msgspec.Raw and _may_have_values(body):
        with contextlib.suppress(ValueError, RecursionError):  # the receiver reports a malformed body
            envelope.body = msgspec.Raw(msgspec.msgpack.encode(without_values(_split_map(body))))


def send_to_client(listener: Listener, source: bytes, features: Collection[str], envelope: Envelope) -> bool:
    """Send an envelope on a client's connection, in a form that the client supports. See `Listener.send`.

    Type notes that the client does not read are removed from `envelope` itself, so that both sides count equal bytes.

    Raises:
        BadRequest: The envelope is too large for a client, or holds an array that this client cannot read.
    """
    if NOTES not in features:
        remove_notes(envelope)
    if DTYPES not in features and needs_dtypes(envelope.body):  # the client would return it as an unknown extension
        raise BadRequest(
            "a client cannot read an array of text or of structures",
            hint="upgrade the receiving client to fdn 0.5 or later, or send each field as an array of numbers",
        )
    if type(envelope.body) is Parcel and ATTACHMENTS not in features:
        fields = (envelope.kind, envelope.to, envelope.id, envelope.deadline_ms, envelope.meta)
        envelope = Envelope(*fields, envelope.body.inline())
    try:
        # The third argument says whether the client accepts a large message in chunks.
        return listener.send(source, envelope, CHUNKS in features)
    except OversizedEnvelope as error:
        raise BadRequest(
            f"{error.size} bytes are more than the {error.limit} that a client can be sent at once",
            hint="send it in pieces, as a stream",
        ) from error
