"""The routing table of calls: it indexes the services in each view of the cluster, and caches routes to them.

A *target* is a callable name: a function service, or one method of a service. A *route* holds the instances among which
its calls are balanced. Updates are incremental: a change of one member touches only that member's instances,
and the routes to them. Each kind of cached route has its own rule:

- A plain route, in `routes`, is rebuilt at once when a change `_affects_routes`.
- A route for `TARGET@INSTANCE`, also in `routes`, is dropped at such a change.
- A route with a match, in `_matching`, is dropped at any change of one of the target's instances.

`fdn.registry.announcer` may delay this node's own changes, to publish them together. Until then they are *unpublished*:
they override this node's record in each view, so that local callers see them at once.

A draining node gets no calls from other nodes. It still calls its own services where no other instance is ready,
because its running work could not finish otherwise. Those services are its *last resorts*.
"""

import operator
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.errors import BadRequest, Error, NotFound, Unreachable
from fdn.messages.offers import Offer, Offers, cut_marker, decode_offer, decode_services, sections, split_offers
from fdn.messages.route_directory import BalancingPolicy, Route
from fdn.registry.index import Change, InstanceIndex
from fdn.registry.instance import Instance, instances_of, targets_of, unavailable_reason, with_variant
from fdn.registry.query_cache import QueryCache
from fdn.registry.watching import Watches
from fdn.runtime.data.send_options import key_of, rank_by
from fdn.runtime.membership.view import EMPTY_VIEW, Member, NodeState, View
from fdn.transports.wire.envelope import MetaKey
from fdn.values.unfit_arguments import refusers_of

if TYPE_CHECKING:
    from fdn.registry.match_expressions import Match

__all__ = ("RegistryDirectory",)

_LIVING = ("alive", "suspect")
_routing_traits = operator.attrgetter(
    "is_well", "ready", "weight", "methods", "idempotent", "labels", "concurrency", "keeps_keys", "client_name"
)
_IDS_SHOWN_MAX: Final = 16
_MATCHES_MAX: Final = 1024  # most cached routes for match expressions


