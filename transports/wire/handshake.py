"""The handshake: a dialler sends HELLO on every connection, and the listener replies with WELCOME or REFUSED.

Wire format: `docs/spec/0001-wire.md`, section 5. Bodies are MessagePack maps, so that fields can be added.
"""

import enum
from collections.abc import Mapping
from typing import Annotated

import msgspec

__all__ = (
    "DELIVERY_REPORTS",
    "HANDOVER",
    "LANES_MAX",
    "PROTOCOL_VERSIONS",
    "Bye",
    "Hello",
    "Identity",
    "Refused",
    "RefusedCode",
    "Role",
    "Welcome",
    "common_version",
)

PROTOCOL_VERSIONS = (1, 1)  # lowest and highest that this code speaks
LANES_MAX = 64  # parallel connections of one dialler on one channel
DELIVERY_REPORTS = "delivery_reports"  # the feature with which a node reports the fate of a client's messages
HANDOVER = "handover"  # the feature with which a client leaves a draining node without a gap
_ID_BYTES_MAX = 256


class Role(enum.StrEnum):
    """The dialler's role: a member of the cluster, or a client that binds nothing."""

    NODE = "node"
    CLIENT = "client"


class RefusedCode(enum.StrEnum):
    """Why a HELLO was refused. `retry` in `Refused` says whether the same HELLO may succeed later."""

    WRONG_CLUSTER = "wrong_cluster"
    NO_COMMON_VERSION = "no_common_version"
    WRONG_CHANNEL = "wrong_channel"
    NAME_TAKEN = "name_taken"
    ID_TAKEN = "id_taken"
    LEAVING = "leaving"
    OVERLOADED = "overloaded"
    DENIED = "denied"
    MALFORMED = "malformed"


class Identity(msgspec.Struct, frozen=True, omit_defaults=True):
    """A node's identity and endpoints.

    Attributes:
        node: The node id: the name and 64 random bits (`n1-0123456789abcdef`). A client makes one per process.
        name: The name for people.
        incarnation: (boot generation, counter), compared as a tuple.
        endpoints: Channel name to ZeroMQ endpoint; empty for a client.
        tags: The node's own labels.
    """

    node: str
    name: str = ""
    incarnation: tuple[int, int] = (0, 0)
    endpoints: Mapping[str, str] = {}
    tags: Mapping[str, str] = {}

    def __post_init__(self) -> None:
        # Ids and names appear in logs, in tables and in the names of records.
        if not 0 < len(self.node.encode()) <= _ID_BYTES_MAX or not (self.node + self.name).isprintable():
            raise ValueError(f"a node id has 1 to {_ID_BYTES_MAX} octets, and ids and names no control characters")

    @property
    def generation(self) -> int:
        """The boot generation, which rises at each restart of the node."""
        return self.incarnation[0]


class Hello(msgspec.Struct, frozen=True, omit_defaults=True):
    """First frame on every connection.

    Attributes:
        versions: (lowest, highest) protocol version spoken.
        cluster: The cluster's name; a different one is refused.
        channel: The channel this connection is for.
        epoch: The dialler's link epoch, new for each connection; credit totals count from 0 in each epoch.
        role: Member or client.
        cluster_id: Minted by the bootstrap of consensus; empty while unknown.
        features: Optional parts of the protocol that the dialler speaks.
        fingerprint: BLAKE3 of the settings that must agree over the cluster; a difference is reported, not refused.
        offers: (version, digest) of the dialler's offers record.
        lane: Which of the dialler's parallel connections on this channel it is.
        probe: A file in the dialler's shared memory; a listener that can open it is on the same host. Empty: it has
            none.
        restored_at: When another cluster's backup was restored into the dialler's cluster; 0 if never.
        former: The node id and the epoch of a client's lost connection on this channel, or None.
        store: The first store id that a client has learnt; empty if none.
        release: The version of fdn that a dialling node runs.
    """

    versions: tuple[int, int]
    cluster: str
    identity: Identity
    channel: str
    epoch: int
    role: Role = Role.NODE
    cluster_id: str = ""
    features: tuple[str, ...] = ()
    fingerprint: str = ""
    offers: tuple[int, str] = (0, "")
    lane: Annotated[int, msgspec.Meta(ge=0, lt=LANES_MAX)] = 0
    probe: str = ""
    restored_at: int = 0
    former: tuple[str, int] | None = None
    store: str = ""
    release: str = ""


class Welcome(msgspec.Struct, frozen=True, omit_defaults=True):
    """The reply to an accepted HELLO, on the same connection.

    Attributes:
        version: The protocol version both speak from now on.
        epoch: The dialler's link epoch, echoed.
        credit: (messages, bytes) that may be sent on this link epoch before the first CREDIT; (0, 0) is no limit.
        cluster_id: As in `Hello`.
        features: The optional parts of the protocol that the listener speaks.
        fingerprint: As in `Hello`.
        offers: As in `Hello`.
        bulk: Bytes of large messages that may be begun on this link epoch before the first CREDIT for them; 0 is no
            limit.
        lanes: The number of parallel connections that the listener admits from one dialler on this channel.
        frame_bytes_max: The largest body that the listener accepts in one frame; 0 if unspecified.
        body_bytes_max: The largest body that the listener accepts from a client in chunks; 0 if it accepts none.
        store: For a client: the cluster's id, if a lasting disk holds the cluster's state.
        release: The version of fdn that the listener runs.
        confirmed: On a control channel: the cluster's confirmed version of fdn; empty while unknown.
    """

    version: int
    cluster: str
    identity: Identity
    epoch: int
    credit: tuple[int, int] = (0, 0)
    cluster_id: str = ""
    features: tuple[str, ...] = ()
    fingerprint: str = ""
    offers: tuple[int, str] = (0, "")
    lanes: Annotated[int, msgspec.Meta(ge=1)] = 1
    bulk: Annotated[int, msgspec.Meta(ge=0)] = 0
    frame_bytes_max: int = 0
    body_bytes_max: int = 0
    store: str = ""
    release: str = ""
    confirmed: str = ""


class Refused(msgspec.Struct, frozen=True, omit_defaults=True):
    """The reply to a rejected HELLO. It gives the reason and names both sides.

    `name`, `cluster_id` and `restored_at` are the listener's, and are set only if the cluster ids differ. `endpoint`
    comes with `ID_TAKEN`: the address at which the node id is in use. `silent` comes with `NAME_TAKEN`: the name's
    holder has not answered a probe, so the name may soon be free.
    """

    code: str
    reason: str
    retry: bool = False
    name: str = ""
    cluster_id: str = ""
    endpoint: str = ""
    restored_at: int = 0
    silent: bool = False


class Bye(msgspec.Struct, frozen=True, omit_defaults=True):
    """A goodbye: the sender closes this connection on purpose, so its end is no evidence of a failure."""

    reason: str = ""
    code: str = ""  # `RefusedCode.DENIED` if the peer's key is revoked or has expired


def common_version(theirs: tuple[int, int], ours: tuple[int, int] = PROTOCOL_VERSIONS) -> int | None:
    """The highest protocol version that both ranges hold, or None."""
    highest = min(theirs[1], ours[1])
    return highest if highest >= max(theirs[0], ours[0]) else None
