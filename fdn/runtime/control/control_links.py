"""The control plane's connections on the `coordination` and `gossip` channels.

A *link* is an outgoing connection, and a *session* is an incoming one. A node sends on its links and receives on its
sessions, so a reply to a member travels on the replier's own link. A huge cluster also uses `ReturnPaths`. There are
four kinds of link:

- A *kept* link leads to a member that the overlay wants as a neighbour. It redials by itself, and each loss is evidence
  for the failure detector.
- A *transient* link is opened for a request or probe to any other member, and `TransientLinks` closes it when idle.
- A *seed dial* is a single attempt to reach a bare endpoint, of a seed or of a member declared dead. If the handshake
  succeeds, the connection becomes that node's link. Until then its `peer` is empty.
- A *claimed-address* link leads to the address in a node's HELLO while membership has another address; see
  `send_to_claimed`.

A neighbour's kept `coordination` link *rests* while it is unused: `RestingLinks` closes it, and the next message
reopens it.

In a *join storm*, many members arrive at once. Their kept links are then *paced*: `MeshPacer` dials them in turn.
"""

import asyncio
import random
from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING, Protocol

import msgspec

from fdn.runtime.control.client_fence import ClientFence
from fdn.runtime.control.idle_links import REOPEN_TIMEOUT_FACTOR, RestingLinks, TransientLinks
from fdn.runtime.control.return_paths import RETURN_FEATURE, ReturnPaths, may_return
from fdn.runtime.data.outlets import remove_notes
from fdn.runtime.diagnostics.facts import DialFailed, Fact, HandshakeRefused, LinkDown, LinkUp, SettingsDiffer
from fdn.runtime.links.greeter import Greeter
from fdn.runtime.links.link import JOIN_STORM_TIMEOUT_FACTOR, Link
from fdn.runtime.links.sessions import Session, Sessions
from fdn.runtime.membership.mesh_pacer import MeshPacer
from fdn.settings import LinkSettings
from fdn.topologies.cluster_sizes import LARGE_MEMBERS
from fdn.transports.channel import Channel
from fdn.transports.transport import Batch, ConnectionEvent, ConnectionStats, EventKind, Listener, Transport
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.transports.wire.handshake import Hello, Identity, Refused, RefusedCode, Welcome
from fdn.values.type_notes import NOTES

if TYPE_CHECKING:
    from fdn.runtime.stats import SessionsStats
    from fdn.transports.stats import ListenerStats

__all__ = (
    "CONTROL_CHANNELS",
    "DIRECT_LANE",
    "NEWCOMER_FEATURE",
    "UNDELIVERED",
    "ControlLinks",
    "LinksOwner",
)

CONTROL_CHANNELS = (Channel.COORDINATION, Channel.GOSSIP)
# A member's user loop may dial `coordination` too, and gets its replies on that connection. This lane in its HELLO
# tells it apart from the control plane's own link.
DIRECT_LANE = 1
_DIRECT_BYTES_MAX = 128 * 1024  # of a reply on such a connection; every frame limit is higher
NEWCOMER_FEATURE = "newcomer"  # in HELLO: the node is joining, has no member list yet, and can wait for one
_CORE = int(Kind.CORE)
_CLAIMED_LINKS_MAX = 64
_DIAL_FAILURES_MAX = 1024  # unreachable endpoints whose last failure is remembered
# The reason given to `LinksOwner.on_link_lost` when a failed dial has dropped queued messages.
UNDELIVERED = "the dial got no answer"