class RegistryDirectory:
    """Implements `fdn.messages.route_directory.Directory` on top of the registry's index.

    Attributes:
        index: All known instances. Callers only read it.
        queries: Finds instances by match expression.
        balance: Returns the picker among some instances of a target; None means round robin.
    """

    def __init__(self) -> None:
        self.index = InstanceIndex()
        self.queries = QueryCache(self.index)
        self.watches = Watches()
        self.routes: dict[str, Route] = {}
        self.balance: Callable[[str, Sequence[Instance]], BalancingPolicy | None] = lambda target, instances: None
        self._view = EMPTY_VIEW
        self._known: dict[str, dict[bytes, str]] = {}  # node id -> encoded offer -> its service
        self._pinned: dict[str, set[str]] = {}  # by target, the keys of its cached routes with an @
        self._matching: dict[str, dict[str, Route]] = {}  # cached routes, by target and match
        self._n_matching = 0
        # Counts the batches of index changes. Its only use is to vary the start of the round robin in `_make`.
        self._changes = 0
        # (node id, service) of this node's ready services, while it drains
        self._last_resorts: set[tuple[str, str]] = set()
        # by draining node, the services of its clients, which take calls until they are offered elsewhere
        self._moving: dict[str, set[str]] = {}
        self._unpublished: dict[str, dict[str, Offer | None]] = {}  # by node id and service: see `put_unpublished`

    def on_view(self, view: View) -> list[Change]:
        """Apply a new view of the cluster, and return the resulting changes of instances."""
        former, self._view = self._view, view
        changes: list[Change] = []
        for node in view.changed_since(former):
            if (member := view.members.get(node)) is None:
                if node in former.members:  # otherwise it is this node, whose offers are known before its first view
                    self._known.pop(node, None)
                    self._moving.pop(node, None)
                    changes += self.index.put(node, ())
                continue
            before, encoded, former_encoded = former.members.get(node), view.offers.get(node), former.offers.get(node)
            if member.state is NodeState.DRAINING or node in self._moving:
                self._note_drain(member, encoded)
            is_same_status = before is not None and _member_status(before) == _member_status(member)
            # Re-index the member only if its status or the services section of its record has changed.
            if not is_same_status or (encoded and sections(encoded)[0]) != (
                former_encoded and sections(former_encoded)[0]
            ):
                changes += self.index.put_services(node, self._changed_services(member, encoded, is_same_status))
        return self._propagate(changes)

    def _note_drain(self, member: Member, encoded: bytes | None) -> None:
        """Note which services of a draining member are a last resort."""
        offers = decode_services(encoded) if encoded and member.state is NodeState.DRAINING else Offers()
        if member.me:
            self._last_resorts = {(member.node, offer.name) for offer in offers.services}
        moving = set(offers.moving)
        if moving != self._moving.pop(member.node, set()):
            self.forget_routes()
        if moving:
            self._moving[member.node] = moving

    def put_unpublished(self, node: str, service: str, offer: Offer | None) -> list[Change]:
        """Apply a change of this node's own that its record does not have yet. None removes the service."""
        member = self._view.members[node]
        self._unpublished.setdefault(node, {})[service] = offer
        return self._propagate(self.index.put_services(node, {service: instances_of(member, offer) if offer else ()}))

    def forget_unpublished(self, node: str) -> None:
        """Make the next view replace all that `put_unpublished` applied, even if the record has not changed."""
        if newer := self._unpublished.pop(node, None):
            self._known[node] = {part: name for part, name in self._known.get(node, {}).items() if name not in newer}
            # Without this node's record in the remembered view, the next `on_view` sees a change and re-indexes the
            # node.
            others = {each: encoded for each, encoded in self._view.offers.items() if each != node}
            self._view = msgspec.structs.replace(self._view, offers=others)

    def _propagate(self, changes: list[Change]) -> list[Change]:
        """Apply changes of the index to the routes, the cached queries and the watches, and return them."""
        if changes:
            self._changes += 1
            touched: dict[str, bool] = {}  # targets, and whether the change affects routes without a match
            for change in changes:
                affects_routes = _affects_routes(change)
                for target in _targets_touched(change):
                    touched[target] = touched.get(target, False) or affects_routes
            for target, affects_routes in touched.items():
                self._renew(target, affects_routes)
            self.queries.on_changes(changes)
            self.watches.notify(changes)
        return changes

    def route(self, target: str) -> Route:
        """Return the route for a target, which may end in `@INSTANCE`; see `Directory`."""
        route = self.routes.get(target)
        if route is not None:
            return route
        if "@" in target:
            return self._route_to(target)
        route = self._route_among(target, self.index.serving(target))
        if route is None:
            raise self._none_ready(target)
        self.routes[target] = route
        return route

    def choices_on(self, node: str, target: str, meta: Mapping[int, Any] | None) -> list[str]:
        """Return the instances of a node that may take a message that has reached it; see `Directory`."""
        found, wanted = self._matching_on(node, target, meta and meta.get(MetaKey.MATCH))
        if refusers := refusers_of(meta):
            found = [it for it in found if it.id not in refusers]
        key = key_of(meta)
        found = _best(found, wanted, for_keys=key is not None) or found
        if key is not None and found:
            rank = rank_by(key)
            return [max(found, key=lambda it: rank(it.id)).client]
        return [it.client for it in found]

    def list_clients(self, node: str, request: Any) -> list[str]:
        """Serve `fdn.node.clients`, with which `call_all` of the last release finds the serving clients of a node."""
        if not isinstance(request, dict) or not isinstance(name := request.get("service"), str):
            raise BadRequest("expected the name of a service", hint="send a map with the key service")
        found = self._matching_on(node, name, request.get("match") or None)[0]
        return sorted(it.client for it in found) if any(it.client for it in found) else []

    def _matching_on(self, node: str, target: str, match: object) -> "tuple[list[Instance], Match | None]":
        """Return a node's instances of a target that satisfy a received match, and that match."""
        found = self.index.serving_on(node, target)
        if not isinstance(match, str):
            return found, None
        from fdn.registry.match_expressions import parse_match

        try:
            wanted = parse_match(match, is_routed=True)
        except BadRequest:
            return [], None
        return list(filter(wanted.test, found)), wanted

    def address_of(self, instance: str) -> str:
        member = self._view.members.get(instance)
        return instance if member is None else member.name

    def service_of(self, target: str) -> str:
        return self.index.service_of(target)

    def services_with(self, node: str, capability: str) -> set[str]:
        return {it.service for it in self.index.every() if it.node == node and capability in it.capabilities}

    def route_matching(self, target: str, match: str) -> Route:
        """Return the route over the instances that satisfy a match expression; see `Directory`."""
        routes = self._matching.get(target)
        route = None if routes is None else routes.get(match)
        if route is not None:
            return route
        from fdn.registry.match_expressions import parse_match

        wanted = parse_match(match)
        if "@" in target:
            raise BadRequest(f"{target!r} with match={match!r}", hint="pass either an instance or match=")
        offered = self.index.serving(target)
        matching = tuple(wanted.select(offered))
        route = self._route_among(target, matching, wanted)
        if route is None:
            raise self._no_match(target, match, matching) if _best(offered) else self._none_ready(target)
        if self._n_matching >= _MATCHES_MAX:
            self._matching.clear()
            self._n_matching = 0
        self._matching.setdefault(target, {})[match] = route
        self._n_matching += 1
        return route

    def is_draining(self, node: str) -> bool:
        member = self._view.members.get(node)
        return member is not None and member.state is NodeState.DRAINING

    def is_last_resort(self, instance: Instance) -> bool:
        """Return whether an instance on a draining node takes calls: this node's own, or that of a moving client."""
        return (instance.node, instance.service) in self._last_resorts or self._is_moving(instance)

    def _is_moving(self, instance: Instance) -> bool:
        return instance.service in self._moving.get(instance.node, ())

    def check_ready(self, target: str) -> None:
        """Raise if only this draining node's last resort could serve a target; see `Directory`."""
        offered = self.index.serving(target) if self._last_resorts else ()
        if offered and not _best(offered) and not any(map(self._is_moving, offered)):
            raise self._none_ready(target)

    def forget_routes(self) -> None:
        """Drop all cached routes, so that they are rebuilt with the current load balancing."""
        self.routes.clear()
        self._pinned.clear()
        self._matching.clear()
        self._n_matching = 0

    def offers(self) -> Mapping[str, tuple[Offer, ...]]:
        """Return the callable services of each live member, by node id."""
        offers = {node: decode_services(encoded).services for node, encoded in self._view.offers.items()}
        for node, newer in self._unpublished.items():
            merged = sorted(({offer.name: offer for offer in offers[node]} | newer).items())
            offers[node] = tuple(offer for _, offer in merged if offer and offer.ready and not offer.external)
        return offers

    def _changed_services(
        self, member: Member, encoded: bytes | None, is_same_status: bool
    ) -> dict[str, list[Instance]]:
        """Return the instances of a member's changed services. An unchanged offer is not decoded again."""
        known = self._known.get(member.node, {}) if is_same_status else {}
        self._known[member.node] = now = {}
        changed: dict[str, list[Instance]] = {}
        if encoded is not None and member.status in _LIVING:
            for part in split_offers(encoded):
                if part in known:
                    now[part] = known[part]
                elif (offer := decode_offer(part)) is not None:  # else of another version; the others still count
                    now[part] = offer.name
                    changed[offer.name] = instances_of(member, offer)
            for service, newer in self._unpublished.get(member.node, {}).items():
                changed[service] = instances_of(member, newer) if newer else []
        offered = {*now.values(), *changed}
        return changed | {it: [] for it in self.index.services_of(member.node) if it not in offered}

    def _renew(self, target: str, affects_routes: bool) -> None:
        """Rebuild a route whose instances have changed, in place, so that the hot path finds the new one."""
        # Routes with a match are always dropped, because a match can test any field, even the load.
        self._n_matching -= len(self._matching.pop(target, ()))
        for pinned in self._pinned.pop(target, ()) if affects_routes else ():
            del self.routes[pinned]
        if affects_routes and target in self.routes:
            if route := self._route_among(target, self.index.serving(target)):
                self.routes[target] = route
            else:
                del self.routes[target]

    def _route_among(self, target: str, offered: tuple[Instance, ...], match: "Match | None" = None) -> Route | None:
        """Return the route to the best of the nearest ready instances, or else to the last resorts, or None.

        A healthy gateway to a farther cluster replaces the nearest instances while all are unhealthy. Otherwise it is
        their fallback. An actor's calls never go farther, because its state is in the nearest cluster.
        """
        ready = [it for it in offered if it.ready]
        distance = min(map(_distance, ready), default=0)
        nearest = [it for it in ready if _distance(it) == distance]
        if not (best := _best(nearest, match) or list(filter(self.is_last_resort, offered))):
            return None
        moving = [it for it in offered if not it.ready and not distance and self._is_moving(it)]
        route = self._make(target, best, _best(nearest + moving, match, for_keys=True))
        farther = tuple(it for it in ready if _distance(it) > distance and it.is_well)
        if not farther or any("actor" in it.capabilities for it in nearest):
            return route
        detour = self._route_among(target, farther, match)
        if detour is None or any(it.is_well for it in nearest):
            route.fallback = detour
            return route
        detour.for_imported = route  # the detour may lead back to the cluster that has sent the message
        return detour

    def _make(self, target: str, instances: Sequence[Instance], key_owners: Sequence[Instance] = ()) -> Route:
        every = (*instances, *key_owners)
        hosts = {it.id: it.node for it in every} if any(it.client for it in every) else {}
        # Start the round robin at another position after each change, so that the first instance is not favoured.
        first = self._changes % len(instances)
        route = Route(target, [it.id for it in instances], first, self.balance(target, instances), hosts)
        route.is_well = any(it.is_well or self.is_last_resort(it) for it in instances)
        route.is_actor = all("actor" in it.capabilities for it in self.index.serving_by_id(target).values())
        return route

    def _route_to(self, pinned: str) -> Route:
        """Return the route for `TARGET@NAME` or `TARGET@@ID`. A node's name means its own handler, if it has one."""
        target, _, name = pinned.partition("@")
        is_chosen, name = name.startswith("@"), name.removeprefix("@")
        serving = self.index.serving_by_id(target)
        member = None if name in serving and serving[name].client else self._view.named(name)
        node = "" if member is None else member.node
        if (exact := serving.get(node or name)) is not None:
            found = [exact]
        elif there := [it for it in serving.values() if it.node == node]:
            found = _best(there) or there
        elif (exact := self._client_named(target, name)) is not None:
            found = [exact]
        else:
            route = Route(target, [self._living(member, target, name)])
            route.is_pinned = not is_chosen
            route.marks_casts = route.is_pinned and not target.startswith("fdn.")  # so that a cast comes back
            return route  # that node replies with the error; caching such routes would be unbounded
        route = self.routes[pinned] = self._make(target, found)
        self._pinned.setdefault(target, set()).add(pinned)
        if exact is not None and (exact.client or len(self.index.serving_on(exact.node, target)) > 1):
            route.hosts, route.marks_calls = {exact.id: exact.node}, True
            route.marks_casts = route.is_exact = not is_chosen
        route.is_pinned = not (is_chosen or route.is_exact)
        return route

    def _client_named(self, target: str, name: str) -> Instance | None:
        named = [it for it in self.index.serving(target) if it.client and it.client_name == name]
        if len(named := [it for it in named if it.ready] or named) > 1:
            raise BadRequest(
                f"{len(named)} clients named {name!r} serve {target!r}",
                hint=f"append one of their ids: {', '.join(it.client for it in named[:_IDS_SHOWN_MAX])}",
            )
        return named[0] if named else None

    @staticmethod
    def _living(member: Member | None, target: str, name: str) -> str:
        """Return the id of the member that a target names, or raise."""
        if member is None:
            raise NotFound(
                f"no member is named {name!r}, and no such client serves {target!r}",
                hint="`fdn members` and `fdn clients` list them",
            )
        if member.status not in _LIVING:
            raise Unreachable(
                f"node {name!r} is {member.status}: {member.reason}", hint="omit @NODE to call another instance"
            )
        return member.node

    def _no_match(self, target: str, match: str, matching: Sequence[Instance]) -> NotFound:
        if matching:
            # This is no `Unreachable`, because programs catch `NotFound` to fall back to another instance.
            return NotFound(
                f"no instance of {target!r} that matches {match!r} takes calls now ({_reasons(matching)})",
                hint=f"try again; `fdn why {matching[0].service}` shows each",
                unoffered=target,
            )
        offered = self.index.serving(target)
        offered = tuple(each for it in offered for each in [with_variant(it, one) for one in it.variants] or [it])
        can = sorted({word for instance in offered for word in (*instance.capabilities, *_pairs(instance))})
        return NotFound(
            f"none of the {len(offered)} that offer {target!r} matches {match!r}",
            hint=f"they have {', '.join(can[:12])}" if can else "they have neither capabilities nor labels",
            unoffered=target,
        )

    def _not_found(self, target: str) -> NotFound:
        if markers := self.index.serving(cut_marker(link := target.partition(".")[0])):
            return NotFound(
                f"no node offers {target!r}: {unavailable_reason(markers[0])}",
                hint="the gateway keeps redialling the link; `fdn federation ls` shows its state",
                unoffered=target,
                link=link,
            )
        close = self.index.hints.closest(target)
        service = target.rpartition(".")[0]
        siblings = self.index.hints.starting_with(f"{service}.", 8)
        if target.startswith("fdn."):
            hint = "send system requests on the coordination channel"
        elif close:
            hint = f"did you mean {close!r}?"
        elif siblings:
            hint = f"{service!r} has {', '.join(siblings)}"
        else:
            hint = "`fdn service ls` shows what is offered"
        return NotFound(f"no node offers {target!r}", hint=hint, unoffered=target)

    def _none_ready(self, target: str) -> Error:
        """Return the error for a target without a ready instance."""
        offered = self.index.serving(target)
        if not offered:
            return self._not_found(target)
        return Unreachable(
            f"none of the {len(offered)} that offer {target!r} takes calls now ({_reasons(offered)})",
            hint=f"try again; `fdn why {offered[0].service}` shows each",
        )


