"""Relaying for consensus: messages between two members whose link is broken take a detour over a third member.

A peer that stays silent after a message is probed: directly at first, then over a few relays. The first relay that
returns the echo carries Raft's messages and consensus requests in both directions, until a direct probe succeeds again.
Both protocols tolerate loss, duplicates and reordering, so a change of route needs no handover.

`_silent_ticks` counts from the first unanswered message to a peer, and `on_received` resets it. At each tick:

- From `_PROBE_DIRECTLY` ticks on, or if the peer has a relay, a `PROBE` goes over the direct link. Its `ECHO` ends the
  detour.
- From `_PROBE_RELAYS` ticks on, probes also go over relays. The first `ECHO` selects its relay, and `CHOSEN` reports
  that to the peer.
- At `_GIVE_UP` ticks, the count and the relay are dropped. The next message starts again, on the direct link.

A relay forwards only what comes directly from its origin, and only directly to its target, so nothing can loop.
"""

import asyncio
import contextlib
import enum
import logging
import random
from collections.abc import Callable
from typing import Final

import msgspec

from fdn.coordination.raft_group.lazy_consensus import LazyConsensus
from fdn.scopes.background import cancel
from fdn.transports.errors import OversizedEnvelope

__all__ = ("DETOUR", "Detours")

_log = logging.getLogger(__name__)
DETOUR: Final = "fdn.detour"
# Thresholds in ticks of silence. A tick is one election timeout, so a failed leader is replaced before any relay is
# probed.
_PROBE_DIRECTLY: Final = 2
_PROBE_RELAYS: Final = 3
_GIVE_UP: Final = 8
_STARVED_FACTOR: Final = 16  # stretches a tick: on a machine that is short of CPU, every peer seems silent


class _DetourStep(enum.IntEnum):
    """The type of a detour message. `CARRY` wraps a consensus message."""

    PROBE = 0
    ECHO = 1  # returns on the path of its probe
    CHOSEN = 2  # the origin uses this relay, and requests that the target use it too
    CARRY = 3


class _DetourMessage(msgspec.Struct, frozen=True, array_like=True):
    step: int
    origin: str
    target: str
    protocol: str = ""
    body: bytes = b""


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_DetourMessage).decode


