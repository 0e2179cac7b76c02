"""The publisher's routing table: the nodes that subscribe to each subject.

An *interest* is a subscribed pattern with its queue group. Each member gossips its interests in its offer, so a lookup
needs no network request. Routes are cached for up to `_ROUTES_MAX` subjects, and any change of the interests clears the
cache.

An *absent* member is wedged or silent. It keeps its interests, but routes list it apart.
"""

import itertools
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from fdn.errors import Error
from fdn.events.silent_members import Silence
from fdn.messages.offers import FULL_GROUP_SUFFIX, Interest, decode_interests, sections
from fdn.messages.route_directory import BalancingPolicy
from fdn.messages.subject_matching import PatternTrie, is_pattern
from fdn.runtime.data.send_options import rank_by
from fdn.runtime.membership.view import EMPTY_VIEW, Member, NodeState, View

__all__ = ("LINK_GROUP_PREFIX", "MISSED_EVENTS", "Interests", "QueueGroup", "SubjectRoute", "VacantGroups")

MISSED_EVENTS: Final = "fdn.missed"  # the core protocol that tells a member how many events each interest has lost
LINK_GROUP_PREFIX: Final = "fdn.federation."  # of the queue group of the gateways that link to another cluster
_ROUTES_MAX: Final = 4096
_VACANCIES_MAX: Final = 1024


class _MemberInterests(NamedTuple):
    encoded: bytes
    is_healthy: bool
    drains: bool
    is_wedged: bool


class QueueGroup:
    """The nodes of one queue group, and the load balancer that picks one of them for each event.

    Attributes:
        name: The name of the group.
        nodes: The ids of the group's healthy nodes, or of all its nodes if none is healthy. Never empty.
        next: Returns the next node, by round robin or by the given `BalancingPolicy`.
        standby: Further nodes, which only `next_but` returns.
    """

    __slots__ = ("_balance", "name", "next", "nodes", "standby")

    def __init__(self, name: str, nodes: tuple[str, ...], first: int, balance: BalancingPolicy | None = None) -> None:
        self.name = name
        self.nodes = nodes
        self.standby: Sequence[str] = ()
        first %= len(nodes)
        rotation = itertools.cycle((*nodes[first:], *nodes[:first]))
        self.next: Callable[[], str] = rotation.__next__ if balance is None else balance.next
        self._balance = balance

    def next_but(self, avoid: Collection[str]) -> str | None:
        """Return the next node that is not in `avoid`, or None if there is none."""
        if self._balance is not None:
            return None if all(node in avoid for node in self.nodes) else self._balance.next_but(avoid)
        for _ in self.nodes:
            node = self.next()
            if node not in avoid:
                return node
        return next((node for node in self.standby if node not in avoid), None)


class SubjectRoute:
    """The receivers of one subject's events.

    Attributes:
        nodes: The ids of the nodes with plain subscribers, which are in no queue group. Each node gets every event.
        groups: The queue groups. One node of each group gets an event.
        only: The id of the only receiving node, for the fast path. Empty unless there is exactly one node and no group.
        is_stored: Whether the events must pass the stream gate first.
        is_stamped: Whether a draining node has plain subscribers. A client that moves may then get an event twice.
        latest_nodes: The ids of the other nodes on which every matching subscription has `latest=True`.
        patterns: The subscribed patterns that match, by node.
        absent: The ids of the absent nodes, by queue group. The empty name stands for the plain subscribers.
        skipped: By absent node, the groups that lose an at-most-once event.
    """

    __slots__ = ("absent", "groups", "is_stamped", "is_stored", "latest_nodes", "nodes", "only", "patterns", "skipped")

    def __init__(self, nodes: tuple[str, ...], groups: tuple[QueueGroup, ...]) -> None:
        self.nodes = nodes
        self.groups = groups
        self.only = nodes[0] if len(nodes) == 1 and not groups else ""
        self.is_stored = self.is_stamped = False
        self.latest_nodes: Collection[str] = ()
        self.patterns: dict[str, list[str]] = {}
        self.absent: dict[str, list[str]] = {}
        self.skipped: dict[str, list[str]] = {}


