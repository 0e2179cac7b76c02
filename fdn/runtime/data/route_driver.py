"""Drives the core that chooses between a direct route to a member and a route over relays."""

import logging
import random
from collections.abc import Callable, Mapping, Sequence
from typing import Any, assert_never

from fdn.runtime.control.control_links import ControlLinks
from fdn.runtime.diagnostics import facts
from fdn.runtime.loops.core_pump import CorePump
from fdn.runtime.membership.member_claims import is_live
from fdn.settings import RelaySettings
from fdn.topologies import relay, swim
from fdn.topologies.cluster_sizes import LARGE_MEMBERS
from fdn.topologies.identity import NodeId

__all__ = ("RELAY", "RELAY_FEATURE", "RouteDriver")

_log = logging.getLogger(__name__)
RELAY = "fdn.relay"
RELAY_FEATURE = "relay"  # in HELLO and WELCOME: the node forwards for others, and accepts relayed connections


class RouteDriver:
    """The routes of one control plane. Until `start` has enabled relaying, all routes are direct.

    Args:
        claims: The control plane's live table of the other members.
        send: Sends a protocol's message to a member.
        on_change: Called with each change of a route.
    """

    def __init__(
        self,
        claims: Mapping[NodeId, swim.MemberClaim],
        pump: CorePump,
        send: Callable[[NodeId, str, bytes], None],
        on_change: Callable[[facts.RouteChanged], None],
    ) -> None:
        self._claims = claims
        self._pump = pump
        self._send = send
        self._on_change = on_change
        self.core: relay.RelayRoutes | None = None
        self.feed: Callable[[Any], None] = lambda message: None

    def start(
        self, node: NodeId, settings: RelaySettings, rng: random.Random, is_cluster_slow: Callable[[], bool]
    ) -> None:
        """Start the core, if the settings enable relaying."""
        if settings.enabled:
            self.core = relay.RelayRoutes(
                node, _relay_settings(settings), rng, lambda: len(self._claims) >= LARGE_MEMBERS, is_cluster_slow
            )
            self.feed = self._pump.drive(self.core, self._carry_out).feed

    def explain(self) -> list[dict[str, Any]]:
        """Return the route to each live member and its reason, as maps of `node`, `name`, `via` and `why`."""
        core, names = self.core, self._names()
        return [
            {
                "node": node,
                "name": claim.name,
                "via": [] if core is None else [names(via) for via in core.routes().get(node, ())],
                "why": "direct: relaying is off" if core is None else core.explain(node),
            }
            for node, claim in self._claims.items()
            if is_live(claim)
        ]

    def on_in_use(self, targets: Mapping[str, bool]) -> None:
        """Record the members that messages are sent to, and whether a direct connection to each is possible."""
        self.feed(relay.TargetsInUse({NodeId(node): connects for node, connects in targets.items()}))

    def on_reached(self, node: str, relays: Sequence[str]) -> None:
        """Tell the core that a member has reached us over these relays."""
        self.feed(relay.AdoptRoute(NodeId(node), tuple(map(NodeId, relays))))

    def on_undeliverable(self, node: str, relays: Sequence[str]) -> None:
        """Tell the core that these relays fail to forward to a member."""
        self.feed(relay.Undeliverable(NodeId(node), tuple(map(NodeId, relays))))

    def on_links(self, links: ControlLinks) -> None:
        """Tell the core which direct links are up and which are down."""
        if self.core is not None:
            # This runs at each change of a link, so it iterates over the few links, and not over all members.
            up, down = (self._claims.keys() & nodes for nodes in (links.open_peers(RELAY_FEATURE), links.down()))
            self.feed(relay.LinksUp(frozenset(up), frozenset(down)))

    def _carry_out(self, effect: relay.RelayEffect) -> None:
        match effect:
            case relay.RelaySend(peer, message):
                self._send(peer, RELAY, relay.encode(message))
            case relay.RouteChanged():
                self._on_route_changed(effect)
            case _:
                assert_never(effect)

    def _on_route_changed(self, change: relay.RouteChanged) -> None:
        names = self._names()
        name, via = names(change.target), tuple(map(names, change.after))
        _log.info(
            "messages to %s go %s: %s",
            name,
            f"over {', '.join(via)}" if via else "directly",
            change.why,
            extra={"member": change.target, "via": via},
        )
        self._on_change(facts.RouteChanged(self._pump.loop.time(), change.target, name, via, change.why))

    def _names(self) -> Callable[[str], str]:
        claims = self._claims
        return lambda node: claims[NodeId(node)].name if node in claims else node


def _relay_settings(settings: RelaySettings) -> relay.RouteSettings:
    return relay.RouteSettings(
        candidates=settings.candidates,
        ttl=settings.ttl,
        interval_s=settings.interval_s,
        factor=settings.factor,
        gain_s=settings.gain_s,
        hold_s=settings.hold_s,
    )
