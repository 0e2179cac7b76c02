"""Sessions: the identified peers of this node's listeners. No frame is accepted before its connection has sent a HELLO.

A ROUTER tells connections apart by a routing id, which a peer may choose: not that of a connection that is open, but of
one that has ended. So a session is known by its key as well. What libzmq does not tell is that a connection ended; a
session therefore goes when its peer says BYE or is declared dead, and when there are too many, of one peer or in all,
the least recently used sessions of the peer with the most go.

A member's newer connection replaces its older ones on the same channel and lane with its first message. Otherwise, what
TCP retransmits on an abandoned connection after a cut would arrive behind newer messages. A member without the feature
`drains` keeps using its connections after a change of route, so those are exempt.
"""

import collections
import functools
import logging
from collections.abc import Callable

import msgspec

from fdn._dataclass import dataclass
from fdn.runtime.data.outlets import Outlet
from fdn.runtime.data.relayed import RelayedListener
from fdn.runtime.flow.transit import Transit
from fdn.runtime.links.descriptor_room import shortage
from fdn.runtime.links.greeting import HANDSHAKE_BYTES_MAX, Greeter
from fdn.transports.channel import Channel
from fdn.transports.credit import GrantWindow
from fdn.transports.transport import DRAINS, Batch, Listener
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.transports.wire.handshake import Bye, Hello, Identity, Refused, RefusedCode, Role, Welcome

__all__ = ("Session", "Sessions", "SessionsStats")

_log = logging.getLogger("fdn.runtime.sessions")
_hello_decoder = msgspec.msgpack.Decoder(Hello)
_encode = msgspec.msgpack.Encoder().encode
_PER_PEER_MAX = 4  # sessions of one peer on one lane of one channel
_OWED_MAX = 1024  # goodbyes that could not be sent and are remembered
_HELLO_WEIGHT = 1000  # messages that a further HELLO on a connection, or a refused one, counts as: it costs as much

_HELLO = int(Kind.HELLO)  # an enum's member is slow to look up
_BYTES_WEIGH = 2048  # of a stranger's batch, as much as a message: 1 KiB on the wire may be 1 MiB here


