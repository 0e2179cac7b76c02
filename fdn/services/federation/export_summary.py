"""The summary of services that a cluster exports, and the rules for importing and forwarding them.

Routing is path-vector, as in BGP, so routes cannot loop. A re-exported service lists the clusters that a call passes,
and no cluster imports a route through itself. Each forwarded message also lists the clusters that it has visited
(`check_hop`), which covers the time in which summaries are out of date.

An *offer* is a member's announcement of one service. Its `beyond` is the route to an imported service, and None for a
local one. `transit` allows third clusters to use that route, and `cut` says that its link is down.

Wire format: spec 0002, section 4.20.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

import blake3
import msgspec

from fdn.errors import Denied, NotFound
from fdn.messages.offers import Beyond, Offer, Variant
from fdn.messages.subject_matching import PatternTrie
from fdn.registry.versions import version_key
from fdn.settings.federation import FederationSettings

__all__ = (
    "CLUSTERS_MAX",
    "EXPORTS",
    "GATE_PREFIX",
    "ExportSummary",
    "ExportedService",
    "ServiceFilter",
    "SummaryRequest",
    "check_hop",
    "exported",
    "imported",
    "summary",
)

EXPORTS: Final = "fdn.federation.exports"
GATE_PREFIX: Final = "federation."  # the prefix of the reverse tunnels' services, which are never exported
CLUSTERS_MAX: Final = 8  # clusters on the path of one call, including the first and the last
_VARIANTS_MAX: Final = 16  # of one service; the gateway's record must hold them
_SERVICES_MAX: Final = 2000  # services in one summary, when sending and when receiving


class SummaryRequest(msgspec.Struct, frozen=True):
    """A gateway's poll for the services that a cluster exports.

    Attributes:
        cluster: The name of the requesting cluster.
        digest: The digest of the summary that the requester has; empty for none.
    """

    cluster: str
    digest: str = ""


class ExportedService(msgspec.Struct, frozen=True, omit_defaults=True):
    """One exported service, merged over its instances.

    Attributes:
        name: Its name in the exporting cluster.
        methods: The methods that may be called; empty for a plain function.
        version: The highest version among its instances.
        capabilities: The union of its instances' capabilities.
        labels: The labels that all its instances have.
        idempotent: The methods that all its instances declare idempotent; its own name for a plain function.
        clusters: For a re-exported service, the clusters beyond the exporting one, the nearest first. Else empty.
        variants: The versions and capabilities of its instances, if they differ.
    """

    name: str
    methods: tuple[str, ...] = ()
    version: str = ""
    capabilities: tuple[str, ...] = ()
    labels: dict[str, str] = {}
    idempotent: tuple[str, ...] = ()
    clusters: tuple[str, ...] = ()
    variants: tuple[Variant, ...] = ()


class ExportSummary(msgspec.Struct, frozen=True):
    """The reply to a `SummaryRequest`.

    Attributes:
        digest: The digest of the exported services.
        services: The exported services, sorted by name. None if the requester has them already.
        left_off: The number of services that exceeded the limit of one summary.
        takes: Whether the responder imports the requester's services and cannot dial it, so it needs a reverse tunnel.
    """

    digest: str
    services: tuple[ExportedService, ...] | None
    left_off: int = 0
    takes: bool = False


class ServiceFilter:
    """An allow list of services and methods, from the names and patterns in a link's `exports` or `imports`."""

    def __init__(self, patterns: Iterable[str]) -> None:
        self._patterns: PatternTrie[bool] = PatternTrie()
        for pattern in patterns:
            self._patterns.add(pattern, True)

    def methods(self, name: str, methods: Sequence[str]) -> tuple[str, ...] | None:
        """Return the allowed methods of a service, or None if nothing of the service is allowed."""
        # An empty tuple means allowed, as for a plain function, so callers must test for None.
        if self._patterns.matching(name):
            return tuple(methods)
        passing = tuple(method for method in methods if self._patterns.matching(f"{name}.{method}"))
        return passing or None

    def allows(self, target: str) -> bool:
        """Return whether a target may be called. Another cluster may never address a node with `@NODE`."""
        service, _, method = target.rpartition(".")
        if "@" in target:
            return False
        return self.methods(target, ()) is not None or self.methods(service, (method,)) is not None


