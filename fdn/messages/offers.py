"""The offers record: the services that one node offers, and the events that it subscribes to.

Each node gossips its offers whole, in its one versioned record.
"""

import functools
from typing import Final

import msgspec

__all__ = (
    "FULL_GROUP_SUFFIX",
    "INSTANCE_FIELDS",
    "OWN_HANDLER",
    "Beyond",
    "ClientOffer",
    "Interest",
    "Offer",
    "Offers",
    "Subscriber",
    "Variant",
    "cut_marker",
    "decode_interest",
    "decode_offer",
    "decode_offers",
    "decode_services",
    "encode_offers",
    "sections",
    "split_interests",
    "split_offers",
)


FULL_GROUP_SUFFIX: Final = ".zmq-full"  # of the queue group in which a bridge only signals back-pressure
_CUT_PENALTY: Final = 1000  # added to the distance of a route whose link is down, so that it ranks last


class Beyond(msgspec.Struct, frozen=True, omit_defaults=True):
    """The route through a gateway to a service of another cluster.

    Attributes:
        clusters: Names of the clusters that a call goes to, the nearest first.
        transit: Whether calls from third clusters may use this route.
        cut: Whether the gateway's link is down.
    """

    clusters: tuple[str, ...]
    transit: bool = False
    cut: bool = False

    @property
    def distance(self) -> int:
        """The rank of this route. Callers prefer the lowest rank."""
        return len(self.clusters) + (_CUT_PENALTY if self.cut else 0)


class Variant(msgspec.Struct, frozen=True, omit_defaults=True, order=True):
    """The version and the capabilities of one instance behind an offer.

    Attributes:
        version: The version of the service.
        capabilities: Capabilities that callers can select with `match`.
    """

    version: str = ""
    capabilities: tuple[str, ...] = ()


class ClientOffer(msgspec.Struct, frozen=True, array_like=True):
    """One serving client in its node's offer. It is an array on the wire, because a record may hold thousands.

    Attributes:
        id: The client's id. It is empty for the node's own handler, if that serves beside clients.
        name: The client's name.
        concurrency: The number of calls that it runs at once; 0 if it sets no bound.
        version: The version of its service.
        capabilities: Capabilities that callers can select with `match`.
        methods: The method names; empty for a function.
        idempotent: The names of the idempotent handlers.
        labels: Labels that callers can select with `match`.
        weight: The load balancing weight, from 1 to 1000.
        ready: Whether it accepts work.
        health: `passing`, `warning` or `critical`.
        note: A human-readable reason for the health.
        endpoint: Its own `host:port` for consumers outside fdn, or empty.
        load: 0 idle to 10 full.
        keeps_keys: Whether it is critical only for the moment, so that the messages of its keys wait for it.
    """

    id: str
    name: str = ""
    concurrency: int = 0
    version: str = ""
    capabilities: tuple[str, ...] = ()
    methods: tuple[str, ...] = ()
    idempotent: tuple[str, ...] = ()
    labels: dict[str, str] = {}
    weight: int = 1
    ready: bool = True
    health: str = "passing"
    note: str = ""
    endpoint: str = ""
    load: int = 0
    keeps_keys: bool = False


OWN_HANDLER: Final = ClientOffer("")  # in a declared offer, the place of the node's own handler among its clients


class Offer(msgspec.Struct, frozen=True, omit_defaults=True):
    """One service, as its node gossips it.

    Attributes:
        name: The service's dotted name.
        methods: The method names; empty for a function or an external service.
        version: The version of the service.
        capabilities: Capabilities that callers can select with `match`.
        labels: Labels that callers can select with `match`.
        weight: The load balancing weight, from 1 to 1000.
        health: `passing`, `warning` or `critical`.
        load: 0 idle to 10 full.
        endpoint: The service's own `host:port` for consumers outside fdn, or empty.
        ready: Whether the instance accepts work. It is false while the instance starts, drains or is held.
        external: Whether the service runs outside fdn, and cannot be called through it.
        revision: The node's change count at this offer's last change.
        note: A human-readable reason for the health.
        beyond: The route to a federated service, or None. Instances in the local cluster take precedence.
        idempotent: The names of the idempotent handlers.
        variants: The versions and capabilities of the instances behind this offer, if they differ.
        clients: The instances, if clients serve the name. The other fields then summarise them, for members that
            route by node. An offer without clients is one instance.
    """

    name: str
    methods: tuple[str, ...] = ()
    version: str = ""
    capabilities: tuple[str, ...] = ()
    labels: dict[str, str] = {}
    weight: int = 1
    health: str = "passing"
    load: int = 0
    endpoint: str = ""
    ready: bool = True
    external: bool = False
    revision: int = 0
    note: str = ""
    beyond: Beyond | None = None
    idempotent: tuple[str, ...] = ()
    variants: tuple[Variant, ...] = ()
    clients: tuple[ClientOffer, ...] = ()

    def of(self, client: ClientOffer) -> "Offer":
        """Return the offer of one of the instances alone."""
        return Offer(self.name, **{field: getattr(client, field) for field in INSTANCE_FIELDS})


# The fields that each instance of an offer has for itself.
INSTANCE_FIELDS: Final = tuple(it for it in ClientOffer.__struct_fields__[2:] if it in Offer.__struct_fields__)