def _reasons(unavailable: Sequence[Instance]) -> str:
    return "; ".join(f"{it.client or it.node_name}: {unavailable_reason(it)}" for it in unavailable[:3])


def _member_status(member: Member) -> tuple[object, ...]:
    """Return the fields of a member that its instances depend on."""
    return member.status, member.state, member.name, member.generation, member.tags


def _targets_touched(change: Change) -> set[str]:
    return {target for instance in (change.before, change.after) if instance for target in targets_of(instance)}


def _affects_routes(change: Change) -> bool:
    """Return whether a change can affect the routes without a match. Load, which changes most often, cannot."""
    before, after = change.before, change.after
    if before is None or after is None:
        return True
    return _routing_traits(before) != _routing_traits(after)


def _pairs(instance: Instance) -> list[str]:
    pairs = [f"{name}={value}" for name, value in {**instance.node_tags, **instance.labels}.items()]
    return [*pairs, f"version={instance.version}"] if instance.version else pairs


def _best(instances: Sequence[Instance], match: "Match | None" = None, *, for_keys: bool = False) -> list[Instance]:
    """Return the best ready instances: the healthy ones, if any, and then by `match`'s preferences."""
    ready = [instance for instance in instances if instance.ready or (for_keys and instance.keeps_keys)]
    found = [instance for instance in ready if instance.is_well or (for_keys and instance.keeps_keys)] or ready
    if match is not None and match.has_preferences and found:
        most = max(map(match.score, found))
        found = [instance for instance in found if match.score(instance) == most]
    return found


def _distance(instance: Instance) -> int:
    # `beyond` is set for a service of another cluster, which a gateway offers here.
    return 0 if instance.beyond is None else instance.beyond.distance
