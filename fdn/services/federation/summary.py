"""The summary of services that a cluster exports, and the rules for importing it. Wire format: spec 0001, section 4.20.

Routes cannot loop. A re-exported service lists the clusters that a call passes, so no cluster imports a route through
itself. Each forwarded message also lists where it has been (`may_pass`), which covers the time in which summaries are
out of date.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

import blake3
import msgspec

from fdn.errors import Denied, NotFound
from fdn.messages.offers import Beyond, Offer
from fdn.messages.subjects import Patterns
from fdn.settings.federation import FederationSettings

__all__ = (
    "CLUSTERS_MAX",
    "EXPORTS",
    "GATES",
    "Exported",
    "Filter",
    "Summary",
    "SummaryRequest",
    "exported",
    "imported",
    "may_pass",
    "summary",
)

EXPORTS: Final = "fdn.federation.exports"
GATES: Final = "federation."  # what such names begin with is between two clusters: see `gate`
CLUSTERS_MAX: Final = 8  # that a call passes, the first and the last included
_SERVICES_MAX: Final = 2000  # in one summary, on either side


class SummaryRequest(msgspec.Struct, frozen=True):
    """The question.

    Attributes:
        cluster: Name of the cluster that asks.
        digest: Of the summary that it has; empty for none.
    """

    cluster: str
    digest: str = ""


class Exported(msgspec.Struct, frozen=True, omit_defaults=True):
    """One service.

    Attributes:
        name: Its name in the exporting cluster.
        methods: Those that may be called; empty for a plain function.
        version: The highest, if several are offered.
        capabilities: Of all that offer it.
        labels: The labels that all its instances have.
        idempotent: The methods that all its instances declare idempotent; its own name for a plain function.
        clusters: Behind the one that tells of it, the nearest first; empty for its own.
    """

    name: str
    methods: tuple[str, ...] = ()
    version: str = ""
    capabilities: tuple[str, ...] = ()
    labels: dict[str, str] = {}
    idempotent: tuple[str, ...] = ()
    clusters: tuple[str, ...] = ()


class Summary(msgspec.Struct, frozen=True):
    """The answer.

    Attributes:
        digest: Of `services`.
        services: Sorted by name; None if they are what the requester has.
        left_off: How many were too many.
        takes: Whether the responder wants to use the requester's services, and cannot dial the requester.
    """

    digest: str
    services: tuple[Exported, ...] | None
    left_off: int = 0
    takes: bool = False


class Filter:
    """Lets through what a list of names and patterns means."""

    def __init__(self, patterns: Iterable[str]) -> None:
        self._patterns: Patterns[bool] = Patterns()
        for pattern in patterns:
            self._patterns.add(pattern, True)

    def methods(self, name: str, methods: Sequence[str]) -> tuple[str, ...] | None:
        """Those of a service that may pass; None if nothing of it may."""
        if self._patterns.matching(name):
            return tuple(methods)
        passing = tuple(method for method in methods if self._patterns.matching(f"{name}.{method}"))
        return passing or None

    def allows(self, target: str) -> bool:
        """Whether this may be called; a target that names a node is none of another cluster's business."""
        service, _, method = target.rpartition(".")
        if "@" in target:
            return False
        return self.methods(target, ()) is not None or self.methods(service, (method,)) is not None


def exported(offers: Iterable[Offer], link: FederationSettings, requester: str) -> list[Exported]:
    """What a link lets the other cluster know of.

    Args:
        offers: Of all members that take work.
        requester: The other cluster's name.
    """
    allowed = Filter(link.exports)
    found: dict[str, Exported] = {}
    for offer in offers:
        clusters = _on_offer(offer.beyond, requester)
        methods = None if clusters is None else allowed.methods(offer.name, offer.methods)
        if clusters is None or methods is None or offer.name.startswith(GATES):
            continue
        one = Exported(
            offer.name,
            methods,
            offer.version,
            tuple(sorted(offer.capabilities)),
            dict(sorted(offer.labels.items())),
            tuple(sorted({*offer.idempotent} & {*methods, offer.name})),
            clusters,
        )
        held = found.get(offer.name)
        if held is None or len(clusters) < len(held.clusters):
            found[offer.name] = one
        elif len(clusters) == len(held.clusters):
            found[offer.name] = _joined(held, one)
    return [found[name] for name in sorted(found)]


def _on_offer(beyond: Beyond | None, requester: str) -> tuple[str, ...] | None:
    """The clusters behind ours; None if the requester is not to be told."""
    if beyond is None:
        return ()
    if not beyond.transit or beyond.cut or requester in beyond.clusters or len(beyond.clusters) + 2 > CLUSTERS_MAX:
        return None
    return beyond.clusters


def _joined(one: Exported, other: Exported) -> Exported:
    return Exported(
        one.name,
        tuple(sorted({*one.methods, *other.methods})),
        max(one.version, other.version),
        tuple(sorted({*one.capabilities, *other.capabilities})),
        {name: value for name, value in one.labels.items() if other.labels.get(name) == value},
        tuple(each for each in one.idempotent if each in other.idempotent),
        min(one.clusters, other.clusters),
    )


def summary(services: Sequence[Exported], known: str, takes: bool = False) -> Summary:
    """Return the answer for a requester that holds the summary with the digest `known`."""
    told = tuple(services[:_SERVICES_MAX])
    digest = blake3.blake3(msgspec.msgpack.encode(told)).hexdigest(length=8)
    return Summary(digest, None if digest == known else told, len(services) - len(told), takes)


def imported(
    services: Iterable[Exported], link: FederationSettings, name: str, cluster: str
) -> Iterator[tuple[Offer, str]]:
    """Return the services of a summary that a gateway offers here, each with its remote name.

    Args:
        name: The link's.
        cluster: Our own name.
    """
    wanted = Filter(link.imports)
    nearest = link.cluster or name
    for service, _ in zip(services, range(_SERVICES_MAX), strict=False):
        methods = wanted.methods(service.name, service.methods)
        if methods is None or cluster in service.clusters or len(service.clusters) + 2 > CLUSTERS_MAX:
            continue
        beyond = Beyond((nearest, *service.clusters), link.transit)
        here = service.name if link.same_names else f"{name}.{service.name}"
        offer = Offer(
            here,
            methods,
            service.version,
            service.capabilities,
            labels=service.labels,
            beyond=beyond,
            idempotent=tuple(here if each == service.name else each for each in service.idempotent),
        )
        yield offer, service.name


def may_pass(came_through: Sequence[str], link: FederationSettings, name: str, what: str) -> None:
    """Whether a call or an event may go on over a link.

    Args:
        came_through: The clusters behind it.
        name: The link's.
        what: For errors.

    Raises:
        NotFound: It has been there: all of them take another for the one that has it.
        Denied: It comes from another cluster, and this link is not for transit.
    """
    if not came_through:
        return
    if (link.cluster or name) in came_through or len(came_through) + 1 >= CLUSTERS_MAX:
        raise NotFound(
            f"no cluster offers {what} any more: asked {', '.join(came_through)}",
            hint="`fdn federation ls` shows links",
        )
    if not link.transit:
        raise Denied(
            f"{what} from cluster {came_through[0]} may not go on over the link {name}",
            hint=f"set federation.{name}.transit on its gateways to allow it",
        )


def by_cluster(links: Mapping[str, FederationSettings], cluster: str) -> FederationSettings | None:
    """The link to this cluster, whatever it is called here."""
    return next((link for name, link in links.items() if (link.cluster or name) == cluster), None)