class Session:
    """One connection that introduced itself.

    Attributes:
        source: Routing id on `listener`.
        listener: Where it came in.
        channel: The traffic class.
        hello: What it said.
        peer: The node id (or client id) that it claims.
        lane: Which of the peer's parallel connections on this channel it is.
        is_client: Whether it is no member.
        key: Its public key, or None without CURVE.
        owner: Its key, which may use any number of ids, or its id in a cluster without keys.
        is_replaceable: Whether a newer connection of the member may end this session.
        replaces: The older sessions that end with the first message on this one.
        has_said_bye: Whether the peer has ended the session on purpose.
        has_moved: Whether the peer is a client that has left for another node.
        transit: How long its messages are on their way.
        grant: What it may send us, and what we have consumed of it.
        overdraft: Bytes that are kept of what it has sent beyond that.
        answer: Sends an envelope back to this peer, without waiting: for a client on this very connection, for a node
            on our own connection to it.
        outlet: Makes a way out for the items of one stream to this peer.
        withdraw: Stops what is still on its way out of a large answer to a call of this peer.
    """

    __slots__ = (
        "answer",
        "channel",
        "grant",
        "has_moved",
        "has_said_bye",
        "hello",
        "is_client",
        "is_replaceable",
        "key",
        "lane",
        "listener",
        "outlet",
        "overdraft",
        "owner",
        "peer",
        "replaces",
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
        self.is_replaceable = True
        self.has_said_bye = self.has_moved = False
        self.replaces: tuple[Session, ...] = ()
        self.transit = Transit()
        self.is_client = hello.role is Role.CLIENT
        self.key = batch.key
        self.owner: bytes | str = self.key or self.peer
        self.grant = grant
        self.overdraft = 0
        self.answer: Callable[[Envelope], None] = self._answer_here
        self.outlet: Callable[[], Outlet]  # set by the plane, which knows the links
        self.withdraw: Callable[[int], None] = _no_answer_under_way

    def _answer_here(self, envelope: Envelope) -> None:
        self.listener.send(self.source, envelope)  # counted by the listener when the peer is gone or full


def _no_answer_under_way(call_id: int) -> None:
    """Answers to clients leave at once, whole."""


@dataclass(frozen=True, slots=True)
class SessionsStats:
    """Counters since the start."""

    open: int
    admitted: int
    refused: int
    unintroduced: int  # envelopes dropped because their connection had not said HELLO
    evicted: int  # sessions given up because `links.sessions_max` was reached


class Sessions:
    """The sessions of one plane.

    Args:
        greeter: Judges HELLOs.
        sessions_max: How many are held; past that the least recently used session of the owner with the most is closed.
        credit: (messages, bytes) window that each gets.
        on_open: Called with each new session.
        on_refused: Called with the HELLO and the refusal.
        on_close: Called with a session that ended (BYE, replaced, evicted or dropped).

    Attributes:
        before_welcome: Called with each new session, and the function that sends its WELCOME. It may call that later.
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
        self._by_source: collections.OrderedDict[tuple[Channel, bytes], Session] = collections.OrderedDict()
        self._by_peer: dict[tuple[Channel, str], list[Session]] = {}  # the oldest first
        self._of_owner: collections.Counter[bytes | str] = collections.Counter()  # sessions, by `Session.owner`
        self._owed: collections.OrderedDict[tuple[Channel, bytes], None] = collections.OrderedDict()
        self._admitted = self._refused = self._unintroduced = self._evicted = 0

    def of(self, channel: Channel, listener: Listener, batch: Batch) -> Session | None:
        """The session a batch belongs to, opened if the batch begins with a good HELLO; None means: drop it."""
        envelopes = batch.envelopes
        if envelopes[0].kind == _HELLO:
            return self._introduce(channel, listener, batch)
        key = (channel, batch.source)
        session = self._by_source.get(key)
        if session is None or session.key != batch.key:
            self._unintroduced += len(envelopes)
            listener.blame(batch.source, len(envelopes) + batch.size // _BYTES_WEIGH)
            if key in self._owed and listener.send(batch.source, _reply(Kind.BYE, Bye("this session was given up"))):
                del self._owed[key]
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
        session.listener.expel(session.source)
        self._of_owner[session.owner] -= 1
        if not self._of_owner[session.owner]:
            del self._of_owner[session.owner]
        siblings = self._by_peer[session.channel, session.peer]
        siblings.remove(session)
        if not siblings:
            del self._by_peer[session.channel, session.peer]
        self._on_close(session)

    def drop_peer(self, peer: str) -> None:
        """End all sessions of a peer that is dead or has left."""
        for session in [session for session in self._by_source.values() if session.peer == peer]:
            self.give_up(session, "you are held dead, or have left")

    def judge_keys(self) -> None:
        """Other keys are authorised now: end the sessions of those that are not any more.

        Nothing that they still send is heard. libzmq keeps their connections open until they close them.
        """
        vouch = self._greeter.vouch
        for session in self.open_sessions():
            if vouch is not None and (why := vouch(session.key, session.peer, session.hello.role, "")):
                self.give_up(session, why, RefusedCode.DENIED)

    def identity_of(self, peer: str) -> Identity | None:
        """What a node last said of itself on any channel, if a session of it is open."""
        latest = [sessions[-1] for channel in Channel if (sessions := self._by_peer.get((channel, peer)))]
        return next((session.hello.identity for session in latest if not session.is_client), None)

    def on_lane(self, channel: Channel, peer: str, lane: int) -> Session | None:
        """Return a member's newest session on one lane of a channel."""
        for session in reversed(self._by_peer.get((channel, peer), ())):
            if session.lane == lane and not session.is_client:
                return session
        return None

    def has(self, channel: Channel, peer: str) -> bool:
        """Whether a session of this peer is open on this channel."""
        return (channel, peer) in self._by_peer

    def open_sessions(self) -> tuple[Session, ...]:
        """All that are open, the longest unused first."""
        return tuple(self._by_source.values())

    def stats(self) -> SessionsStats:
        return SessionsStats(len(self._by_source), self._admitted, self._refused, self._unintroduced, self._evicted)

    def give_up(self, session: Session, reason: str, code: str = "") -> None:
        """End one session and say so to its peer, now or when it is heard again."""
        # A ROUTER cannot close one connection. A peer that was only paused would go on sending on it, unheard, and
        # never say HELLO again; the goodbye makes it dial anew.
        is_told = session.listener.send(session.source, _reply(Kind.BYE, Bye(reason, code)))
        if not is_told and not session.listener.gone:
            self._owed[session.channel, session.source] = None  # its queue is full: told when it is heard again
            if len(self._owed) > _OWED_MAX:
                self._owed.popitem(last=False)
        self.close(session)

    def _replace_older(self, session: Session, batch: Batch) -> None:
        if batch.envelopes and batch.envelopes[0].kind != Kind.BYE:
            older, session.replaces = session.replaces, ()
            for each in older:
                if each.is_replaceable and self._by_source.get((each.channel, each.source)) is each:
                    self.give_up(each, "a newer connection has replaced this one")

    def _keep_all_of(self, peer: str) -> None:
        for channel in Channel:
            for session in self._by_peer.get((channel, peer), ()):
                session.is_replaceable = False

    def _most_dispensable(self) -> Session:
        """Return the least recently used session of the owner with the most, so that no peer can push the
        others out.
        """
        most = max(self._of_owner.values())
        return next(session for session in self._by_source.values() if self._of_owner[session.owner] == most)

    def _introduce(self, channel: Channel, listener: Listener, batch: Batch) -> Session | None:
        # A second HELLO on a connection begins a new link epoch; what the old one was owed is void.
        former = self._by_source.get((channel, batch.source))
        if former is not None:
            listener.blame(batch.source, _HELLO_WEIGHT)
            self.close(former)
        envelope = batch.envelopes.pop(0)
        try:
            if memoryview(envelope.body).nbytes > HANDSHAKE_BYTES_MAX:
                raise ValueError(f"it exceeds {HANDSHAKE_BYTES_MAX} bytes")
            hello = _hello_decoder.decode(envelope.body)
        except (ValueError, RecursionError) as error:
            self._refused += 1
            listener.blame(batch.source, _HELLO_WEIGHT)
            refused = Refused(RefusedCode.MALFORMED, f"HELLO cannot be read: {error}"[:500])
            listener.send(batch.source, _reply(Kind.REFUSED, refused))
            return None
        answer = self._greeter.answer(hello, channel, batch.key)
        if hello.role is Role.CLIENT and isinstance(answer, Welcome) and (why := shortage()):
            answer = Refused(RefusedCode.OVERLOADED, f"node {self._greeter.identity.name!r} is full: {why}", retry=True)
        if isinstance(answer, Refused):
            self._refused += 1
            listener.blame(batch.source, _HELLO_WEIGHT)
            listener.send(batch.source, _reply(Kind.REFUSED, answer))
            self._on_refused(hello, answer)
            return None
        return self._admit(channel, listener, batch, hello, answer)

    def _admit(self, channel: Channel, listener: Listener, batch: Batch, hello: Hello, welcome: Welcome) -> Session:
        session = Session(batch, listener, channel, hello, GrantWindow(*self._credit))
        # A HELLO alone replaces nothing: a joining node may dial twice, and keep the first connection.
        siblings = [each for each in self._by_peer.get((channel, session.peer), ()) if each.lane == session.lane]
        session.replaces = tuple(each for each in siblings if _is_same_member(each, session))
        if len(siblings) >= _PER_PEER_MAX:
            self.give_up(siblings[0], "too many sessions of one peer")
        if len(self._by_source) >= self._max:
            oldest = self._most_dispensable()
            self._evicted += 1
            # The first and each doubling, so that no peer can fill the disk.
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
        self._of_owner[session.owner] += 1
        self._by_peer.setdefault((channel, session.peer), []).append(session)
        if isinstance(listener, RelayedListener) and DRAINS not in hello.features:
            self._keep_all_of(session.peer)
        self._admitted += 1
        listener.admit(batch.source)
        self.before_welcome(session, functools.partial(listener.send, batch.source, _reply(Kind.WELCOME, welcome)))
        self._on_open(session)
        self._replace_older(session, batch)
        return session


def _is_same_member(one: Session, other: Session) -> bool:
    """Whether two sessions of one node id come from one process. A relayed session shows no key."""
    return (
        not (one.is_client or other.is_client)
        and (one.key == other.key or None in (one.key, other.key))
        and one.hello.identity.incarnation[0] == other.hello.identity.incarnation[0]  # refutations raise the counter
        and one.hello.identity.endpoints == other.hello.identity.endpoints
    )


def _reply(kind: Kind, body: Welcome | Refused | Bye) -> Envelope:
    return Envelope(kind, body=msgspec.Raw(_encode(body)))