def exported(offers: Iterable[Offer], link: FederationSettings, requester: str) -> list[ExportedService]:
    """Return the services that a link exports. If a service has several routes, the shortest one counts.

    Args:
        offers: The offers of all members that are serving.
        requester: The name of the requesting cluster.
    """
    allowed = ServiceFilter(link.exports)
    found: dict[str, ExportedService] = {}
    for offer in offers:
        clusters = _export_path(offer.beyond, requester)
        methods = None if clusters is None else allowed.methods(offer.name, offer.methods)
        if clusters is None or methods is None or offer.name.startswith(GATE_PREFIX):
            continue
        one = ExportedService(
            offer.name,
            methods,
            offer.version,
            tuple(sorted(offer.capabilities)),
            dict(sorted(offer.labels.items())),
            # a plain function lists its own name as idempotent
            tuple(sorted({*offer.idempotent} & {*methods, offer.name})),
            clusters,
            offer.variants,
        )
        existing = found.get(offer.name)
        if existing is None or len(clusters) < len(existing.clusters):
            found[offer.name] = one
        elif len(clusters) == len(existing.clusters):
            found[offer.name] = _merged(existing, one)
    return [found[name] for name in sorted(found)]


def _export_path(beyond: Beyond | None, requester: str) -> tuple[str, ...] | None:
    """Return the clusters between this one and an offered service, or None if it must not be re-exported."""
    if beyond is None:
        return ()
    # the 2 counts this cluster and the requester
    if not beyond.transit or beyond.cut or requester in beyond.clusters or len(beyond.clusters) + 2 > CLUSTERS_MAX:
        return None
    return beyond.clusters


def _merged(one: ExportedService, other: ExportedService) -> ExportedService:
    """Merge two instances of one service whose routes have the same length."""
    variants = {each for it in (one, other) for each in it.variants or [Variant(it.version, it.capabilities)]}
    return ExportedService(
        one.name,
        tuple(sorted({*one.methods, *other.methods})),
        # No version is the lowest. The text decides between equal versions, so that the digest stays the same.
        max(one.version, other.version, key=lambda it: (bool(it), version_key(it), it)),
        tuple(sorted({*one.capabilities, *other.capabilities})),
        {name: value for name, value in one.labels.items() if other.labels.get(name) == value},
        tuple(each for each in one.idempotent if each in other.idempotent),
        min(one.clusters, other.clusters),
        tuple(sorted(variants)) if len(variants) > 1 else (),
    )


def summary(services: Sequence[ExportedService], known: str, takes: bool = False) -> ExportSummary:
    """Return the reply for a requester that holds the summary with the digest `known`."""
    listed = tuple(services[:_SERVICES_MAX])
    digest = blake3.blake3(msgspec.msgpack.encode(listed)).hexdigest(length=8)
    return ExportSummary(digest, None if digest == known else listed, len(services) - len(listed), takes)


def imported(
    services: Iterable[ExportedService], link: FederationSettings, name: str, cluster: str
) -> Iterator[tuple[Offer, str]]:
    """Yield the offer and the remote name of each service that a gateway imports from a summary.

    Args:
        cluster: The name of this cluster.
    """
    wanted = ServiceFilter(link.imports)
    nearest = link.cluster or name
    # the `range` caps the number of services that a remote summary can bring
    for service, _ in zip(services, range(_SERVICES_MAX), strict=False):
        methods = wanted.methods(service.name, service.methods)
        # the 2 counts this cluster and the exporting one
        if methods is None or cluster in service.clusters or len(service.clusters) + 2 > CLUSTERS_MAX:
            continue
        beyond = Beyond((nearest, *service.clusters), link.transit)
        local_name = service.name if link.same_names else f"{name}.{service.name}"
        offer = Offer(
            local_name,
            methods,
            service.version,
            service.capabilities,
            labels=service.labels,
            beyond=beyond,
            idempotent=tuple(local_name if each == service.name else each for each in service.idempotent),
            variants=service.variants if len(service.variants) <= _VARIANTS_MAX else (),
        )
        yield offer, service.name


def check_hop(visited: Sequence[str], link: FederationSettings, name: str, what: str) -> None:
    """Raise unless a call or an event may be forwarded over a link.

    Args:
        visited: The clusters that the message has visited.
        what: The target or subject, for the error message.

    Raises:
        NotFound: The message has visited the link's cluster already, so the routes are stale, or its path is too long.
        Denied: The message comes from another cluster, and this link does not allow transit.
    """
    if not visited:
        return
    if (link.cluster or name) in visited or len(visited) + 1 >= CLUSTERS_MAX:
        raise NotFound(
            f"no cluster offers {what} any more: asked {', '.join(visited)}",
            hint="`fdn federation ls` shows links",
        )
    if not link.transit:
        raise Denied(
            f"{what} from cluster {visited[0]} may not go on over the link {name}",
            hint=f"set federation.{name}.transit on its gateways to allow it",
        )


def link_to_cluster(links: Mapping[str, FederationSettings], cluster: str) -> FederationSettings | None:
    """Return the settings of the link to `cluster`, whatever its local name is."""
    return next((link for name, link in links.items() if (link.cluster or name) == cluster), None)