class VacantGroups:
    """Remembers the queue groups that have recently lost a member, so that a publisher can name the group it misses.

    Args:
        memory_s: How long a group is remembered.
    """

    def __init__(self, memory_s: float, clock: Callable[[], float]) -> None:
        self._memory_s = memory_s
        self._clock = clock
        self._left_at: dict[tuple[str, str], float] = {}  # by pattern and group, the oldest first
        self._by_subject: PatternTrie[tuple[str, str]] = PatternTrie()

    def on_left(self, pattern: str, group: str) -> None:
        """Note that a subscription has ended. It has no effect outside a group that awaits events."""
        if not group or group.endswith(FULL_GROUP_SUFFIX):
            return
        if self._left_at.pop((pattern, group), None) is None:
            self._by_subject.add(pattern, (pattern, group))
        self._left_at[pattern, group] = self._clock()
        if len(self._left_at) > _VACANCIES_MAX:
            self._forget(next(iter(self._left_at)))

    def of(self, subject: str, route: SubjectRoute) -> set[str]:
        """Return the remembered groups of a subject that its route lacks."""
        while self._left_at and self._clock() >= next(iter(self._left_at.values())) + self._memory_s:
            self._forget(next(iter(self._left_at)))
        if not self._left_at:
            return set()
        groups = {group for _, group in self._by_subject.matching(subject)}
        return groups.difference(route.absent, [it.name for it in route.groups])

    def _forget(self, interest: tuple[str, str]) -> None:
        del self._left_at[interest]
        self._by_subject.discard(interest[0], interest)


