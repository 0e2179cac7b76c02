"""The send options of one message: partition key, priority, conflation name, and whether to wait at a full queue.

They travel as meta fields 2, 3, 23, 24, 28, 30, 32, 34 and 51. A message without options bypasses this module.
"""

import copy
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, TypeAlias

import blake3

from fdn.errors import BadRequest
from fdn.transports.wire.envelope import MetaKey
from fdn.values.arrays import plain_integer
from fdn.values.unfit_arguments import refusers_of

__all__ = (
    "KEY_BYTES_MAX",
    "NO_OPTIONS",
    "PRIORITIES",
    "ForwardOptions",
    "Key",
    "SendOptions",
    "clusters_of",
    "event_id_of",
    "key_of",
    "node_of_key",
    "options_from_wire",
    "rank_by",
    "reply_ms_of",
)

Key: TypeAlias = str | bytes
KEY_BYTES_MAX: Final = 256
PRIORITIES: Final = range(-4, 5)
_CLUSTERS_MAX: Final = 16
_FORWARDED: Final = frozenset(
    {
        MetaKey.PARTITION_KEY,
        MetaKey.PRIORITY,
        MetaKey.CLUSTERS,
        MetaKey.REPLY_MS,
        MetaKey.MATCH,
        MetaKey.LATEST,
        MetaKey.REFUSED_BY,
    }
)


class SendOptions:
    """The validated send options of one message. The constructor raises `BadRequest` for invalid values.

    Attributes:
        key: The partition key. Messages with one key stay in order across lanes.
        priority: -4 to 4. Higher priorities leave first.
        latest: The conflation name, which is also the default key.
        refuse: Raise `Overloaded` instead of waiting for a full queue.
        match: The expression that selects instances. It travels on, because the node selects among its clients.
        clusters: The names of the clusters that the message passed through, in order.
        served: The names of the clusters that get the event over other links.
        event_id: The id by which this cluster recognises a second copy of another cluster's event; empty for none.
        reply_ms: The deadline of a stream call if its handler returns a single reply; 0 for none.
        lends: Whether the sender lends its buffers until `flush`.
        refused_by: The ids of the nodes and clients that have refused the message's arguments, and do not get it again.
        on_reply: Receives the address of the instance that has replied. Its node then chooses no other instance.
        is_counted: Whether this node's metrics count the call.
    """

    __slots__ = (
        "clusters",
        "event_id",
        "key",
        "latest",
        "lends",
        "match",
        "on_reply",
        "priority",
        "refuse",
        "refused_by",
        "reply_ms",
        "served",
    )
    id: str | None = None  # see `with_id`
    is_counted = True

    def __init__(
        self,
        key: Key | None = None,
        priority: int = 0,
        latest: str = "",
        refuse: bool = False,
        match: str = "",
        clusters: tuple[str, ...] = (),
        reply_ms: int = 0,
        lends: bool = False,
    ) -> None:
        # The values come from users, so the type annotations cannot be trusted.
        if key is not None and not _is_key(key):
            raise BadRequest(
                f"key={key!r}", hint=f"expected a str or bytes of 1 to {KEY_BYTES_MAX} bytes: write key=str(number)"
            )
        if type(priority) is not int:
            priority = plain_integer(priority)
        if type(priority) is not int or priority not in PRIORITIES:
            raise BadRequest(
                f"priority={priority!r}",
                hint=f"expected a whole number from {PRIORITIES[0]} to {PRIORITIES[-1]}; 0 is usual",
            )
        if latest and not _is_key(latest):
            raise BadRequest(f"latest={latest!r}", hint=f"expected a name of 1 to {KEY_BYTES_MAX} bytes")
        self.key = latest if key is None and latest else key
        self.priority = priority
        self.latest = latest
        self.refuse = refuse
        self.match = match
        self.clusters = clusters
        self.served: tuple[str, ...] = ()
        self.event_id = ""
        self.reply_ms = reply_ms
        self.lends = lends
        self.refused_by: tuple[str, ...] = ()
        self.on_reply: Callable[[str], object] | None = None

    def avoiding(self, *ids: str) -> "SendOptions":
        """Return these options for a message that further instances have refused."""
        options = copy.copy(self)
        options.refused_by += ids
        return options

    def reporting(self, on_reply: Callable[[str], object]) -> "SendOptions":
        """Return these options for a call whose caller wants to know the instance."""
        options = copy.copy(self)
        options.on_reply = on_reply
        return options

    def with_id(self, id: str) -> "SendOptions":
        """Return these options for an event that a stream must store. The stream deduplicates by a non-empty `id`."""
        # The empty string is `match`. `reply_ms` and `lends` are not carried over.
        options = _OptionsWithId(self.key, self.priority, self.latest, self.refuse, "", self.clusters)
        options.id = id
        options.served = self.served
        options.event_id = self.event_id
        return options

    def crossing(self) -> dict[int, Any]:
        """Return the meta of a message from another cluster, which every hop keeps."""
        fields = (MetaKey.CLUSTERS, self.clusters), (MetaKey.SERVED, self.served), (MetaKey.EVENT_ID, self.event_id)
        return {int(key): value for key, value in fields if value} if self.clusters else {}

    def without_match(self) -> "SendOptions":
        """Return these options without `match`, for a node that is already chosen. The expression still travels."""
        if not self.match:
            return self
        options = _RoutedOptions(self.key, self.priority, self.latest, self.refuse, "", self.clusters, self.reply_ms)
        options.applied_match = self.match
        options.refused_by = self.refused_by
        options.on_reply = self.on_reply
        return options

    def add_to(self, meta: dict[int, Any] | None) -> dict[int, Any] | None:
        """Return `meta` with the options that the receiver needs."""
        if self.refused_by:
            meta = {**(meta or {}), int(MetaKey.REFUSED_BY): self.refused_by}
        # `latest` needs no test here, because it implies a key.
        if self.key is None and not self.priority and not self.clusters and not self.reply_ms and not self.match:
            return meta
        meta = {} if meta is None else meta
        if self.key is not None:
            meta[int(MetaKey.PARTITION_KEY)] = self.key
        if self.latest:
            meta[int(MetaKey.LATEST)] = self.latest
        if self.priority:
            meta[int(MetaKey.PRIORITY)] = self.priority
        if self.clusters:
            meta |= self.crossing()
        if self.reply_ms:
            meta[int(MetaKey.REPLY_MS)] = self.reply_ms
        if self.match:
            meta[int(MetaKey.MATCH)] = self.match
        return meta


