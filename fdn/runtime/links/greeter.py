"""The handshake: builds this node's HELLO and WELCOME, and checks the HELLO of a peer.

The dialler sends HELLO, and the listener replies with WELCOME or REFUSED. Each plane has its own `Greeter`, built from
the same values, so that neither plane waits for the other before it admits a peer.
"""

from collections.abc import Callable, Mapping

import blake3
import msgspec

from fdn import __version__
from fdn.runtime.membership.version_gate import announced_version, version_refusal
from fdn.runtime.membership.view import Standing
from fdn.transports.channel import Channel
from fdn.transports.transport import SHARED_MEMORY
from fdn.transports.wire.handshake import (
    LANES_MAX,
    PROTOCOL_VERSIONS,
    Hello,
    Identity,
    Refused,
    RefusedCode,
    Role,
    Welcome,
    common_version,
)

__all__ = ("HANDSHAKE_BYTES_MAX", "Greeter", "fingerprint")

# Takes (public key, node id, role, name). A non-empty result is the reason for a denial; an empty string admits.
KeyCheck = Callable[[bytes | None, str, Role, str], str]
# Handshake fields are stored, shown and echoed, so their size limit is far below that of a frame.
HANDSHAKE_BYTES_MAX = 16 * 1024


def fingerprint(agreed: Mapping[str, object]) -> str:
    """Return the BLAKE3 digest of the settings that should be equal on every node, as 16 hex digits."""
    packed: bytes = msgspec.msgpack.encode(sorted(agreed.items()))
    return blake3.blake3(packed).hexdigest(length=8)