class Interests:
    """Maps subjects to interested nodes. This node's own interests take effect at once.

    Args:
        me: This node's id.
        own: Returns this node's interests. Call `own_changed` when they change.

    Attributes:
        balance: Returns the load balancer for a queue group's name and nodes, or None for round robin.
        restrict: Returns a member's permission check, or None if the member may do everything. The check takes an
            action and a subject, and returns the error that denies them. The attribute is None without keys.
        is_stored: Whether a durable stream may store a subject. Such routes, stamped ones, and those that skip an
            absent node are cached in `stored_routes`.
        vacancies: Learns of the queue groups that other nodes leave.
        routes: The cached routes on which an event can leave at once.
    """

    def __init__(self, me: str, own: Callable[[], Iterable[Interest]] = tuple) -> None:
        self._me = me
        self._own = own
        self.balance: Callable[[str, Sequence[str]], BalancingPolicy | None] = lambda group, nodes: None
        self.restrict: Callable[[str], Callable[[str, str], Error | None] | None] | None = None
        self.vacancies = VacantGroups(0.0, float)
        self._view = EMPTY_VIEW
        self._blocked: set[tuple[str, str, str]] = set()  # the interests with `blocked`, as `_all` yields them
        self._latest: set[tuple[str, str, str]] = set()  # the other nodes' interests with `latest`
        # a cache of decoded interests, filled only when this node publishes
        self._decoded: dict[bytes, tuple[Interest, ...]] = {}
        self._remote_interests: dict[str, _MemberInterests] = {}  # by node id
        self._silent: Mapping[str, Silence] = {}
        # Whether this node is draining, which makes it unhealthy for queue groups.
        self._own_drains = False
        self._patterns: PatternTrie[tuple[str, str, str]] | None = None  # an index of `_all`; None until it is rebuilt
        self._groups: dict[tuple[str, tuple[str, ...]], QueueGroup] = {}
        # counts invalidations, so that each new rotation starts at another node
        self._changes = 0
        self.routes: dict[str, SubjectRoute] = {}
        self.stored_routes: dict[str, SubjectRoute] = {}
        self.is_stored: Callable[[str], bool] = lambda subject: False

    def on_view(self, view: View) -> None:
        """Apply a membership change, and clear the cached routes if any member's interests or health have changed."""
        former, self._view = self._view, view
        remote = dict(self._remote_interests)
        for node in view.changed_since(former):
            member, encoded = view.members.get(node), view.offers.get(node)
            remote.pop(node, None)
            if (
                member
                and encoded
                and node != self._me
                and member.status in ("alive", "suspect")
                # an offer is a member's gossiped record; its second section holds the interests
                and (encoded_interests := sections(encoded)[1])
            ):
                remote[node] = _interests_of(member, encoded_interests)
            if (before := self._remote_interests.get(node)) is not None and before != remote.get(node):
                for pattern, group in sorted(_groups_of(before) - _groups_of(remote.get(node))):
                    self.vacancies.on_left(pattern, group)
        me = view.members.get(self._me)
        drains = me is not None and me.state is NodeState.DRAINING
        if remote != self._remote_interests or drains != self._own_drains:
            self._remote_interests, self._own_drains = dict(sorted(remote.items())), drains
            self._invalidate()

    def set_silent(self, silent: Mapping[str, Silence]) -> None:
        """Replace the silent members, whose former interests stay in force."""
        if silent != self._silent:
            self._silent = dict(silent)
            self._invalidate()

    def own_changed(self) -> None:
        """Clear the cached routes, because this node's interests have changed."""
        self._invalidate()

    def route(self, subject: str) -> SubjectRoute:
        """Return the receivers of a valid subject. There may be none."""
        route = self.routes.get(subject) or self.stored_routes.get(subject)
        if route is None:
            route = self._build_route(subject)
            route.is_stored = self.is_stored(subject)
            routes = self.stored_routes if route.is_stored or route.is_stamped or route.skipped else self.routes
            if len(routes) >= _ROUTES_MAX:
                routes.clear()  # an occasional reset drops the subjects that are not used again
            routes[subject] = route
        return route

    def matching(self, subject: str) -> Iterable[tuple[str, str, str]]:
        """Return the pattern, node id and queue group of each interest in a subject, also those of absent members.

        A node that may not subscribe to the subject is left out, whichever of its patterns match.
        """
        if self._patterns is None:
            self._patterns = PatternTrie()
            for interest in self._all():
                self._patterns.add(interest[0], interest)
        found = self._patterns.matching(subject)
        return found if self.restrict is None else [it for it in found if self._may_subscribe(it[1], subject)]

    def patterns_of(self, subject: str) -> dict[str, list[str]]:
        """Return the subscribed patterns that match a subject, by node."""
        return self.route(subject).patterns

    def groups_elsewhere(self, pattern: str) -> list[str]:
        """Return the queue group of each other node's interest in exactly this pattern. Empty text is no group."""
        found = ((node, group) for wanted, node, group in self._all() if wanted == pattern and node != self._me)
        return [group for node, group in found if not self._is_absent(node) and self._may_subscribe(node, pattern)]

    def is_silent(self, node: str) -> bool:
        """Return whether only the failure detector calls a member dead."""
        return node in self._silent

    def forget_routes(self) -> None:
        """Empty the caches in place, because the publisher holds on to them."""
        self.routes.clear()
        self.stored_routes.clear()

    def _invalidate(self) -> None:
        self._patterns = None
        self.forget_routes()
        self._groups.clear()
        self._changes += 1

    def _build_route(self, subject: str) -> SubjectRoute:
        # These dicts with None values are ordered sets of node ids.
        plain: dict[str, None] = {}
        groups: dict[str, dict[str, bool]] = {}  # True if the node's members are all blocked
        patterns: dict[str, list[str]] = {}
        absent: dict[str, dict[str, None]] = {}
        wants_all: set[str] = set()
        for pattern, node, name in self.matching(subject):
            if self._is_absent(node):
                absent.setdefault(name, {})[node] = None
                continue
            if (pattern, node, name) not in self._latest:
                wants_all.add(node)
            if pattern not in patterns.setdefault(node, []):
                patterns[node].append(pattern)
            if name:
                members = groups.setdefault(name, {})
                members[node] = members.get(node, True) and (pattern, node, name) in self._blocked
            else:
                plain[node] = None
        route = SubjectRoute(tuple(plain), tuple(self._group(name, nodes) for name, nodes in sorted(groups.items())))
        route.latest_nodes = [node for node in plain if node not in wants_all]
        route.patterns = patterns
        route.absent = {name: list(nodes) for name, nodes in absent.items()}
        for name, nodes in absent.items():
            if not name:
                for node in nodes:
                    route.skipped.setdefault(node, []).append(name)
            elif name not in groups:  # a wedged member is likelier to return than a silent one
                route.skipped.setdefault(min(nodes, key=self.is_silent), []).append(name)
        route.is_stamped = any(map(self._drains, plain))
        return route

    def _group(self, name: str, nodes: Mapping[str, bool]) -> QueueGroup:
        # A draining node is the last resort. Otherwise a moving client would get events from two nodes in turn.
        staying = [node for node in nodes if not self._drains(node)] or list(nodes)
        staying = [node for node in staying if not nodes[node]] or staying
        healthy = tuple(sorted(filter(self._is_node_healthy, staying))) or tuple(sorted(staying))
        if name.startswith(LINK_GROUP_PREFIX):
            # Two gateways would reorder this node's events, so it uses one of them.
            first, *standby = sorted(healthy, key=rank_by(self._me))
            gateways = QueueGroup(name, (first,), 0)
            gateways.standby = standby
            return gateways
        # All subjects share one rotation. Otherwise the first node would get the first event of every subject.
        group = self._groups.get((name, healthy))
        if group is None:
            group = self._groups[name, healthy] = QueueGroup(name, healthy, self._changes, self.balance(name, healthy))
        return group

    def _may_subscribe(self, node: str, pattern: str) -> bool:
        check_permission = None if self.restrict is None else self.restrict(node)
        return check_permission is None or not check_permission("subscribe", pattern)

    def _is_node_healthy(self, node: str) -> bool:
        return not self._own_drains if node == self._me else self._remote_interests[node].is_healthy

    def _is_absent(self, node: str) -> bool:
        return node != self._me and (node in self._silent or self._remote_interests[node].is_wedged)

    def _drains(self, node: str) -> bool:
        return self._own_drains if node == self._me else self._remote_interests[node].drains

    def _all(self) -> Iterator[tuple[str, str, str]]:
        """Yield the pattern, node id and queue group of every interest."""
        self._blocked.clear()
        self._latest.clear()
        for interest in self._own():
            if interest.blocked:
                self._blocked.add((interest.pattern, self._me, interest.queue))
            yield interest.pattern, self._me, interest.queue
        # Rebuilding the cache drops the entries that no member has any more.
        former, self._decoded = self._decoded, {}
        silent = {node: _interests_of(it.member, sections(it.offers)[1]) for node, it in self._silent.items()}
        for node, (encoded, _, drains, _) in (self._remote_interests | silent).items():
            interests = self._decoded[encoded] = former.get(encoded) or _valid_interests(decode_interests(encoded))
            for interest in interests:
                if drains and not interest.moving:
                    continue  # a draining node gets events only for the clients that have yet to move
                if interest.blocked:
                    self._blocked.add((interest.pattern, node, interest.queue))
                if interest.latest:
                    self._latest.add((interest.pattern, node, interest.queue))
                yield interest.pattern, node, interest.queue


def _valid_interests(interests: tuple[Interest, ...]) -> tuple[Interest, ...]:
    """Return the interests without a peer's invalid entries."""
    return tuple(interest for interest in interests if is_pattern(interest.pattern))


def _groups_of(member: _MemberInterests | None) -> set[tuple[str, str]]:
    """Return the pattern and the name of each queue group for which a member gets events."""
    if member is None or b"queue" not in member.encoded:  # an interest without a group omits that key
        return set()
    groups = (it for it in decode_interests(member.encoded) if it.queue and (it.moving or not member.drains))
    return {(it.pattern, it.queue) for it in groups if is_pattern(it.pattern)}


def _interests_of(member: Member, encoded: bytes) -> _MemberInterests:
    return _MemberInterests(
        encoded=encoded,
        is_healthy=member.status == "alive" and member.state is NodeState.SERVING,
        drains=member.state is NodeState.DRAINING,
        is_wedged=member.state is NodeState.WEDGED,
    )