class Subscriber(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One subscription behind an `Interest`.

    Attributes:
        id: For a client, a name that is the same at every node. For the node itself, it is empty or `#NUMBER`.
        epoch: The epoch of the client's connection, so that its newest one counts. It is 0 for the node itself.
        blocked: Whether the client of a group member is blocked, so that other members go first.
        moved: Whether the client still reads its former node's backlog, so that publishers need not send it again.
        is_mute: Whether the client of a group member cannot report handled events, because it lacks that feature.
    """

    id: str = ""
    epoch: int = 0
    blocked: bool = False
    moved: bool = False
    is_mute: bool = False


class Interest(msgspec.Struct, frozen=True, omit_defaults=True, gc=False, cache_hash=True):
    """One subscription on the node, as the node gossips it.

    Attributes:
        pattern: Subject, or pattern with `*` and `>`.
        queue: The queue group, one member of which gets each event; empty for a subscriber that gets all.
        moving: Whether a client subscribes, and still has to move from this draining node to another one.
        blocked: Whether all members of the queue group on the node are blocked clients, so that other nodes go first.
        latest: Whether all these subscriptions have `latest=True` and no group, so that a publisher may conflate.
        members: The group's members on the node, or the clients that at-least-once events follow. Empty stands for one
            subscription of the node itself.
        lost: Whether the members' connection has ended, so that publishers only keep their at-least-once events.
    """

    pattern: str
    queue: str = ""
    moving: bool = False
    blocked: bool = False
    latest: bool = False
    members: tuple[Subscriber, ...] = ()
    lost: bool = False


class Offers(msgspec.Struct, frozen=True, omit_defaults=True):
    """All services of one node, sorted by name, and its interests, sorted.

    Attributes:
        services: The services that may be called.
        aside: The services that must not be called: external ones, and those that are not ready. They have a field of
            their own because versions before the registry call everything in `services`.
        moving: The names of the services whose clients still have to move from this draining node to another one.
    """

    services: tuple[Offer, ...] = ()
    interests: tuple[Interest, ...] = ()
    aside: tuple[Offer, ...] = ()
    moving: tuple[str, ...] = ()


class _Sections(msgspec.Struct):
    """The record with each list still encoded."""

    services: msgspec.Raw = msgspec.Raw()
    interests: msgspec.Raw = msgspec.Raw()
    aside: msgspec.Raw = msgspec.Raw()


class _Services(msgspec.Struct):
    """The record without its interests."""

    services: tuple[Offer, ...] = ()
    aside: tuple[Offer, ...] = ()
    moving: tuple[str, ...] = ()


class _EncodedServices(msgspec.Struct):
    """The record with each service still encoded."""

    services: tuple[msgspec.Raw, ...] = ()
    aside: tuple[msgspec.Raw, ...] = ()


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Offers)
_sections_decoder = msgspec.msgpack.Decoder(_Sections)
_without_interests_decoder = msgspec.msgpack.Decoder(_Services)
_list_decoder = msgspec.msgpack.Decoder(list[msgspec.Raw])
_interest_decoder = msgspec.msgpack.Decoder(Interest)
_services_decoder = msgspec.msgpack.Decoder(_EncodedServices)
_offer_decoder = msgspec.msgpack.Decoder(Offer)
_NOTHING = Offers()
_DECODED_MAX: Final = 16  # each new subject or load makes a new record, and nothing reads the former record again


def cut_marker(link: str) -> str:
    """Return the name that a gateway offers for a cut link whose services it does not know."""
    return f"federation.{link}"


def encode_offers(offers: Offers) -> bytes:
    """Encode an offers record. Equal offers give equal bytes."""
    return _encoder.encode(offers)


@functools.lru_cache(_DECODED_MAX)
def decode_offers(encoded: bytes) -> Offers:
    """Decode an offers record. Return empty offers if it is unreadable, such as one from another version."""
    try:
        return _decoder.decode(encoded)
    except ValueError, RecursionError:
        return _NOTHING


@functools.lru_cache(_DECODED_MAX)
def decode_services(encoded: bytes) -> Offers:
    """Do `decode_offers`, but skip the interests, of which a record may have thousands."""
    try:
        found = _without_interests_decoder.decode(encoded)
    except ValueError, RecursionError:
        return _NOTHING
    return Offers(found.services, aside=found.aside, moving=found.moving)


@functools.lru_cache(16)  # the registry and events both call this, for a record and for its predecessor
def sections(encoded: bytes) -> tuple[bytes, bytes]:
    """Return the encoded services and the encoded interests of a record, to see cheaply which of the two changed."""
    try:
        found = _sections_decoder.decode(encoded)
    except ValueError, RecursionError:
        return b"", b""
    return bytes(found.services) + bytes(found.aside), bytes(found.interests)


@functools.lru_cache(8)  # a record is compared with its predecessor
def split_interests(encoded: bytes) -> tuple[bytes, ...]:
    """Return each interest in the second result of `sections`, still encoded, so that a reader skips the known ones."""
    try:
        return tuple(map(bytes, _list_decoder.decode(encoded)))
    except ValueError, RecursionError:
        return ()


def decode_interest(encoded: bytes) -> Interest | None:
    """Decode one result of `split_interests`. Return None if it is unreadable."""
    try:
        return _interest_decoder.decode(encoded)
    except ValueError, RecursionError:
        return None


def split_offers(encoded: bytes) -> list[bytes]:
    """Return each service of a record, still encoded, so that a reader can skip unchanged ones.

    The services in `aside` are included.
    """
    try:
        parts = _services_decoder.decode(encoded)
    except ValueError, RecursionError:
        return []
    return [bytes(part) for part in (*parts.services, *parts.aside)]


def decode_offer(encoded: bytes) -> Offer | None:
    """Decode one result of `split_offers`. Return None if it is unreadable."""
    try:
        return _offer_decoder.decode(encoded)
    except ValueError, RecursionError:
        return None
