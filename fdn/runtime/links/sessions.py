"""Sessions: the incoming connections of this node's listeners, each identified by its HELLO.

No frame is accepted from a connection before its HELLO.

A ROUTER socket tells connections apart by a routing id, which a peer may choose. A peer cannot take the id of an open
connection, but it can reuse the id of an ended one. So a session is identified by its CURVE key as well.

libzmq does not report that a connection has ended. A session therefore ends when its peer sends BYE or is declared
dead, or by eviction. A peer with too many sessions loses its oldest one. If there are too many in all, the peer with
the most loses its least recently used one.

A member's newer connection replaces its older ones on the same channel and lane with its first message. Otherwise, data
that TCP retransmits on an abandoned connection after an outage would arrive behind newer messages.
"""

import asyncio
import collections
import functools
import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import msgspec

from fdn.runtime.data.outlets import Outlet
from fdn.runtime.flow.queueing_delay import QueueingDelay
from fdn.runtime.links.descriptor_reserve import descriptor_shortage
from fdn.runtime.links.greeter import HANDSHAKE_BYTES_MAX, Greeter
from fdn.transports.channel import Channel
from fdn.transports.credit import GrantWindow
from fdn.transports.transport import PACED_REPLIES, Batch, Listener
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.transports.wire.handshake import HANDOVER, Bye, Hello, Identity, Refused, RefusedCode, Role, Welcome
from fdn.values.transit_time import CLOCK, TransitTime, clock_ms

if TYPE_CHECKING:
    from fdn.runtime.stats import SessionsStats

__all__ = ("Session", "Sessions")

_log = logging.getLogger(__name__)
_hello_decoder = msgspec.msgpack.Decoder(Hello)
_encode = msgspec.msgpack.Encoder().encode
_PER_PEER_MAX = 4  # sessions of one peer on one lane of one channel
_UNSENT_BYES_MAX = 1024  # the BYEs that could not be sent, and are remembered for a retry
# A repeated or refused HELLO counts as this many messages against the flood limit, because it costs as much.
_HELLO_WEIGHT = 1000

_HELLO = int(Kind.HELLO)  # an enum's member is slow to look up
# For the flood limit, this many bytes from a connection without a session count as one message. 1 KiB on the wire may
# expand to 1 MiB.
_BYTES_PER_MESSAGE = 2048


class Session:
    """One incoming connection whose HELLO was accepted.

    Attributes:
        source: The connection's routing id on `listener`.
        listener: The listener that accepted the connection.
        peer: The node id (or client id) that the peer claims.
        lane: The connection's number among the peer's parallel connections on this channel.
        is_client: Whether the peer is a client, and not a member.
        client: The `ClientMeter` of a client's session on the data plane.
        key: The peer's public key, or None without CURVE.
        owner: The identity that quotas apply to: the key, which may use any number of ids. Without keys, it is the id.
        replaces: The older sessions that end with the first message on this one.
        has_sent_bye: Whether the peer has ended the session on purpose.
        has_moved: Whether the peer is a client that has switched to another node.
        has_handover: Whether the peer is a client with the feature `handover`.
        is_leaving: Whether such a client has sent its last new message on this connection.
        heard_at: The loop time of the last batch, on the data plane.
        filter: Sees the messages of each batch before their dispatch, and may remove some. Usually None.
        transit: The estimated queueing delay of the peer's messages.
        client_transit: The time in transit of a client's casts and events.
        grant: The credit window: how much the peer may send, and how much we have consumed.
        overdraft: The bytes still queued of the messages that the peer has sent without credit.
        reply: Sends an envelope back to the peer, without waiting. A client gets it on this connection, and a node on
            our own link to it.
        outlet: Returns an `Outlet` for the items of one stream to the peer.
        withdraw: Cancels the unsent remainder of a large reply to one of the peer's calls.
    """

    __slots__ = (
        "channel",
        "client",
        "client_transit",
        "filter",
        "grant",
        "has_handover",
        "has_moved",
        "has_sent_bye",
        "heard_at",
        "hello",
        "is_client",
        "is_leaving",
        "key",
        "lane",
        "listener",
        "outlet",
        "overdraft",
        "owner",
        "peer",
        "replaces",
        "reply",
        "source",
        "transit",
        "withdraw",
    )

    def __init__(self, batch: Batch, listener: Listener, channel: Channel, hello: Hello, grant: GrantWindow) -> None:
        self.source = batch.source
        self.listener = listener
        self.channel = channel
        self.hello = hello
        self.peer = hello.identity.node
        self.lane = hello.lane
        self.has_sent_bye = self.has_moved = False
        self.replaces: tuple[Session, ...] = ()
        self.transit = QueueingDelay()
        self.client_transit = TransitTime()
        self.is_client = hello.role is Role.CLIENT
        self.has_handover = self.is_client and HANDOVER in hello.features
        self.is_leaving = False
        self.heard_at = 0.0
        self.filter: Callable[[list[Envelope]], None] | None = None
        self.key = batch.key
        self.owner: bytes | str = self.key or self.peer
        self.grant = grant
        self.overdraft = 0
        self.reply: Callable[[Envelope], None] = self._reply_on_connection
        self.outlet: Callable[[], Outlet]  # set by the plane, which knows the links
        self.client: Any = None
        self.withdraw: Callable[[int], None] = _nothing_to_withdraw

    def is_client_without(self, feature: str) -> bool:
        """Whether the peer is a client that has not announced a feature. A member has all features of clients."""
        return self.is_client and feature not in self.hello.features

    def _reply_on_connection(self, envelope: Envelope) -> None:
        self.listener.send(self.source, envelope)  # the listener counts a failed send


