"""Sends the control plane's messages by node id, at the endpoints that membership knows."""

from collections.abc import Mapping

import msgspec

from fdn.runtime.control.control_bulk import ControlBulk
from fdn.runtime.control.control_links import ControlLinks
from fdn.runtime.membership.member_claims import is_live
from fdn.topologies import swim
from fdn.topologies.identity import NodeId
from fdn.transports.channel import Channel
from fdn.transports.wire.envelope import Envelope, Kind

__all__ = ("MemberSender",)

_CORE = int(Kind.CORE)
_COORDINATION = Channel.COORDINATION


class MemberSender:
    """Chooses the channel and the endpoint for a message. `claims` is the live table of the other members."""

    def __init__(self, claims: Mapping[NodeId, swim.MemberClaim], links: ControlLinks, bulk: ControlBulk) -> None:
        self._claims = claims
        self._links = links
        self._bulk = bulk

    def send(self, node: str, protocol: str, body: bytes) -> bool:
        """Send a layer's message to a live member on `coordination`, without waiting. Return False if it is dropped."""
        claim = self._claims.get(NodeId(node))
        if claim is None or not is_live(claim):
            return False
        envelope = Envelope(_CORE, protocol, 0, 0, None, msgspec.Raw(body))
        return self._links.send(node, _COORDINATION, envelope, claim.endpoints.get(_COORDINATION, ""))

    def send_core(
        self,
        peer: NodeId,
        protocol: str,
        body: bytes,
        endpoints: Mapping[str, str] | None = None,
        *,
        is_whole: bool = False,
    ) -> None:
        """Send a core's message on `gossip`. A message that is long enough to delay others is sent in chunks.

        Args:
            endpoints: The peer's endpoints, used if membership does not know the peer.
            is_whole: Never send chunks, which need further turns of this loop.
        """
        if not is_whole and len(body) > self._bulk.settings.whole_bytes_max and self._links.has_opened(peer):
            self._bulk.send(peer, protocol, body)
            return
        claim = self._claims.get(peer)
        # Membership's endpoints win; the given ones serve only for an unknown peer.
        known = endpoints or {} if claim is None else claim.endpoints
        endpoint = known.get(Channel.GOSSIP.value, "")
        envelope = Envelope(Kind.CORE, protocol, body=msgspec.Raw(body))
        if not self._links.is_open(peer, Channel.GOSSIP):
            claimed = self._links.claimed_endpoint(peer, Channel.GOSSIP)
            if claim is not None and claimed and claimed != endpoint:
                self._links.send_to_claimed(peer, Channel.GOSSIP, envelope, claimed)
                return
            endpoint = endpoint or claimed  # a joiner that waits for admission is known only by its HELLO
        self._links.send(peer, Channel.GOSSIP, envelope, endpoint)
