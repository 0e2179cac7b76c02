"""The data plane's outgoing connections (*links*) to other nodes, on the `data` and `events` channels.

A link is opened at its first use, closed when idle, and moved when the member's route changes between direct and
relayed. Links only send: a peer replies on its own link, so all incoming traffic arrives at `DataPlane`.

There are three special kinds of link. A *trial* tests whether a relayed member can be reached directly again. A
*claimed-address* link carries only replies; see `claimed_link`. A *private* link belongs to one other component.

*Lanes* are parallel links to one peer on one channel: lane 0 is the link `first`, and the others are its `siblings`.
`node in self._routes` means that the node is reached over relays. A member's `via` lists those relays.
"""

import asyncio
import contextlib
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from fdn.errors import Error, Unreachable
from fdn.runtime.data.data_routes import DataRoutes, Relays
from fdn.runtime.data.relaying import Relaying
from fdn.runtime.data.unsent import WaitingSenders
from fdn.runtime.diagnostics.facts import Fact, HandshakeRefused, LinkDown, LinkUp
from fdn.runtime.links.greeter import Greeter
from fdn.runtime.links.link import JOIN_STORM_TIMEOUT_FACTOR, Link, LinkOwner, LinkState
from fdn.runtime.links.sessions import Session
from fdn.runtime.membership.version_gate import Format
from fdn.runtime.membership.view import EMPTY_VIEW
from fdn.scopes.background import cancel
from fdn.settings import Settings
from fdn.transports.channel import Channel
from fdn.transports.detours import StagingBudget
from fdn.transports.limits import Limits
from fdn.transports.send_order import PeerReceivers
from fdn.transports.shm.handles import Lender
from fdn.transports.transport import (
    SHARED_MEMORY,
    Batch,
    Connection,
    ConnectionEvent,
    EventKind,
    Listener,
    Transport,
)
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.transports.wire.handshake import Refused, Welcome

if TYPE_CHECKING:
    from fdn.runtime.data.lanes import Lanes

__all__ = ("DATA_CHANNELS", "DataLinks")

DATA_CHANNELS = (Channel.DATA, Channel.EVENTS)
_FAST_SWEEP_S = 1.0  # between two sweeps for idle links while more than `links.open_max` are open
_SLOW_DIALS_MAX = 12  # about 40 s, for which replies wait for a caller whose loop is blocked
_RETRANSMIT_CHECKS = 4  # checks of a retransmitting connection, spread over more than one retransmission
_STALL_CHECK_S = 1.0  # between two checks for connections in a long TCP retransmission backoff