def _nothing_to_withdraw(call_id: int) -> None:
    """Do nothing: a reply to a client is sent whole and at once, so there is no remainder to cancel."""


class Sessions:
    """The sessions of one plane.

    Args:
        greeter: Checks each HELLO.
        sessions_max: The largest number of sessions. Beyond it, the owner with the most loses its least recently used
            session.
        credit: The (messages, bytes) window of each session.
        on_open: Called with each new session.
        on_refused: Called with the HELLO and the refusal.
        on_close: Called with a session that ended (BYE, replaced, evicted or dropped).

    Attributes:
        before_welcome: Called with each new session, and the function that sends its WELCOME. It may call that function
            later.
    """

    def __init__(
        self,
        greeter: Greeter,
        sessions_max: int,
        credit: tuple[int, int],
        on_open: Callable[[Session], None],
        on_refused: Callable[[Hello, Refused], None],
        on_close: Callable[[Session], None],
    ) -> None:
        self._greeter = greeter
        self._max = sessions_max
        self._credit = credit
        self._on_open = on_open
        self._on_refused = on_refused
        self._on_close = on_close
        self.before_welcome: Callable[[Session, Callable[[], object]], object] = lambda session, welcome: welcome()
        # By channel and routing id, the least recently used first.
        self._by_source: collections.OrderedDict[tuple[Channel, bytes], Session] = collections.OrderedDict()
        self._by_peer: dict[tuple[Channel, str], list[Session]] = {}  # the oldest first
        self._count_by_owner: collections.Counter[bytes | str] = collections.Counter()  # sessions, by `Session.owner`
        # An ordered set of the connections, by channel and routing id, that are still owed a BYE; see `give_up`.
        self._unsent_byes: collections.OrderedDict[tuple[Channel, bytes], None] = collections.OrderedDict()
        # While clients are held: the reply to each one's HELLO, by channel and routing id.
        self._held: dict[tuple[Channel, bytes], Callable[[], object]] | None = None
        self._admitted = self._refused = self._unintroduced = self._evicted = 0

    def of(self, channel: Channel, listener: Listener, batch: Batch) -> Session | None:
        """Return the session of a batch, or None if the batch must be dropped. A leading HELLO opens a session."""
        envelopes = batch.envelopes
        if envelopes[0].kind == _HELLO:
            return self._on_hello(channel, listener, batch)
        key = (channel, batch.source)
        session = self._by_source.get(key)
        if session is None or session.key != batch.key:
            self._unintroduced += len(envelopes)
            listener.count_unexpected(batch.source, len(envelopes) + batch.size // _BYTES_PER_MESSAGE)
            if key in self._unsent_byes and listener.send(
                batch.source, _reply(Kind.BYE, Bye("this session was given up"))
            ):
                del self._unsent_byes[key]
            return None
        self._by_source.move_to_end(key)
        if session.replaces:
            self._replace_older(session, batch)
        return session

    def close(self, session: Session) -> None:
        """End one session. Idempotent."""
        if self._by_source.pop((session.channel, session.source), None) is None:
            return
        session.replaces = ()
        # Undoes `Listener.admit`: the listener treats the connection as one without a session again.
        session.listener.expel(session.source)
        self._count_by_owner[session.owner] -= 1
        if not self._count_by_owner[session.owner]:
            del self._count_by_owner[session.owner]
        siblings = self._by_peer[session.channel, session.peer]
        siblings.remove(session)
        if not siblings:
            del self._by_peer[session.channel, session.peer]
        self._on_close(session)

    def drop_peer(self, peer: str) -> None:
        """End all sessions of a peer that is dead or has left."""
        for session in [session for session in self._by_source.values() if session.peer == peer]:
            self.give_up(session, "you are held dead, or have left")

    def hold_clients(self, holds: bool) -> None:
        """Postpone the reply to each client's HELLO, or send the postponed replies."""
        held, self._held = self._held or {}, {} if holds else None
        for reply in held.values():
            reply()

    def recheck_keys(self) -> None:
        """End the sessions whose key is not authorised any more. Call it when the keys change.

        libzmq keeps those connections open until the peers close them, but their messages are dropped.
        """
        check_key = self._greeter.check_key
        for session in self.open_sessions():
            if check_key is not None and (why := check_key(session.key, session.peer, session.hello.role, "")):
                self.give_up(session, why, RefusedCode.DENIED)

    def identity_of(self, peer: str) -> Identity | None:
        """Return the identity in the HELLO of a node's newest session on any one channel, or None."""
        latest = [sessions[-1] for channel in Channel if (sessions := self._by_peer.get((channel, peer)))]
        return next((session.hello.identity for session in latest if not session.is_client), None)

    def on_lane(self, channel: Channel, peer: str, lane: int) -> Session | None:
        """Return a member's newest session on one lane of a channel."""
        for session in reversed(self._by_peer.get((channel, peer), ())):
            if session.lane == lane and not session.is_client:
                return session
        return None

    def of_member(self, channel: Channel, peer: str) -> list[Session]:
        """Return a member's sessions on all lanes of a channel."""
        return [session for session in self._by_peer.get((channel, peer), ()) if not session.is_client]

    def has(self, channel: Channel, peer: str) -> bool:
        return (channel, peer) in self._by_peer

    def open_sessions(self) -> tuple[Session, ...]:
        """Return all open sessions, the least recently used first."""
        return tuple(self._by_source.values())

    def stats(self) -> "SessionsStats":
        from fdn.runtime.stats import SessionsStats

        return SessionsStats(len(self._by_source), self._admitted, self._refused, self._unintroduced, self._evicted)

    def give_up(self, session: Session, reason: str, code: str = "") -> None:
        """End a session, and send its peer a BYE. At a full queue, the BYE follows the peer's next message."""
        # A ROUTER cannot close a single connection. A peer that was only paused would keep sending on it in vain, and
        # never repeat its HELLO. The BYE makes the peer redial.
        is_sent = session.listener.send(session.source, _reply(Kind.BYE, Bye(reason, code)))
        if not is_sent and not session.listener.gone:
            self._unsent_byes[session.channel, session.source] = None  # retried when the peer sends again
            if len(self._unsent_byes) > _UNSENT_BYES_MAX:
                self._unsent_byes.popitem(last=False)
        self.close(session)

    def _replace_older(self, session: Session, batch: Batch) -> None:
        """End the sessions that `session` replaces, if the batch holds a message other than BYE."""
        if batch.envelopes and batch.envelopes[0].kind != Kind.BYE:
            older, session.replaces = session.replaces, ()
            for each in older:
                if self._by_source.get((each.channel, each.source)) is each:
                    self.give_up(each, "a newer connection has replaced this one")

    def _eviction_candidate(self) -> Session:
        """Return the least recently used session of the owner with the most, so that no peer can evict the others."""
        most = max(self._count_by_owner.values())
        return next(session for session in self._by_source.values() if self._count_by_owner[session.owner] == most)

    def _on_hello(self, channel: Channel, listener: Listener, batch: Batch) -> Session | None:
        """Check the HELLO at the head of a batch. Return the new session, or send REFUSED and return None."""
        # A second HELLO on a connection begins a new link epoch. The credit of the former session is void.
        former = self._by_source.get((channel, batch.source))
        if former is not None:
            listener.count_unexpected(batch.source, _HELLO_WEIGHT)
            self.close(former)
        # This removes the HELLO from the caller's batch, which may then be empty.
        envelope = batch.envelopes.pop(0)
        try:
            if memoryview(envelope.body).nbytes > HANDSHAKE_BYTES_MAX:
                raise ValueError(f"it exceeds {HANDSHAKE_BYTES_MAX} bytes")
            hello = _hello_decoder.decode(envelope.body)
        except (ValueError, RecursionError) as error:
            self._refused += 1
            listener.count_unexpected(batch.source, _HELLO_WEIGHT)
            refused = Refused(RefusedCode.MALFORMED, f"HELLO cannot be read: {error}"[:500])
            listener.send(batch.source, _reply(Kind.REFUSED, refused))
            return None
        reply = functools.partial(self._reply_to_hello, channel, listener, batch, hello, envelope.meta)
        if hello.role is Role.CLIENT and self._held is not None:
            self._held[channel, batch.source] = reply
            return None
        return reply()

    def _reply_to_hello(
        self, channel: Channel, listener: Listener, batch: Batch, hello: Hello, hello_meta: dict[int, Any] | None
    ) -> Session | None:
        """Admit or refuse a peer. Return the new session, or send REFUSED and return None."""
        reply = self._greeter.reply_to(hello, channel, batch.key)
        if hello.role is Role.CLIENT and isinstance(reply, Welcome) and (why := descriptor_shortage()):
            reply = Refused(RefusedCode.OVERLOADED, f"node {self._greeter.identity.name!r} is full: {why}", retry=True)
        if isinstance(reply, Refused):
            self._refused += 1
            listener.count_unexpected(batch.source, _HELLO_WEIGHT)
            listener.send(batch.source, _reply(Kind.REFUSED, reply))
            self._on_refused(hello, reply)
            return None
        return self._admit(channel, listener, batch, hello, reply, hello_meta)

    def _admit(
        self,
        channel: Channel,
        listener: Listener,
        batch: Batch,
        hello: Hello,
        welcome: Welcome,
        hello_meta: dict[int, Any] | None,
    ) -> Session:
        """Register a session for an accepted HELLO, evict another one if a limit is reached, and send WELCOME."""
        session = Session(batch, listener, channel, hello, GrantWindow(*self._credit))
        # A HELLO alone replaces nothing: a joining node may dial twice, and keep the first connection.
        siblings = [each for each in self._by_peer.get((channel, session.peer), ()) if each.lane == session.lane]
        session.replaces = tuple(each for each in siblings if _is_same_member(each, session))
        if len(siblings) >= _PER_PEER_MAX:
            self.give_up(siblings[0], "too many sessions of one peer")
        if len(self._by_source) >= self._max:
            oldest = self._eviction_candidate()
            self._evicted += 1
            # Log only when the count is a power of two, so that no peer can fill the disk.
            if self._evicted & (self._evicted - 1) == 0:
                _log.warning(
                    "session of %s given up: links.sessions_max=%d reached (%d so far)",
                    oldest.peer,
                    self._max,
                    self._evicted,
                    extra={"peer": oldest.peer},
                )
            self.give_up(oldest, "too many sessions")
        self._by_source[channel, batch.source] = session
        self._count_by_owner[session.owner] += 1
        self._by_peer.setdefault((channel, session.peer), []).append(session)
        self._admitted += 1
        listener.admit(batch.source)
        if channel is Channel.DATA and PACED_REPLIES in hello.features:
            listener.pace_replies(batch.source)
        reply = _reply(Kind.WELCOME, welcome)
        if hello_meta is not None and CLOCK in hello_meta:
            now = asyncio.get_running_loop().time()
            session.client_transit.age_s(hello_meta, now)
            reply.meta = {CLOCK: clock_ms(now)}
        self.before_welcome(session, functools.partial(listener.send, batch.source, reply))
        self._on_open(session)
        self._replace_older(session, batch)
        return session


def _is_same_member(one: Session, other: Session) -> bool:
    """Whether two sessions of one node id come from one process. A relayed session shows no key."""
    return (
        not (one.is_client or other.is_client)
        and (one.key == other.key or None in (one.key, other.key))
        # only the boot generation: refutations raise the counter
        and one.hello.identity.generation == other.hello.identity.generation
        and one.hello.identity.endpoints == other.hello.identity.endpoints
    )


def _reply(kind: Kind, body: Welcome | Refused | Bye) -> Envelope:
    return Envelope(kind, body=msgspec.Raw(_encode(body)))