class LinksOwner(Protocol):
    """The receiver of link events: the control plane's driver."""

    def on_handshake(self, identity: Identity, inbound: bool, is_newcomer: bool = False) -> None:
        """Handle a handshake, which proves that the node is alive. For `is_newcomer`, see `NEWCOMER_FEATURE`."""

    def on_evidence(self, node: str, event: ConnectionEvent) -> None:
        """Report to the failure detector that a link to `node` was lost, or could not be opened."""

    def on_seed(self, endpoint: str, outcome: Identity | Refused | ConnectionEvent) -> None:
        """Handle the outcome of dialling a bare endpoint."""

    def on_id_taken(self, refused: Refused) -> None:
        """A peer has refused this node because its id is in use at another address."""

    def on_envelope(self, session: Session, envelope: Envelope) -> None:
        """Handle an envelope that arrived on a session."""

    def on_returned(self, node: str, envelope: Envelope) -> None:
        """Handle a member's envelope that came back on this node's own link; see `ReturnPaths`."""

    def on_link_up(self, node: str, channel: Channel) -> None:
        """Handle an opened link to `node`. A message sent on it now either arrives, or the link is lost."""

    def on_link_down(self, node: str, channel: Channel, why: str) -> None:
        """Handle a kept link to `node` that was lost, or could not be opened."""

    def on_link_lost(self, node: str, why: str) -> None:
        """Handle possible message loss: an open link to `node` was lost, or queued messages stayed `UNDELIVERED`."""

    def on_links_changed(self) -> None:
        """A link opened or was lost, so the set of reachable members may have changed."""