class ForwardOptions(SendOptions):
    """The options of a call that a node forwards. The original caller has counted the call, so this node does not."""

    __slots__ = ()
    is_counted = False


class _RoutedOptions(SendOptions):
    """Options whose match has chosen the node already."""

    __slots__ = ("applied_match",)
    applied_match: str

    def add_to(self, meta: dict[int, Any] | None) -> dict[int, Any] | None:
        return {**(super().add_to(meta) or {}), int(MetaKey.MATCH): self.applied_match}


class _OptionsWithId(SendOptions):
    """Options with an `id` of their own. `SendOptions` has no slot for one, only the class default None."""

    __slots__ = ("id",)


def options_from_wire(meta: dict[int, Any] | None) -> SendOptions | None:
    """Return the send options in a forwarded message's `meta`, or None if it has none or they are invalid."""
    if not meta or _FORWARDED.isdisjoint(meta):
        return None
    try:
        options = SendOptions(
            meta.get(MetaKey.PARTITION_KEY),
            meta.get(MetaKey.PRIORITY, 0),
            latest=meta.get(MetaKey.LATEST, ""),
            match=match if isinstance(match := meta.get(MetaKey.MATCH), str) else "",
            clusters=clusters_of(meta),
            reply_ms=reply_ms_of(meta),
        )
    except BadRequest:
        return None
    if options.clusters:
        options.served = clusters_of(meta, MetaKey.SERVED)
        options.event_id = event_id_of(meta)
    options.refused_by = refusers_of(meta)
    return options


def key_of(meta: Mapping[int, Any] | None) -> Key | None:
    """Return a message's partition key, or None if `meta` holds no valid key."""
    key = meta.get(MetaKey.PARTITION_KEY) if meta else None
    return key if key is not None and _is_key(key) else None


def event_id_of(meta: Mapping[int, Any] | None) -> str:
    """Return the id that an event keeps from cluster to cluster, or empty text if `meta` holds no valid one."""
    id = meta.get(MetaKey.EVENT_ID) if meta else None
    return id if isinstance(id, str) and _is_key(id) else ""


def reply_ms_of(meta: Mapping[int, Any] | None) -> int:
    """Return the milliseconds that a stream's caller waits for a single reply; 0 if `meta` has no valid value."""
    value = None if meta is None else meta.get(MetaKey.REPLY_MS)
    return value if type(value) is int and value > 0 else 0


def clusters_of(meta: Mapping[int, Any] | None, field: MetaKey = MetaKey.CLUSTERS) -> tuple[str, ...]:
    """Return the names of clusters in a meta field: by default, those that the message has passed through."""
    names = None if meta is None else meta.get(field)
    if not isinstance(names, list | tuple):
        return ()
    return tuple(name for name in names[:_CLUSTERS_MAX] if isinstance(name, str))


def node_of_key(key: Key, nodes: Sequence[str]) -> str:
    """Return the node that owns a key among `nodes`, by rendezvous hashing.

    When a node leaves, only its keys move. When a node joins, only the keys that it takes over move.
    """
    return nodes[0] if len(nodes) == 1 else max(nodes, key=rank_by(key))


def rank_by(key: Key) -> Callable[[str], bytes]:
    """Return a node's rendezvous score for a key. The node with the highest score owns the key."""
    packed = key.encode() if isinstance(key, str) else key
    return lambda node: blake3.blake3(packed + node.encode()).digest(length=8)


def _is_key(key: object) -> bool:
    try:
        packed = key.encode() if isinstance(key, str) else key
    except UnicodeEncodeError:  # half of a surrogate pair
        return False
    return isinstance(packed, bytes) and 0 < len(packed) <= KEY_BYTES_MAX


NO_OPTIONS: Final = SendOptions()  # for a message without options that must still choose a lane