class DataLinks:
    """The outgoing links of the data plane. All methods belong to the user's loop.

    Args:
        on_relayed_batch: Called with each batch that arrives over relays, like a listener's callback.
        on_sweep: Called at each sweep for idle links, so that other components can clean up.

    Attributes:
        first: The link of lane 0, in any state, by node and channel.
        view: The newest view of the cluster. `DataPlane` sets it.
        closed: Whether the node is stopping, so that no new link is made.
        relaying: Carries this node's relayed connections, and forwards those of other members.
        senders: The messages whose senders wait for a link, an allowance or capacity.
        strays: The number of unexpected envelopes that came back on our links.
        on_close: Callbacks that `close` calls first.
        on_dropped: Called with the arguments of `DropLog.report` for lost casts and events.
        on_events_link_open: Called with a node id and the connection when lane 0 of its `events` link has opened.
        on_events_link_broken: Called with a node id when an open `events` link is lost, or `forget` closes it.
        patterns_of: Returns the subscribed patterns that match a subject, by node.
        may_note: Returns whether every member reads the type notes of values.
        may_write: Returns whether every member reads a format.
        service_of: Returns the service that a target belongs to.
        on_peer_lost: Called with a node id and a reason when the calls in flight to that node can get no reply any
            more.
        on_refused: Called with a node id, an envelope and an error when that node had no memory for a large message.
            The envelope is a CALL, CAST, EVENT, or ITEM of a request stream.
        lender: Called with the id of a peer on this host. Returns the shared-memory `Lender` for one connection.
        staging: The shared-memory budget for large messages to peers on this host.
        on_rerouted: Called with a node id when a stalled connection to it was replaced. Calls on that connection may be
            lost.
        on_dial: Called with a node id and a channel when lane 0 begins to dial.
        on_reached: Called with (node, relays) when a member has reached us over relays; see `Relaying`.
        on_undeliverable: Called with (node, relays) when those relays fail to forward to a member.
    """

    def __init__(
        self,
        *,
        transport: Transport,
        greeter: Greeter,
        settings: Settings,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        publish: Callable[[Fact], None],
        limits: Limits,
        on_relayed_batch: Callable[[Channel, Listener, Batch], None],
        on_sweep: Callable[[], None],
    ) -> None:
        self._transport = transport
        self._greeter = greeter
        self._settings = settings
        self._loop = loop
        self._rng = rng
        self._publish = publish
        self._on_sweep = on_sweep
        self.first: dict[tuple[str, Channel], Link] = {}
        self._lanes: dict[tuple[str, Channel], Lanes] = {}  # created on demand, for peers that may use further lanes
        self._compresses = {
            Channel.DATA: settings.data.compression == "on",
            Channel.EVENTS: settings.events.compression == "on",
        }
        self._parallelism = {Channel.DATA: settings.data.parallelism, Channel.EVENTS: settings.events.parallelism}
        self._sent_before: dict[Link, int] = {}  # messages sent at the last sweep, to find idle links
        self._sweep: asyncio.TimerHandle | None = None
        self._stall_check_at = 0.0
        self._heartbeat_timeout_s = limits.heartbeat_timeout_s
        self._routes = DataRoutes(loop)
        self._claimed_links: dict[Session, Link] = {}  # claimed-address links; see `claimed_link`
        self._trials: dict[str, Link] = {}  # direct dials to members that are relayed because a direct dial has failed
        self._private: set[Link] = set()
        self.on_close: list[Callable[[], None]] = []
        self.view = EMPTY_VIEW
        self.closed = False
        self.senders = WaitingSenders()
        self.strays = 0
        self.on_relayed_batch = on_relayed_batch
        self.on_dropped: Callable[[str, str, str, int], None] = lambda kind, target, reason, count: None
        self.on_peer_lost: Callable[[str, str], None] = lambda node, reason: None
        self.on_refused: Callable[[str, Envelope, Error], None] = lambda node, envelope, error: None
        # By default, a target is its own service.
        self.service_of: Callable[[str], str] = str
        self.may_note: Callable[[], bool] = bool
        self.may_write: Callable[[Format], bool] = lambda name: False
        self.patterns_of: Callable[[str], Mapping[str, Sequence[str]]] = lambda subject: {}
        self.staging: StagingBudget | None = None
        self.lender: Callable[[str], Lender | None] = lambda peer: None
        # Called whenever a link has opened; `DataPlane` starts congestion control with it.
        self.on_opened: Callable[[], None] = lambda: None
        self.on_events_link_open: Callable[[str, Connection], None] = lambda node, connection: None
        self.on_events_link_broken: Callable[[str], None] = lambda node: None
        self.on_dial: Callable[[str, Channel], None] = lambda node, channel: None
        self.on_rerouted: Callable[[str], None] = lambda node: None
        self.is_starved: Callable[[], bool] = bool  # whether the machine lacks processors
        self.on_reached: Callable[[str, Relays], None] = lambda node, relays: None
        self.on_undeliverable: Callable[[str, Relays], None] = lambda node, relays: None
        self.relaying = Relaying(
            node=greeter.identity.node,
            plane=self,
            settings=settings.relay,
            limits=limits,
            loop=loop,
            first_number=rng.getrandbits(63),
            inbound_max=settings.links.sessions_max,
            on_reached=self._adopt,
            on_undeliverable=lambda node, relays: self.on_undeliverable(node, relays),
        )

    def start(self) -> None:
        """Begin to close idle links."""
        self._sweep = self._loop.call_later(self._settings.links.idle_close_s / 2, self._close_idle)

    def stop(self) -> None:
        """Make no new links from now on. Idempotent."""
        self.closed = True
        cancel(self._sweep)
        self._sweep = None

    def close(self) -> None:
        """Close all links with a BYE. Idempotent."""
        while self.on_close:
            self.on_close.pop()()
        for link in self._all_with_special():
            link.close(goodbye="stopping")
        self.relaying.close()
        self.first.clear()
        self._trials.clear()
        self._claimed_links.clear()
        self._lanes.clear()

    def recheck_keys(self) -> None:
        """End the connections whose peer's key is not authorised any more. Call it when the keys change."""
        for link in self._all_with_special():
            link.recheck_key()

    def _all_with_special(self) -> list[Link]:
        return [*self.all_links(), *self._trials.values(), *self._claimed_links.values(), *self._private]

    def forget(self, node: str) -> None:
        """Drop the route and the links to a node that is gone, or has another address."""
        self._routes.forget(node)
        self.relaying.on_gone(node)
        self._end_trial(node)
        for channel in DATA_CHANNELS:
            first = self.first.pop((node, channel), None)
            self._lanes.pop((node, channel), None)
            for link in () if first is None else (first, *first.siblings):
                self._sent_before.pop(link, None)
                if channel is Channel.EVENTS and link.connection is not None:
                    self.on_events_link_broken(node)
                link.close()

    def lanes_of(self, link: Link) -> Lanes | None:
        """Return the `Lanes` that a link belongs to, or None if they have not been created."""
        return self._lanes.get((link.peer, link.channel))

    def close_claimed_link(self, session: Session) -> None:
        """Close the claimed-address link of a session that has ended, if it has one."""
        link = self._claimed_links.pop(session, None)
        if link is not None:
            link.close()

    def lead_elsewhere(self, node: str, endpoints: Mapping[str, str]) -> bool:
        """Return whether a link to a member leads to another address than its `endpoints`.

        Such a link was made from a HELLO, to reply to the peer before membership knew it.
        """
        links = (self.first.get((node, channel)) for channel in DATA_CHANNELS)
        return any(link is not None and link.endpoint != endpoints.get(link.channel.value) for link in links)

    def link(self, node: str, channel: Channel) -> Link:
        """Return the link of lane 0 to a member. It is made on first use, and dials when a sender waits for it.

        Raises:
            Unreachable: There is no such member, it has no endpoint for the channel, or this node is stopping.
        """
        link = self.first.get((node, channel))
        if link is not None:
            return link
        member = self.view.members.get(node)
        endpoint = "" if member is None else member.endpoints.get(channel.value, "")
        if not endpoint or self.closed:
            why = "this node is stopping" if self.closed else "it is not a member"
            raise Unreachable(
                f"no route to node {node} on the {channel} channel: {why}",
                hint="`fdn members` shows what this node sees",
            )
        return self.make(node, channel, endpoint)

    def open(self, node: str, channel: Channel) -> None:
        """Dial a member ahead of the first message to it."""
        if self.is_member(node) and not self.closed:
            with contextlib.suppress(Unreachable):
                link = self.link(node, channel)
                if not link.is_failing:  # two members whose dials fail must not prompt each other for ever
                    link.open()

    def lanes(self, node: str, channel: Channel) -> Lanes:
        """Return the lanes to a member on one channel: at most `data.parallelism` or `events.parallelism` links.

        Raises:
            Unreachable: As `link`.
        """
        lanes = self._lanes.get((node, channel))
        if lanes is None:
            lanes = self._make_lanes(self.link(node, channel))
        return lanes

    def direct_link(self, node: str, channel: Channel) -> Link:
        """Return the link of lane 0 to a member, provided that its route is direct.

        Raises:
            Unreachable: As `link`, or the member is currently reached over relays.
        """
        if node in self._routes:
            raise Unreachable(
                f"there is no direct route to node {node}", hint="`fdn reachability` shows which links are down"
            )
        return self.link(node, channel)

    def private_link(self, node: str, channel: Channel, lane: int, owner: LinkOwner) -> Link:
        """Make a direct link to another member, which only `owner` uses. End it with `close_private`.

        Raises:
            Unreachable: There is no direct route to such a member, or this node is stopping.
        """
        member = self.view.members.get(node)
        if member is None or member.me or member.via or self.closed or channel.value not in member.endpoints:
            raise Unreachable(f"there is no direct route to node {node}")
        link = self._new_link(node, channel, member.endpoints[channel.value], lane, self._transport, owner)
        self._private.add(link)
        return link

    def close_private(self, link: Link) -> None:
        self._private.discard(link)
        link.close(goodbye="not needed")

    def is_member(self, node: str) -> bool:
        """Whether a node is alive, or suspected."""
        member = self.view.members.get(node)
        return member is not None and member.status in ("alive", "suspect")

    def has_periodic_work(self) -> bool:
        """Return whether `in_use` has anything to check or report. Any thread may call it."""
        return bool(self.first) or not self._routes.is_empty()

    def in_use(self) -> Mapping[str, bool] | None:
        """Maintain the routes and links, and return the members in use. Call it periodically.

        Returns:
            The input for the control plane's choice of routes; see `DataRoutes.report`.
        """
        for node in self._routes.unconfirmed():
            member = self.view.members.get(node)
            self.set_route(node, () if member is None else member.via)
        if self._loop.time() >= self._stall_check_at:
            self._stall_check_at = self._loop.time() + _STALL_CHECK_S
            # A network outage this long would have ended the control links too, so only this connection is broken.
            self._replace_stalled(self.all_links(), self._heartbeat_timeout_s)
        for node in self._routes.failing():
            self._try_direct(node)
        return self._routes.report(link for link in self.all_links() if self.is_member(link.peer))

    def queued(self) -> int:
        """Return the number of messages that wait to be sent on all links, open or not."""
        return sum(
            # `held` counts the messages that wait for the link to open. A stop waits for only one dial.
            (0 if link.slow_dials else link.held)
            + (0 if link.connection is None else link.connection.stats().queued_messages)
            for link in self.all_links()
        )

    def connected_peers(self) -> set[str]:
        """Return the nodes to which a link is open."""
        return {link.peer for link in self.all_links() if link.connection is not None}

    def drop_queued(self, reason: str) -> None:
        """Drop and count the messages that wait on all links. Those in the sockets go on."""
        for link in self.all_links():
            if link.connection is not None:
                link.connection.drop_queued(reason)

    def to(self, node: str) -> Iterator[Link]:
        """Return all links on which this node may have been sent something."""
        for channel in DATA_CHANNELS:
            first = self.first.get((node, channel))
            if first is not None:
                yield from (first, *first.siblings)
        yield from (link for link in self._claimed_links.values() if link.peer == node)

    def claimed_link(self, session: Session) -> Link:
        """Return a link to the address in a session's HELLO, while membership has another address for the member.

        The claim is unverified, so the link carries only the replies to that session.
        """
        link = self._claimed_links.get(session)
        if link is None:
            endpoint = session.hello.identity.endpoints[session.channel.value]
            link = self._new_link(session.peer, session.channel, endpoint, 0, self._transport)
            self._claimed_links[session] = link
        return link

    def make(self, node: str, channel: Channel, endpoint: str, lane: int = 0) -> Link:
        """Make a link to an endpoint, over the route in use to its node."""
        link = self._new_link(node, channel, endpoint, lane, self._transport_to(node))
        link.is_relayed = lambda: node in self._routes
        link.slow_dials_max = _SLOW_DIALS_MAX
        if not lane:
            self.first[node, channel] = link
            link.on_dial = lambda: self.on_dial(node, channel)
        return link

    def _transport_to(self, node: str) -> Transport:
        relays = self._routes.of(node)
        return self.relaying.transport(node, relays) if relays else self._transport

    def _new_link(
        self,
        node: str,
        channel: Channel,
        endpoint: str,
        lane: int,
        transport: Transport,
        owner: LinkOwner | None = None,
    ) -> Link:
        link = Link(
            transport=transport,
            channel=channel,
            endpoint=endpoint,
            peer=node,
            kept=False,
            greeter=self._greeter,
            owner=self if owner is None else owner,
            settings=self._settings.links,
            loop=self._loop,
            rng=self._rng,
            lane=lane,
            compresses=self._compresses.get(channel, False),
        )
        link.timeout_factor = lambda: JOIN_STORM_TIMEOUT_FACTOR if self.is_starved() else 1
        return link

    def _make_lanes(self, first: Link) -> Lanes:
        """Create the `Lanes` whose lane 0 is `first`."""
        from fdn.runtime.data.lanes import Lanes

        def make(lane: int) -> Link:
            link = self.make(first.peer, first.channel, first.endpoint, lane)
            first.siblings = (*first.siblings, link)
            link.first = first
            return link

        lanes = self._lanes[first.peer, first.channel] = Lanes(
            first,
            make,
            self._parallelism[first.channel],
            lambda node, envelope, error: self.on_refused(node, envelope, error),
            self.service_of,
        )
        return lanes

    def all_links(self) -> Iterator[Link]:
        """Yield the regular links to all peers, with all their lanes."""
        for link in self.first.values():
            yield link
            yield from link.siblings

    def _adopt(self, node: str, relays: Relays) -> None:
        """Reply to a member over the relays by which it has reached us, if our route to the first relay is direct."""
        if relays[0] in self._routes:
            return
        if self._routes.adopt(node, relays):
            self._apply_route(node, at_once=True)
        self.on_reached(node, relays)

    def set_route(self, node: str, relays: Relays) -> None:
        """Apply the route that the control plane has chosen for a member. Empty `relays` mean the direct route."""
        # A route that `_adopt` has taken from a peer stays unconfirmed until this call; see `DataRoutes`.
        self._routes.on_confirmed(node)
        # `set` returns whether the route has changed.
        if self._routes.set(node, relays):
            self._apply_route(node)

    def on_reachable(self, node: str) -> None:
        """Revive the links to a member that is reachable again, without waiting for a redial or TCP backoff."""
        if node not in self._routes:
            # True records a successful direct dial, which clears an earlier failure.
            self._routes.on_direct_dial(node, True)
            for link in self.to(node):
                if link.connection is None and link.losses:
                    link.reroute(self._transport)
        self._replace_stalled(self.to(node), self._settings.links.handshake_timeout_s)
        for link in self.to(node):
            self._watch_retransmits(link, link.connection, _RETRANSMIT_CHECKS)

    def _watch_retransmits(self, link: Link, connection: Connection | None, checks: int) -> None:
        """Replace a connection that keeps retransmitting although its member is back, as after a NAT's restart."""
        if connection is None or link.connection is not connection or not connection.backoff_s or self.closed:
            return
        if checks:
            delay_s = (connection.backoff_s + _STALL_CHECK_S) / _RETRANSMIT_CHECKS
            self._loop.call_later(delay_s, self._watch_retransmits, link, connection, checks - 1)
        else:
            # No check is left. With a limit of 0, any retransmission backoff replaces the connection.
            self._replace_stalled(iter([link]), 0.0)

    def _replace_stalled(self, links: Iterator[Link], backoff_s_max: float) -> None:
        """Reconnect each link to a reachable member whose TCP retransmission backoff exceeds `backoff_s_max`."""
        for link in list(links):
            member = self.view.members.get(link.peer)
            if member and member.reachable and link.connection and link.connection.backoff_s > backoff_s_max:
                link.reconnect("the member answers, but this connection does not")

    def _apply_route(self, node: str, *, at_once: bool = False) -> None:
        """Move all links to a member to its current route."""
        if node not in self._routes:
            self._end_trial(node)
        for channel in DATA_CHANNELS:
            self.relaying.on_hop_lost(node, channel)  # only direct links carry relayed connections
            first = self.first.get((node, channel))
            for link in () if first is None else (first, *first.siblings):
                link.reroute(self._transport_to(node), at_once=at_once)

    def _end_trial(self, node: str) -> None:
        trial = self._trials.pop(node, None)
        if trial is not None:
            trial.close("not needed")

    def _try_direct(self, node: str) -> None:
        """Dial a relayed member directly, to test whether the direct route works again."""
        link = self._trials.get(node)
        if link is None:
            member = self.view.members.get(node)
            endpoint = "" if member is None else member.endpoints.get(Channel.DATA.value, "")
            if not endpoint:
                return
            link = self._trials[node] = self._new_link(node, Channel.DATA, endpoint, 0, self._transport)
        link.open()

    def _close_idle(self) -> None:
        """Close the connections that have sent nothing since the last sweep, and schedule the next sweep."""
        self._on_sweep()
        for link in list(self.all_links()):
            if link.connection is None:
                # This link was made to reply to a peer that never became a member. Nothing else would remove it.
                if link.state is LinkState.IDLE and link.peer not in self.view.members and not link.lane:
                    del self.first[link.peer, link.channel]
                    self._lanes.pop((link.peer, link.channel), None)
                    for each in (link, *link.siblings):
                        self._sent_before.pop(each, None)
                        each.close()
                continue
            stats = link.connection.stats()
            sent = stats.messages_sent
            # `link.users` holds the objects that need the connection to stay open, such as the outlets of quiet
            # streams.
            is_idle = self._sent_before.get(link) == sent and not stats.queued_messages and not link.users
            if is_idle and not link.connection.is_transmitting:
                link.hang_up("idle")
            self._sent_before[link] = sent
        self._sweep = self._loop.call_later(self._settings.links.idle_close_s / 2, self._close_idle)
        self._sweep_soon_if_full()

    def _sweep_soon_if_full(self) -> None:
        """Bring the next sweep forward if more than `links.open_max` links are open."""
        soon = self._loop.time() + _FAST_SWEEP_S
        if self._sweep is None or self._sweep.when() <= soon:
            return
        if sum(link.connection is not None for link in self.all_links()) > self._settings.links.open_max:
            self._sweep.cancel()
            self._sweep = self._loop.call_at(soon, self._close_idle)

    def on_link_open(self, link: Link, welcome: Welcome) -> None:
        self._sweep_soon_if_full()
        self.on_opened()
        if link.connection is not None:
            link.connection.on_dropped = self.report_dropped
            link.connection.receivers = PeerReceivers(
                self.service_of, lambda to: self.patterns_of(to).get(link.peer, ())
            )
        if SHARED_MEMORY in welcome.features and link.connection is not None:
            lender = self.lender(link.peer)
            if lender is not None:
                link.connection.set_lender(lender)
        # A detour takes large messages off the connection itself: through shared memory (`staging`), or over parallel
        # connections (stripes).
        if link.connection is not None:
            staging = self.staging if SHARED_MEMORY in welcome.features else None
            link.connection.use_detour(staging, self._settings.data.stripes)
        if link.channel is Channel.DATA and (self._trials.get(link.peer) is link or link.peer not in self._routes):
            self._routes.on_direct_dial(link.peer, True)
        if link.connection is not None and self.first.get((link.peer, Channel.EVENTS)) is link:
            self.on_events_link_open(link.peer, link.connection)
        self._publish(LinkUp(self._loop.time(), link.peer, link.channel.value, link.endpoint))

    def report_dropped(self, envelope: Envelope, reason: str) -> None:
        """Report a lost cast or event. The sender of a message with an id retransmits it, or times out by itself."""
        if not envelope.id and envelope.kind in (Kind.CAST, Kind.RUN, Kind.EVENT):
            count = len(envelope.body) if type(envelope.body) is list else 1  # an unsent run holds a list of messages
            self.on_dropped("event" if envelope.kind == Kind.EVENT else "cast", envelope.to, reason, count)

    def on_link_refused(self, link: Link, refused: Refused) -> None:
        self._publish(HandshakeRefused(self._loop.time(), link.endpoint, refused.code, refused.reason, inbound=False))

    def on_link_lost(self, link: Link, event: ConnectionEvent, was_open: bool, dropped: int) -> None:
        """Report a lost connection or a failed dial, and decide what becomes of the calls in flight to its node.

        Only the `data` channel carries calls and their replies:

        - After `Link.reconnect`, the link is already dialling. The calls go on, because one that did arrive still gets
          its reply.
        - The loss of an open connection, or a refused dial, ends the calls through `on_peer_lost`.
        - Any other failed dial does not.

        A failed direct dial on `data` is also recorded in `DataRoutes`, whose report lets the control plane choose
        relays.
        """
        reason = f"{event.kind.value}{': ' if event.detail else ''}{event.detail}"
        lanes = self._lanes.get((link.peer, link.channel))
        if lanes is not None:
            lanes.on_lost(link.lane)
        if self._trials.get(link.peer) is link or link in self._claimed_links.values():
            return  # the loss of a trial or claimed-address link proves nothing about the member
        self._publish(LinkDown(self._loop.time(), link.peer, link.channel.value, link.endpoint, reason, dropped))
        if was_open and link.channel is Channel.EVENTS:
            self.on_events_link_broken(link.peer)
        if link.peer not in self._routes:
            # On a starved machine a dial times out without a broken route, and a search for relays adds to the load.
            is_only_slow = self.is_starved() and link.was_connected
            if link.channel is Channel.DATA and not (was_open or is_only_slow) and self.is_member(link.peer):
                self._routes.on_direct_dial(link.peer, False)
            self.relaying.on_hop_lost(link.peer, link.channel)
        if link.channel is not Channel.DATA:
            return
        if link.state is LinkState.DIALING:
            self.on_rerouted(link.peer)
        elif was_open or event.kind is EventKind.REFUSED:
            self.on_peer_lost(link.peer, f"the {link.channel} link to it was lost ({reason})")

    def on_link_batch(self, link: Link, batch: Batch) -> None:
        self.strays += len(batch.envelopes)  # nodes reply on their own links, so nothing should arrive here