class ControlLinks:
    """Keeps the control plane's links and sessions. All methods belong to the control plane's loop.

    Args:
        owner: Receives the events of all links and sessions.
        is_cluster_slow: Returns whether peers are expected to be slow, as in a join storm. Timeouts are then extended.
        has_joiners: Returns whether joiners wait for admission by this node. Transient links then stay open.

    Attributes:
        may_rest: Returns whether the `coordination` link to a neighbour may rest. By default no link rests.
    """

    def __init__(
        self,
        *,
        transport: Transport,
        greeter: Greeter,
        settings: LinkSettings,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        publish: Callable[[Fact], None],
        owner: LinksOwner,
        # The default `bool`, called without an argument, returns False.
        is_cluster_slow: Callable[[], bool] = bool,
        has_joiners: Callable[[], bool] = bool,
    ) -> None:
        self._is_cluster_slow = is_cluster_slow
        self._transport = transport
        self._greeter = greeter
        self._settings = settings
        self._loop = loop
        self._rng = rng
        self._publish = publish
        self._owner = owner
        self._listeners: dict[Channel, Listener] = {}
        self._links: dict[tuple[str, Channel], Link] = {}
        self._dials: dict[str, Link] = {}  # seed dials in flight, by endpoint
        self._dial_failures: dict[str, str] = {}  # the last reported dial failure, by endpoint
        self._wanted: dict[str, Mapping[str, str]] = {}  # the endpoints of the overlay's neighbours, by node
        self._features: dict[str, tuple[str, ...]] = {}  # the features in the WELCOME of each member's gossip link
        self._claimed_links: dict[tuple[str, Channel], Link] = {}  # claimed-address links; see `send_to_claimed`
        self._transient = TransientLinks(
            loop, close_link=self._close_transient, is_cluster_slow=is_cluster_slow, has_joiners=has_joiners
        )
        self._pacer = MeshPacer(loop, rng, self._open)
        # the neighbours to which only the `gossip` link is kept
        self._gossip_only: set[str] = set()
        self.may_rest: Callable[[str], bool] = lambda node: False
        self._resting = RestingLinks(
            loop,
            transport,
            links=self._links,
            neighbours=lambda: self._wanted.keys() - self._gossip_only,
            may_rest=lambda node: self.may_rest(node),  # `OverlayDriver` replaces the attribute later
            close_link=lambda link: self._discard(link, "not needed"),
            is_cluster_slow=is_cluster_slow,
        )
        # see `was_paced`
        self._paced: set[str] = set()
        self._slow: set[str] = set()  # endpoints at which the last dial timed out
        self._returns = ReturnPaths(loop)
        self.client_fence: ClientFence | None = None
        self.on_client: Callable[[Session], None] = lambda session: None
        self._sessions = Sessions(
            greeter,
            settings.sessions_max,
            # each session's credit in messages and bytes: in effect, no limit
            (1 << 30, 1 << 40),
            self._on_session,
            self._on_session_refused,
            self._on_session_closed,
        )
        self.unsent = 0  # messages dropped because no link to the peer was open, or it was full

    def listen(self, channel: Channel, endpoint: str) -> str:
        """Bind one channel; returns the endpoint with its real port."""
        listener = self._transport.listen(channel, endpoint, lambda batch: self._on_batch(channel, listener, batch))
        self._listeners[channel] = listener
        return listener.endpoint

    def unlisten(self) -> None:
        """Release the bound ports, because another port of the node's group of four was taken."""
        for listener in self._listeners.values():
            listener.close()
        self._listeners.clear()

    def watch_rivals(self, on_rival: Callable[[str, str, int], None]) -> None:
        """Report name and cluster id of each node whose handshake fails because it has another cluster id."""
        self._greeter.on_rival = on_rival

    def watch_versions(self, on_wrong_version: Callable[[str], None]) -> None:
        """Report the reason of each handshake that fails because either node's version is too old."""
        self._greeter.on_wrong_version = on_wrong_version

    def use_return_paths(self) -> None:
        """Offer and use `ReturnPaths` from now on. Idempotent."""
        if not self._returns.is_on:
            self._returns.is_on = True
            self._greeter.set_feature(RETURN_FEATURE, True)

    def accept_notes(self, is_on: bool) -> None:
        """Tell the present and the later clients whether they may send type notes."""
        if is_on != self._greeter.has_feature(NOTES):
            self._greeter.set_feature(NOTES, is_on)
            body = msgspec.Raw(msgspec.msgpack.encode(is_on))
            self.send_clients(Envelope(_CORE, "fdn.notes", body=body), feature=NOTES)

    # -- for the overlay and the healer

    def connect(
        self, node: str, endpoints: Mapping[str, str], *, paced: bool = False, gossip_only: bool = False
    ) -> None:
        """Keep links to this node open from now on.

        Args:
            paced: Open the links when `MeshPacer` gives the node its turn, or with the first message.
            gossip_only: Keep only the `gossip` link. The `coordination` link opens on demand, and closes when idle.
        """
        if gossip_only or endpoints != self._wanted.get(node):
            self._resting.nodes.discard(node)
        if not gossip_only:
            self._gossip_only.discard(node)
        # A neighbour whose `coordination` link is already kept and open is not downgraded to `gossip` only.
        elif not self.is_open(node) or node not in self._wanted:
            self._gossip_only.add(node)
        self._wanted[node] = endpoints
        self._close_claimed_links(node)
        if paced:
            self._paced.add(node)
        if paced and not self.has(node):
            self._pacer.add(node)
        else:
            self._open(node)

    def _kept_channels(self, node: str) -> tuple[Channel, ...]:
        return (Channel.GOSSIP,) if node in self._gossip_only or node in self._resting.nodes else CONTROL_CHANNELS

    def _open(self, node: str) -> None:
        """Open the kept links to a wanted node. Replace a link that leads to an outdated endpoint."""
        endpoints = self._wanted[node]
        for channel in self._kept_channels(node):
            endpoint = endpoints.get(channel.value, "")
            link = self._links.get((node, channel))
            if link is not None and link.endpoint != endpoint and endpoint:
                self._transient.discard(link)
                link.close()
                link = None
            if link is None and endpoint:
                link = self._make(node, channel, endpoint, kept=True)
            if link is not None:
                link.kept = True
                self._transient.discard(link)
                link.open()
                link.redial_now()
        if self.are_open(node):
            self._pacer.done(node)
        if self.is_open(node):  # a transient link or a seed dial may have become a kept link
            self._resting.watch_use()

    def disconnect(self, node: str, goodbye: str = "") -> None:
        """Close the links to this node, and end its sessions."""
        self.release(node, goodbye)
        self._sessions.drop_peer(node)

    def on_moved(self, node: str, endpoints: Mapping[str, str]) -> None:
        """Drop the links and sessions of a node's former address. Its new sessions stay: they carry its join."""
        self.release(node, "")
        for session in self._sessions.open_sessions():
            if session.peer == node and session.hello.identity.endpoints != endpoints:
                self._sessions.give_up(session, "this node id is in use at another address")

    def release(self, node: str, goodbye: str) -> None:
        """Close the links to this node. Its sessions stay open."""
        was_wanted = self._wanted.pop(node, None) is not None
        self._features.pop(node, None)
        self._close_claimed_links(node)
        self._gossip_only.discard(node)
        self._resting.nodes.discard(node)
        self._paced.discard(node)
        was_waiting = node in self._pacer
        self._pacer.done(node)
        # No link was ever made, so there is nothing to close or to report.
        if (was_waiting or not was_wanted) and not self.has(node):
            return
        for channel in CONTROL_CHANNELS:
            link = self._links.pop((node, channel), None)
            if link is not None:
                self._transient.discard(link)
                link.close(goodbye)
        self._owner.on_links_changed()

    def dial(self, endpoint: str) -> None:
        """Dial a bare endpoint once. The owner's `on_seed` gets the outcome."""
        if endpoint in self._dials:
            return
        link = self._dials[endpoint] = self._make("", Channel.COORDINATION, endpoint, kept=False)
        link.open()

    def send(self, node: str, channel: Channel, envelope: Envelope, endpoint: str = "") -> bool:
        """Send an envelope to a node without waiting. Return False if it was dropped.

        Args:
            endpoint: The address to dial if there is no link. With an empty string, nothing is dialled.
        """
        link = self._links.get((node, channel))
        if link is None:
            # A neighbour may close its kept link at any time, and a reply on that link would be lost.
            if channel is Channel.COORDINATION and node not in self._wanted and self._returns.try_send(node, envelope):
                return True
            link = self.reach(node, channel, endpoint)
        if link is not None:
            connection = link.connection
            if connection is not None and connection.full:
                self.unsent += 1  # gossip is repeated, and newer updates supersede it: better lost than late
                return False
            if link.send_exempt(envelope):
                return True
        self.unsent += 1
        return False

    def reach(self, node: str, channel: Channel, endpoint: str) -> Link | None:
        """Return the link to a node. Without one, reopen a resting link, or dial `endpoint` for a transient link."""
        if (node, channel) not in self._links and node in self._pacer:
            self._open(node)
        link = self._links.get((node, channel))
        if link is None and channel is Channel.COORDINATION and node in self._resting.nodes:
            link = self._make(node, channel, self._wanted[node][channel.value], kept=True)
            self._resting.reopen(link)
        elif link is None and endpoint and not self._transient.is_full:
            link = self._make(node, channel, endpoint, kept=False)
            self._transient.add(link, may_recur=channel is Channel.COORDINATION)
            link.open()
        return link

    def send_direct(self, node: str, protocol: str, body: bytes) -> bool:
        """Reply on the connection that a member's user loop has dialled; see `DIRECT_LANE`.

        Returns:
            False if there is no such connection, or the message does not fit.
        """
        session = self._sessions.on_lane(Channel.COORDINATION, node, DIRECT_LANE)
        if session is None or len(body) > _DIRECT_BYTES_MAX:
            return False
        # The positional fields are `kind`, `to`, `id`, `deadline_ms`, `meta` and `body`.
        return session.listener.send(session.source, Envelope(_CORE, protocol, 0, 0, None, msgspec.Raw(body)))

    def claimed_endpoint(self, node: str, channel: Channel) -> str:
        """Return the endpoint that a node advertised in the newest HELLO of its open sessions, or an empty string."""
        identity = self._sessions.identity_of(node)
        return "" if identity is None else identity.endpoints.get(channel.value, "")

    def send_to_claimed(self, node: str, channel: Channel, envelope: Envelope, endpoint: str) -> bool:
        """Send to the address that a node claims, while membership has another address for it. Never waits.

        That happens if a membership claim was forged, or the node's data directory was restored from a copy. Membership
        then holds a higher incarnation at a wrong address. The node can learn of that claim only at its real address,
        and then refutes it.
        """
        link = self._claimed_links.get((node, channel))
        if link is not None and link.endpoint != endpoint:
            link.close()
            link = None
        if link is None:
            if len(self._claimed_links) >= _CLAIMED_LINKS_MAX:
                self.unsent += 1
                return False
            link = self._claimed_links[node, channel] = self._new_link(node, channel, endpoint, kept=False)
        if link.send_exempt(envelope):
            return True
        self.unsent += 1
        return False

    def is_open(self, node: str, channel: Channel = Channel.COORDINATION) -> bool:
        """Whether our link to that node is open."""
        link = self._links.get((node, channel))
        return link is not None and link.connection is not None

    def leads_to(self, node: str) -> bool:
        """Whether our link to that node is open, or still waits for `MeshPacer` to dial it."""
        return node in self._pacer or self.is_open(node, self._kept_channels(node)[0])

    def is_resting(self, node: str) -> bool:
        """Whether the `coordination` link to that node is closed only because it was unused."""
        return node in self._resting.nodes

    def was_paced(self, node: str) -> bool:
        """Whether the links to that node were requested during a join storm, and have not been lost since."""
        return node in self._paced

    def has(self, node: str) -> bool:
        """Whether there is any link to that node, open or not."""
        return any((node, channel) in self._links for channel in CONTROL_CHANNELS)

    def are_open(self, node: str) -> bool:
        """Whether our links to that node are open on all channels that are kept."""
        return all(self.is_open(node, channel) for channel in self._kept_channels(node))

    def handshake_s(self, node: str) -> float:
        """Return how long the handshake of our gossip link to that node took; 0 if the link never opened."""
        link = self._links.get((node, Channel.GOSSIP))
        return 0.0 if link is None else link.handshake_s

    def round_trip_s(self, node: str) -> float:
        """Return the network's round trip to that node; 0 without a link. Any thread may call it."""
        link = self._links.get((node, Channel.GOSSIP)) or self._links.get((node, Channel.COORDINATION))
        return 0.0 if link is None else link.round_trip_s

    def is_host_silent(self, node: str) -> bool:
        """Whether TCP gets no response from that node's host. Send on `gossip` first: no link means a failed dial."""
        link = self._links.get((node, Channel.GOSSIP))
        return link is None or link.is_host_silent

    def was_never_reached(self, node: str) -> bool:
        """Whether this node dials that node, and no dial has succeeded. Any thread may call it."""
        links = [link for channel in CONTROL_CHANNELS if (link := self._links.get((node, channel)))]
        return bool(links) and all(link.kept and not link.opened_count for link in links)

    def is_down(self, node: str) -> bool:
        """Whether a kept link to that node is not open, and has lost a connection or failed a dial."""
        links = (self._links.get((node, channel)) for channel in self._kept_channels(node))
        return node in self._wanted and any(link and link.connection is None and link.losses for link in links)

    @property
    def count(self) -> int:
        """The number of links, open or not."""
        return len(self._links)

    def open_peers(self, feature: str = "") -> list[str]:
        """Return the peers that have open links on both channels. With `feature`, return those that announce it."""
        return [node for node, features in self._features.items() if feature in ("", *features) and self.are_open(node)]

    def down(self) -> list[str]:
        """Return the neighbours for which `is_down` is true."""
        return [node for node in self._wanted if self.is_down(node)]

    def is_wanted(self, node: str) -> bool:
        """Whether the overlay wants links to that node, open or not."""
        return node in self._wanted

    def keeps(self, node: str, channel: Channel) -> bool:
        return node in self._wanted and channel in self._kept_channels(node)

    def has_opened(self, node: str) -> bool:
        """Whether our gossip link to a member has opened since the last `release`."""
        return node in self._features

    def when_idle(self, node: str, channel: Channel, callback: Callable[[], None]) -> None:
        """Call `callback` once, when our link to a node has an empty send queue.

        The callback is never called if the link is not open, or closes first.
        """
        link = self._links.get((node, channel))
        if link is not None and link.connection is not None:
            link.connection.when_idle(callback)

    def send_clients(self, envelope: Envelope, only: Collection[str] | None = None, feature: str = "") -> None:
        """Send to every connected client, to the clients `only`, or to the clients with `feature`.

        At a full queue, the envelope is dropped and counted.
        """
        for session in self._sessions.open_sessions():
            if (
                session.is_client
                and (only is None or session.peer in only)
                and feature in ("", *session.hello.features)
            ):
                session.reply(envelope)

    def probe_clients(self, clients: Collection[str], probe: Envelope) -> set[str]:
        """Send `probe` to these clients, and return those whose connection has not ended."""
        sessions = [it for it in self._sessions.open_sessions() if it.is_client and it.peer in clients]
        return {it.peer for it in sessions if it.listener.send(it.source, probe) or not it.listener.gone}

    def client_hellos(self, probe: Envelope) -> dict[str, Hello]:
        """Send `probe` to all clients. By id, return the HELLO of each whose connection has not ended."""
        sessions = [it for it in self._sessions.open_sessions() if it.is_client]
        return {it.peer: it.hello for it in sessions if it.listener.send(it.source, probe) or not it.listener.gone}

    def hold_clients(self, holds: bool) -> None:
        """Postpone the reply to each client's HELLO, or send the postponed replies."""
        self._sessions.hold_clients(holds)

    def recheck_keys(self) -> None:
        """End the sessions and connections whose key is not authorised any more. Call it when the keys change."""
        self._sessions.recheck_keys()
        for link in [*self._links.values(), *self._claimed_links.values()]:
            link.recheck_key()

    def close(self, goodbye: str) -> None:
        """Close all links with a BYE. The transport stays open."""
        self._resting.close()
        self._transient.close()
        self._pacer.close()
        self._returns.close()
        for link in [*self._links.values(), *self._dials.values(), *self._claimed_links.values()]:
            link.close(goodbye)
        self._links.clear()
        self._claimed_links.clear()
        self._dials.clear()

    def link_stats(self) -> dict[str, ConnectionStats]:
        """Return the counters of the open links, by "node channel"."""
        return {
            f"{node} {channel}": link.connection.stats()
            for (node, channel), link in self._links.items()
            if link.connection is not None
        }

    def session_stats(self) -> "SessionsStats":
        return self._sessions.stats()

    def listener_stats(self) -> "dict[str, ListenerStats]":
        """Return the counters of the listeners, by channel."""
        return {channel.value: listener.stats() for channel, listener in self._listeners.items()}

    # -- sessions

    def _on_batch(self, channel: Channel, listener: Listener, batch: Batch) -> None:
        session = self._sessions.of(channel, listener, batch)
        if session is None:
            return
        if self._returns.is_on and channel is Channel.COORDINATION and batch.envelopes:
            self._returns.on_request(session)
        for envelope in batch.envelopes:
            if envelope.kind != Kind.BYE:
                self._owner.on_envelope(session, envelope)
            elif self._returns.uses(session):
                self._sessions.give_up(session, "all replies are sent")
            else:
                if session.is_client and self.client_fence is not None:
                    self.client_fence.on_bye(session, envelope)
                self._sessions.close(session)

    def _on_session_closed(self, session: Session) -> None:
        self._returns.on_session_closed(session)
        if session.is_client and self.client_fence is not None:
            self.client_fence.session_closed(session)

    def _on_session(self, session: Session) -> None:
        if session.is_client:
            if session.is_client_without(NOTES):
                session.reply = lambda envelope: _reply_without_notes(session, envelope)
            if self.client_fence is not None:
                self.client_fence.session_opened(session)
            self.on_client(session)
        if session.is_client or session.lane == DIRECT_LANE:
            return
        identity = session.hello.identity
        session.reply = lambda envelope: self._reply(session, envelope)
        self._check_fingerprint(identity, session.hello.fingerprint)
        link = self._links.get((session.peer, session.channel))
        if link is not None:
            link.redial_now()  # the peer has just proved that it is alive
        # True is `inbound`: the peer has dialled this node.
        self._owner.on_handshake(identity, True, NEWCOMER_FEATURE in session.hello.features)

    def _reply(self, session: Session, envelope: Envelope) -> None:
        """Reply to a member on our own link to it, which is dialled if necessary."""
        endpoint = session.hello.identity.endpoints.get(session.channel.value, "")
        self.send(session.peer, session.channel, envelope, endpoint)

    def _on_session_refused(self, hello: Hello, refused: Refused) -> None:
        self._publish(
            HandshakeRefused(self._loop.time(), hello.identity.name, refused.code, refused.reason, inbound=True)
        )

    # -- links

    def _make(self, node: str, channel: Channel, endpoint: str, kept: bool) -> Link:
        link = self._new_link(node, channel, endpoint, kept)
        if node:
            self._links[node, channel] = link
        return link

    def _new_link(self, node: str, channel: Channel, endpoint: str, kept: bool) -> Link:
        link = Link(
            transport=self._transport,
            channel=channel,
            endpoint=endpoint,
            peer=node,
            kept=kept,
            greeter=self._greeter,
            owner=self,
            settings=self._settings,
            loop=self._loop,
            rng=self._rng,
        )
        link.timeout_factor = lambda: self._timeout_factor(link)
        return link

    def _timeout_factor(self, link: Link) -> int:
        """Return the factor on `links.handshake_timeout_s` for one dial."""
        if link.endpoint in self._slow or self._is_cluster_slow():
            return JOIN_STORM_TIMEOUT_FACTOR
        return REOPEN_TIMEOUT_FACTOR if link.was_connected and self._resting.is_reopening(link) else 1

    def on_link_open(self, link: Link, welcome: Welcome) -> None:
        self._slow.discard(link.endpoint)
        identity = welcome.identity
        self._check_fingerprint(identity, welcome.fingerprint)
        if not link.peer:
            self._dial_failures.pop(link.endpoint, None)
            del self._dials[link.endpoint]
            # This may close the link, which the check of `link.connection` below detects.
            self._adopt_dial(link, identity)
            self._owner.on_seed(link.endpoint, identity)
            if identity.node == self._greeter.identity.node:
                return
        if link.connection is None or self._is_claimed_link(link):  # a redundant seed dial, or a claimed-address link
            self._owner.on_handshake(identity, False)
            return
        if link.channel is Channel.GOSSIP:
            self._features[identity.node] = welcome.features
        if self.are_open(identity.node):
            self._pacer.done(identity.node)
        self._publish(LinkUp(self._loop.time(), identity.node, link.channel.value, link.endpoint))
        self._owner.on_links_changed()
        self._owner.on_handshake(identity, False)
        self._owner.on_link_up(identity.node, link.channel)
        self._resting.end_rest(link)  # last, because the overlay has not seen the link go down
        if link.kept and link.channel is Channel.COORDINATION:
            self._resting.watch_use()

    def _adopt_dial(self, link: Link, identity: Identity) -> None:
        """Adopt a seed dial's connection as the node's link.

        Close it if an open link exists, or it leads back to us.
        """
        key = (identity.node, Channel.COORDINATION)
        former = self._links.get(key)
        if identity.node == self._greeter.identity.node or (former is not None and former.connection is not None):
            link.close("not needed")
            return
        if former is not None:
            self._transient.discard(former)
            link.replace(former)
        link.peer = identity.node
        link.kept = identity.node in self._wanted and identity.node not in self._gossip_only
        self._links[key] = link
        if not link.kept:
            self._transient.add(link, may_recur=False)

    def on_link_refused(self, link: Link, refused: Refused) -> None:
        self._publish(HandshakeRefused(self._loop.time(), link.endpoint, refused.code, refused.reason, inbound=False))
        self._end_turn(link.peer)
        if self._resting.end_rest(link):
            self._owner.on_links_changed()
        if refused.code == RefusedCode.ID_TAKEN:
            self._owner.on_id_taken(refused)
        if refused.code == RefusedCode.NO_COMMON_VERSION:
            self._greeter.on_wrong_version(refused.reason)
        if refused.cluster_id:
            self._greeter.on_rival(refused.name, refused.cluster_id, refused.restored_at)
        if not link.peer:
            self._dials.pop(link.endpoint, None)
            link.close()
            self._owner.on_seed(link.endpoint, refused)
        elif link.kept:
            self._owner.on_link_down(link.peer, link.channel, refused.reason)
        else:
            self._discard(link)

    def on_link_lost(self, link: Link, event: ConnectionEvent, was_open: bool, dropped: int) -> None:
        """Handle a lost connection or a failed dial, according to the kind of link.

        - A seed dial ends, and `on_seed` gets its outcome.
        - A claimed-address link is dropped without a report.
        - A kept link stays, because it redials by itself. Each loss is evidence for the failure detector.
        - A transient link is dropped. A refused dial is evidence, and so is the loss of an open link, except in a slow
          cluster. Any other failed dial is not, because the probe that has caused it reports its own timeout.
        """
        if self._returns.finish_closing(link):
            return
        self._end_turn(link.peer)
        if self._resting.end_rest(link):
            self._owner.on_links_changed()
        if not link.peer:
            self._slow.discard(link.endpoint)
            if event.kind is EventKind.UNREACHABLE and link.was_connected and len(self._slow) < _DIAL_FAILURES_MAX:
                self._slow.add(link.endpoint)
            self._dials.pop(link.endpoint, None)
            link.close()
            self._report_dial_failure(link.endpoint, event.detail or event.kind.value)
            self._owner.on_seed(link.endpoint, event)
            return
        if self._is_claimed_link(link):
            self._discard(link)
            return
        if was_open:
            reason = f"{event.kind.value}{': ' if event.detail else ''}{event.detail}"
            self._publish(LinkDown(self._loop.time(), link.peer, link.channel.value, link.endpoint, reason, dropped))
            self._owner.on_links_changed()
            self._owner.on_link_lost(link.peer, reason)
        elif dropped and link.channel is Channel.COORDINATION and event.kind is EventKind.UNREACHABLE:
            self._owner.on_link_lost(link.peer, UNDELIVERED)
        if link.kept:
            if event.kind is EventKind.REFUSED and len(self._wanted) >= LARGE_MEMBERS:
                link.redial_late()  # every member of a large mesh dials this address, and one refusal is proof enough
            self._owner.on_link_down(link.peer, link.channel, event.detail or event.kind.value)
        else:
            self._discard(link)
        # A seed loses hundreds of links in a join storm. Only its neighbours and its waiting joiners need to probe it
        # then.
        leaves_to_neighbours = self._is_cluster_slow() and not self._greeter.has_feature(NEWCOMER_FEATURE)
        if link.kept or event.kind is EventKind.REFUSED or (was_open and not leaves_to_neighbours):
            self._owner.on_evidence(link.peer, event)

    def _end_turn(self, node: str) -> None:
        """Tell the pacer that the dial to a node has failed, so that it continues with the next node."""
        self._paced.discard(node)
        if node in self._pacer:
            self._pacer.done(node)
            self._owner.on_links_changed()

    def _report_dial_failure(self, endpoint: str, why: str) -> None:
        """Publish `DialFailed` for an endpoint, unless the previous attempt failed for the same reason."""
        # Pop and reinsert, so that the first key is the endpoint that has failed least recently.
        if self._dial_failures.pop(endpoint, "") != why:
            self._publish(DialFailed(self._loop.time(), endpoint, why))
        if len(self._dial_failures) >= _DIAL_FAILURES_MAX:
            del self._dial_failures[next(iter(self._dial_failures))]
        self._dial_failures[endpoint] = why

    def on_link_batch(self, link: Link, batch: Batch) -> None:
        """Deliver the replies that came on a return path. Nothing else is expected on a link."""
        if not self._returns.is_on or link.channel is not Channel.COORDINATION:
            return
        for envelope in batch.envelopes:
            if may_return(envelope):
                self._owner.on_returned(link.peer, envelope)
            # `Link` handles only a BYE that leads its batch.
            elif envelope.kind == Kind.BYE and link.connection is not None and not self._returns.finish_closing(link):
                link.reconnect("the peer has ended our session")

    def _is_claimed_link(self, link: Link) -> bool:
        return self._claimed_links.get((link.peer, link.channel)) is link

    def _close_claimed_links(self, node: str) -> None:
        for channel in CONTROL_CHANNELS:
            link = self._claimed_links.pop((node, channel), None)
            if link is not None:
                link.close()

    def _close_transient(self, link: Link) -> None:
        """Close an idle transient link. Replies that are in flight on a return path still arrive."""
        if link.channel is Channel.COORDINATION and self._returns.is_on:
            del self._links[link.peer, link.channel]
            self._returns.close_gracefully(link, "not needed")
        else:
            self._discard(link, "not needed")
        self._owner.on_links_changed()

    def _discard(self, link: Link, goodbye: str = "") -> None:
        """Close and forget a link that is not kept."""
        self._transient.discard(link)
        if self._is_claimed_link(link):
            del self._claimed_links[link.peer, link.channel]
            link.close()
        if self._links.get((link.peer, link.channel)) is link:
            del self._links[link.peer, link.channel]
            link.close(goodbye)

    def _check_fingerprint(self, identity: Identity, theirs: str) -> None:
        """Publish `SettingsDiffer` if a peer's fingerprint of the shared settings differs from ours."""
        if theirs and theirs != self._greeter.fingerprint:
            self._publish(SettingsDiffer(self._loop.time(), identity.node, theirs, self._greeter.fingerprint))


def _reply_without_notes(session: Session, envelope: Envelope) -> None:
    remove_notes(envelope := msgspec.structs.replace(envelope))  # a notice also goes to other clients
    session.listener.send(session.source, envelope)