class Greeter:
    """One plane's side of every handshake.

    Args:
        identity: This node's identity. `set_identity` replaces it when the incarnation rises.
        fingerprint_: See `fingerprint`.
        credit: The (messages, bytes) that a peer may send on a new connection before our first CREDIT.
        check_hello: An additional check of a valid HELLO. Returns a refusal, or None to admit the peer.
        features: The optional protocol features that this plane supports.
        probe: Returns the name of our probe file in shared memory, or an empty string.
        sees: Returns whether a peer's probe file is visible, so that the peer is on this host.
        bulk: The bytes of large messages that a peer may begin on a new connection before our first CREDIT for them.
        check_key: Checks a peer's key against its node id, role and name. Returns the reason for a denial, or an empty
            string. None in a cluster without keys.
        frame_bytes_max: The largest body in one frame, announced to clients.
        body_bytes_max: The largest body in chunks, announced to clients; 0 if this plane accepts no chunks.

    Attributes:
        cluster_id: See `Hello`. A peer with another id is refused.
        confirmed: The cluster's confirmed version. A node of an older version is refused.
        on_wrong_version: Called with the reason whenever this node or a peer is refused for its version.
        on_rival: Called with the name, cluster id and `restored_at` of a node that belongs to another consensus group.
    """

    def __init__(
        self,
        cluster: str,
        identity: Identity,
        fingerprint_: str,
        credit: tuple[int, int] = (0, 0),
        check_hello: Callable[[Hello], Refused | None] | None = None,
        features: tuple[str, ...] = (),
        probe: Callable[[], str] = lambda: "",
        sees: Callable[[str], bool] = lambda probe: False,
        bulk: int = 0,
        check_key: KeyCheck | None = None,
        frame_bytes_max: int = 0,
        body_bytes_max: int = 0,
    ) -> None:
        self.cluster = cluster
        self.cluster_id = ""
        self.restored_at = 0  # see `Hello`
        self.store = ""  # see `Welcome`
        self.confirmed = ""
        self.on_wrong_version: Callable[[str], None] = lambda reason: None
        self._role = Role.NODE
        self._frame_bytes_max = frame_bytes_max
        self._body_bytes_max = body_bytes_max
        self.on_rival: Callable[[str, str, int], None] = lambda name, cluster_id, restored_at: None
        self.identity = identity
        self.fingerprint = fingerprint_
        self._credit = credit
        self._check_hello = check_hello
        self._features = features
        self._probe = probe
        self._sees = sees
        self._bulk = bulk
        self.check_key = check_key

    def set_identity(self, identity: Identity) -> None:
        """Use this identity in later handshakes. It has a new incarnation, or the endpoints after binding."""
        self.identity = identity

    def set_raft_status(self, status: Standing) -> None:
        """Use this node's knowledge of its cluster in later handshakes."""
        self.cluster_id = status.cluster_id
        self.restored_at = status.restored_at
        self.confirmed = status.confirmed

    def as_client(self, identity: Identity) -> "Greeter":
        """Return a greeter that dials in the role of a client, so that the listener does not add a member."""
        greeter = Greeter(self.cluster, identity, self.fingerprint, check_key=self.check_key)
        greeter._role = Role.CLIENT
        return greeter

    def version_refusal(self, greeting: Hello | Welcome) -> Refused | None:
        """Return the refusal for a node whose version is too old for the cluster, or None."""
        version = announced_version(greeting.release, greeting.features)
        if not (reason := version_refusal(greeting.identity.name, version, self.confirmed)):
            return None
        self.on_wrong_version(reason)
        return Refused(RefusedCode.NO_COMMON_VERSION, reason)

    def has_feature(self, feature: str) -> bool:
        """Whether this node announces the feature in its handshakes."""
        return feature in self._features

    def set_feature(self, feature: str, is_on: bool) -> None:
        """Announce a feature in later handshakes, or stop announcing it."""
        # Remove the feature, and append it again if `is_on`: the list is multiplied by a boolean.
        self._features = (*(each for each in self._features if each != feature), *[feature] * is_on)

    def hello(self, channel: Channel, epoch: int, lane: int = 0) -> Hello:
        """Build the HELLO for a connection that we dialled. `lane` is its number among the parallel connections."""
        return Hello(
            versions=PROTOCOL_VERSIONS,
            cluster=self.cluster,
            identity=self.identity,
            channel=channel.value,
            epoch=epoch,
            role=self._role,
            cluster_id=self.cluster_id,
            fingerprint=self.fingerprint,
            features=self._features,
            lane=lane,
            restored_at=self.restored_at,
            probe=self._probe(),
            release=__version__,
        )

    def reply_to(self, hello: Hello, channel: Channel, key: bytes | None = None) -> Welcome | Refused:
        """Check a HELLO that a peer with `key` has sent on `channel`, and return the reply.

        The reason of a refusal names both sides.
        """
        version = common_version(hello.versions)
        if version is None:
            ours, theirs = PROTOCOL_VERSIONS, hello.versions
            return Refused(
                RefusedCode.NO_COMMON_VERSION,
                f"node {self.identity.name!r} speaks protocol versions {ours[0]} to {ours[1]}, "
                f"{hello.identity.name!r} speaks {theirs[0]} to {theirs[1]}",
            )
        if hello.cluster != self.cluster:
            return Refused(
                RefusedCode.WRONG_CLUSTER,
                f"node {self.identity.name!r} belongs to cluster {self.cluster!r}, "
                f"{hello.identity.name!r} to cluster {hello.cluster!r}",
            )
        if hello.cluster_id and self.cluster_id and hello.cluster_id != self.cluster_id:
            them = hello.identity
            # Report a rival only for a node whose key is not denied. `check_key` returns a reason, which is truthy, on
            # denial.
            if hello.role is Role.NODE and not (
                self.check_key and self.check_key(key, them.node, hello.role, them.name)
            ):
                self.on_rival(them.name, hello.cluster_id, hello.restored_at)
            return Refused(
                RefusedCode.WRONG_CLUSTER,
                f"node {self.identity.name!r} belongs to the cluster with id {self.cluster_id}, "
                f"{hello.identity.name!r} to the one with id {hello.cluster_id}; two founded clusters do not merge",
                name=self.identity.name,
                cluster_id=self.cluster_id,
                restored_at=self.restored_at,
            )
        if hello.channel != channel.value:
            return Refused(
                RefusedCode.WRONG_CHANNEL,
                f"this is the {channel.value} channel of node {self.identity.name!r}, "
                f"{hello.identity.name!r} meant {hello.channel!r}",
            )
        if self.check_key is not None and (
            why := self.check_key(key, hello.identity.node, hello.role, hello.identity.name)
        ):
            return Refused(RefusedCode.DENIED, f"node {self.identity.name!r} denies it: {why}")
        if hello.role is Role.NODE and (refusal := self.version_refusal(hello)):
            return refusal
        if self._check_hello is not None:
            refusal = self._check_hello(hello)
            if refusal is not None:
                return refusal
        is_client = hello.role is Role.CLIENT
        return Welcome(
            version=version,
            cluster=self.cluster,
            identity=self.identity,
            epoch=hello.epoch,
            credit=self._credit,
            cluster_id=self.cluster_id,
            fingerprint=self.fingerprint,
            # Shared memory is announced only to a peer on this host.
            features=(*self._features, SHARED_MEMORY) if self._sees(hello.probe) else self._features,
            bulk=self._bulk,
            lanes=LANES_MAX if channel in (Channel.DATA, Channel.EVENTS) else 1,
            frame_bytes_max=self._frame_bytes_max if is_client else 0,
            body_bytes_max=self._body_bytes_max if is_client else 0,
            store=self.store if is_client else "",
            release=__version__,
            confirmed=self.confirmed,
        )