class Detours:
    """Sends one member's consensus messages, directly or over a relay. It belongs to the control plane's loop.

    Args:
        consensus: Supplies the members and the links to them.
        deliver: Called with the origin, protocol and body of a message that came over a relay.
        on_rerouted: Called with a peer that has a new relay; messages on the former route may be lost.
    """

    def __init__(
        self,
        consensus: LazyConsensus,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        deliver: Callable[[str, str, msgspec.Raw], None],
        on_rerouted: Callable[[str], None],
    ) -> None:
        self._consensus = consensus
        self._control = consensus.control
        self._me = consensus.identity.node
        self._is_enabled = consensus.settings.relay.enabled
        self._loop = loop
        self._rng = rng
        self._deliver = deliver
        self._on_rerouted = on_rerouted
        self._relays: dict[str, str] = {}  # by peer
        self._silent_ticks: dict[str, int] = {}  # by peer: the ticks since the first unanswered message to it
        self._timer: asyncio.TimerHandle | None = None

    def send(self, peer: str, protocol: str, body: bytes, expects_reply: bool = True) -> bool:
        """Send a message without waiting. Return False if no link accepts it.

        With `expects_reply`, the peer is probed if it stays silent.
        """
        # In a huge cluster, only the requester watches the route between itself and a log replica.
        is_watched = not self._control.is_huge() or not self._holds_log(self._me) or self._holds_log(peer)
        if self._is_enabled and is_watched and expects_reply:
            self._silent_ticks.setdefault(peer, 0)
            if self._timer is None:
                self._tick_later()
        if peer in self._relays:
            return self._post(self._relays[peer], _DetourStep.CARRY, peer, protocol, body)
        return self._control.send(peer, protocol, body)

    def next_hop(self, peer: str) -> str:
        """Return the relay to a peer, or the peer itself."""
        return self._relays.get(peer, peer)

    def on_received(self, peer: str) -> None:
        """Record that a consensus message from this peer has arrived."""
        self._silent_ticks.pop(peer, None)
        if self._timer is None or self._silent_ticks or self._relays:
            return
        is_near = self._timer.when() < self._loop.time() + self._consensus.settings.consensus.election_timeout_s / 2
        if is_near or self._is_one_of_many_requesters():
            self._timer.cancel()  # the tick would find nothing; the next message sets a new timer
            self._timer = None

    def close(self) -> None:
        """Stop probing and relaying. Idempotent."""
        self._is_enabled = False
        cancel(self._timer)

    def on_message(self, sender: str, body: msgspec.Raw | bytearray) -> None:
        """Handle a message of the protocol `DETOUR`.

        Raises:
            ValueError: The message is malformed.
        """
        message = _decode(body)
        peer, is_direct = message.origin, sender == message.origin
        if not self._is_enabled or not self._is_peer(peer):
            return
        # This node is the relay.
        if message.target != self._me:
            if is_direct and self._is_peer(message.target):
                with contextlib.suppress(OversizedEnvelope):  # the origin's limits are larger; its request times out
                    self._control.send(message.target, DETOUR, bytes(body))
            return
        if not is_direct and not self._may_relay(sender):
            return
        match message.step:
            case _DetourStep.PROBE:
                self._post(sender, _DetourStep.ECHO, peer)
            case _DetourStep.ECHO if is_direct:
                self.on_received(peer)
                self._use_direct_link(peer)
            # Only the first relay to answer is chosen: `_use_relay` resets the peer's silence, so later echoes do not
            # match.
            case _DetourStep.ECHO if self._silent_ticks.get(peer, 0) >= _PROBE_RELAYS:
                self._post(sender, _DetourStep.CHOSEN, peer)
                self._use_relay(sender, peer)
            case _DetourStep.CHOSEN if not is_direct:
                self._use_relay(sender, peer)
            case _DetourStep.CARRY if message.protocol != DETOUR:
                self._deliver(peer, message.protocol, msgspec.Raw(message.body))

    def _use_relay(self, relay: str, peer: str) -> None:
        self.on_received(peer)
        if self._relays.get(peer) == relay:
            return
        self._relays[peer] = relay
        name_of = self._control.name_of
        _log.warning("consensus messages to %s go over %s: the direct link is silent", name_of(peer), name_of(relay))
        if self._timer is None:
            self._tick_later()
        self._on_rerouted(peer)

    def _use_direct_link(self, peer: str) -> None:
        if self._relays.pop(peer, None):
            _log.info("consensus messages to %s go directly", self._control.name_of(peer))

    def _tick_later(self) -> None:
        tick_s = self._control.stretched(self._consensus.settings.consensus.election_timeout_s, self._silent_ticks)
        # In a huge cluster, the probes of all members without a log would swamp a leader that is merely busy.
        is_slow = self._control.is_starved() or self._is_one_of_many_requesters()
        self._timer = self._loop.call_later(tick_s * (_STARVED_FACTOR if is_slow else 1), self._tick)

    def _is_one_of_many_requesters(self) -> bool:
        return self._control.is_huge() and not self._holds_log(self._me)

    def _tick(self) -> None:
        self._timer = None
        self._silent_ticks = {peer: ticks + 1 for peer, ticks in self._silent_ticks.items()}
        # A peer with a relay is visited even if it is not silent, so that its direct link is probed.
        for peer, ticks in (dict.fromkeys(self._relays, 0) | self._silent_ticks).items():
            if ticks >= _GIVE_UP or not self._is_peer(peer):
                self._silent_ticks.pop(peer, None)
                self._use_direct_link(peer)
                continue
            # At the busy leader of a huge cluster, a direct probe would only wait behind the request.
            if (ticks >= _PROBE_DIRECTLY and not self._is_one_of_many_requesters()) or peer in self._relays:
                self._post(peer, _DetourStep.PROBE, peer)
            # In a join storm the peer is slow for every member, and each relay would cost it another connection.
            if ticks >= _PROBE_RELAYS and (peer in self._relays or not self._control.is_join_storm()):
                for relay in self._candidates(peer):
                    self._post(relay, _DetourStep.PROBE, peer)
        if self._silent_ticks or self._relays:
            self._tick_later()

    def _candidates(self, peer: str) -> list[str]:
        """Return the relays to probe: first only the current one, so an idle peer keeps its route; then random ones."""
        if peer in self._relays and self._silent_ticks[peer] == _PROBE_RELAYS:
            return [self._relays[peer]]
        members = self._consensus.members.values()
        eligible = [it.node for it in members if it.neighbour and it.node != peer and self._may_relay(it.node)]
        return self._rng.sample(eligible, min(len(eligible), self._consensus.settings.relay.candidates))

    def _may_relay(self, node: str) -> bool:
        """Return whether a member may relay. A relay can read and forge messages, so no restricted member may."""
        restrict = self._consensus.restrict
        return self._is_peer(node) and (restrict is None or restrict(node) is None)

    def _holds_log(self, node: str) -> bool:
        member = self._consensus.members.get(node)
        return member is not None and member.raft_status is not None and bool(member.raft_status.role)

    def _is_peer(self, node: str) -> bool:
        member = self._consensus.members.get(node)
        is_live = member is not None and member.status in ("alive", "suspect")
        return is_live and node != self._me and node not in self._consensus.foreign

    def _post(self, hop: str, step: _DetourStep, target: str, protocol: str = "", body: bytes = b"") -> bool:
        return self._control.send(hop, DETOUR, _encode(_DetourMessage(step, self._me, target, protocol, body)))
