"""The publisher's routing table: the nodes that subscribe to each subject.

An *interest* is a subscribed pattern with its queue group. Each member gossips its interests in its offer, so a lookup
needs no network request. Subjects that match the same interests share one route, so a new subject costs only its match.
Routes are cached for up to `_ROUTES_MAX` subjects, and any change of the interests clears the cache.

An *absent* member is wedged or silent. It keeps its interests, but routes list it apart.

A client's subscription is *lost* if its connection or its node has ended. It gets no events, but routes list it for
`delivery.member_wait_s`, so that its at-least-once events wait: see `fdn.events.delivery.client_copies`.
"""

import collections
import itertools
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple, TypeAlias

import msgspec

from fdn.errors import Error
from fdn.events.interest_index import InterestIndex, Place
from fdn.events.queue_groups import QueueGroup, member_name
from fdn.events.silent_members import Silence
from fdn.messages.offers import FULL_GROUP_SUFFIX, Interest, Subscriber, decode_interest, sections, split_interests
from fdn.messages.route_directory import BalancingPolicy
from fdn.messages.subject_matching import PatternTrie, is_pattern
from fdn.runtime.data.send_options import rank_by
from fdn.runtime.membership.view import EMPTY_VIEW, Member, NodeState, View

__all__ = ("AWAY", "LINK_GROUP_PREFIX", "MISSED_EVENTS", "Audience", "Interests", "SubjectRoute", "VacantGroups")

Audience: TypeAlias = frozenset[tuple[str, int]]  # clients' subscriptions, each with the epoch of its connection

MISSED_EVENTS: Final = "fdn.missed"  # the core protocol that tells a member how many events each interest has lost
LINK_GROUP_PREFIX: Final = "fdn.federation."  # of the queue group of the gateways that link to another cluster
AWAY: Final = ""  # stands for the node of the lost subscriptions
_ONLY_THE_NODE: Final = (Subscriber(),)
_ROUTES_MAX: Final = 4096
_VACANCIES_MAX: Final = 1024


class _MemberInterests(NamedTuple):
    encoded: bytes
    is_healthy: bool
    drains: bool
    is_wedged: bool
    generation: int


class _Record(NamedTuple):
    """The encoded interests of a living or ended member, and how to read them."""

    encoded: bytes = b""
    drains: bool = False
    has_ended: bool = False

    def without(self, other: "_Record") -> list[Interest]:
        """Return the interests that another record lacks. Only those are decoded."""
        if self == other:
            return []
        parts: Iterable[bytes] = dict.fromkeys(split_interests(self.encoded))
        if self[1:] == other[1:]:
            parts = itertools.filterfalse(frozenset(split_interests(other.encoded)).__contains__, parts)
        interests = []
        for interest in filter(None, map(decode_interest, parts)):
            # A draining node gets events only for the clients that have yet to move. Other clients remain, as lost.
            if not self.has_ended and (interest.moving or not self.drains):
                interests.append(interest)
            elif interest.members and not interest.queue:
                interests.append(msgspec.structs.replace(interest, lost=True))
        return interests


class _GroupMember(NamedTuple):
    name: str
    node: str
    is_blocked: bool
    is_client: bool
    is_mute: bool


class SubjectRoute:
    """The receivers of a subject's events. Subjects share a route, so it must not be changed.

    Attributes:
        nodes: The ids of the nodes with plain subscribers, which are in no queue group. Each node gets every event.
        groups: The queue groups. One node of each group gets an event.
        acked_groups: The queue groups as at-least-once events see them, which avoid mute members.
        only: The id of the only receiving node, for the fast path. Empty unless there is exactly one node and no group.
        only_group: The queue group, if it is the only receiver. Otherwise None.
        is_stored: Whether the events must pass the stream gate first.
        is_stamped: Whether a draining node has plain subscribers. A client that moves may then get an event twice.
        is_forked: Whether the events leave over several links, so that they may reach a cluster twice.
        latest_nodes: The ids of the other nodes on which every matching subscription has `latest=True`.
        patterns: The subscribed patterns that match, by node.
        absent: The ids of the absent nodes, by queue group. The empty name stands for the plain subscribers.
        skipped: By absent node, the groups that lose an at-most-once event.
        clients: By node or `AWAY`, the clients' plain subscriptions, which at-least-once events follow.
        only_clients: The nodes that have no other plain subscribers.
    """

    __slots__ = (
        "absent",
        "acked_groups",
        "clients",
        "groups",
        "is_forked",
        "is_stamped",
        "is_stored",
        "latest_nodes",
        "nodes",
        "only",
        "only_clients",
        "only_group",
        "patterns",
        "skipped",
    )

    def __init__(self, nodes: tuple[str, ...], groups: tuple[QueueGroup, ...]) -> None:
        self.nodes = nodes
        self.groups = groups
        self.acked_groups = [it.reporting or it for it in groups]
        self.only = nodes[0] if len(nodes) == 1 and not groups else ""
        self.only_group = groups[0] if len(groups) == 1 and not nodes else None
        self.is_stored = self.is_stamped = self.is_forked = False
        self.latest_nodes: Collection[str] = ()
        self.patterns: dict[str, list[str]] = {}
        self.absent: dict[str, list[str]] = {}
        self.skipped: dict[str, list[str]] = {}
        self.clients: dict[str, Audience] = {}
        self.only_clients: Collection[str] = ()


class VacantGroups:
    """Remembers the queue groups that have recently lost a member, so that publishers keep their events.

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
        if route.is_stored:  # the stream keeps the event for a link
            groups = {it for it in groups if not it.startswith(LINK_GROUP_PREFIX)}
        return groups.difference(route.absent, [it.name for it in route.groups])

    def _forget(self, interest: tuple[str, str]) -> None:
        del self._left_at[interest]
        self._by_subject.discard(interest[0], interest)


class Interests:
    """Maps subjects to interested nodes. This node's own interests take effect at once.

    Args:
        own: Returns the changes of this node's interests since its last call: True for a new interest, and False for a
            removed one. Call `invalidate` after a change.

    Attributes:
        balance: Returns the load balancer for a queue group's name and its members by node, or None for round robin.
        restrict: Returns a member's permission check, or None if the member may do everything. The check takes an
            action and a subject, and returns the error that denies them. The attribute is None without keys.
        is_stored: Whether a durable stream may store a subject. Such routes, stamped and forked ones, and those that
            skip an absent node are cached in `stored_routes`.
        skips_links: Whether the gateways read a stored subject's events from its stream, so that its route omits them.
        vacancies: Learns of the queue groups that other nodes leave.
        routes: The cached routes on which an event can leave at once.
        changes: The number of changes of the table.
        on_change: Called after each change.
        on_departed: Called with a function that forgets the clients of an ended node, to schedule it.
    """

    def __init__(self, me: str, own: Callable[[], Mapping[Interest, bool]] = dict) -> None:
        self._me = me
        self._own = own
        self.balance: Callable[[str, Mapping[str, int]], BalancingPolicy | None] = lambda group, nodes: None
        self.restrict: Callable[[str], Callable[[str, str], Error | None] | None] | None = None
        self.vacancies = VacantGroups(0.0, float)
        self._view = EMPTY_VIEW
        self._index = InterestIndex()
        self._indexed = -1  # `changes` at the index's last update, which only a publishing node makes
        self._records: dict[str, _Record] = {}  # in the index, by the name of their member
        self._departed: dict[str, bytes] = {}  # the last interests of ended nodes with clients, by id and generation
        self._remote_interests: dict[str, _MemberInterests] = {}  # by node id
        self._silent: Mapping[str, Silence] = {}
        # Whether this node is draining, which makes it unhealthy for queue groups.
        self._own_drains = False
        self._groups: dict[tuple[str, tuple[_GroupMember, ...]], QueueGroup] = {}
        self.changes = 0
        self.on_change: Callable[[], object] = bool
        self.on_departed: Callable[[Callable[[], None]], object] = lambda forget: None
        self.routes: dict[str, SubjectRoute] = {}
        self.stored_routes: dict[str, SubjectRoute] = {}
        self._shared_routes: dict[tuple[int, ...], SubjectRoute] = {}  # see `find_route` for the key
        self.is_stored: Callable[[str], bool] = lambda subject: False
        self.skips_links: Callable[[str], bool] = lambda subject: False

    def on_view(self, view: View, silent: Mapping[str, Silence] | None = None) -> None:
        """Apply a membership change, and clear the cached routes if any member's interests or health have changed.

        Args:
            silent: See `set_silent`.
        """
        former, self._view = self._view, view
        self.set_silent(silent or {})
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
                for pattern, group in sorted(_left_groups(before, remote.get(node))):
                    if is_pattern(pattern):
                        self.vacancies.on_left(pattern, group)
                self._depart_if_ended(node, before)
        me = view.members.get(self._me)
        drains = me is not None and me.state is NodeState.DRAINING
        if remote != self._remote_interests or drains != self._own_drains:
            self._remote_interests, self._own_drains = dict(sorted(remote.items())), drains
            self.invalidate()

    def set_silent(self, silent: Mapping[str, Silence]) -> None:
        """Replace the silent members, whose former interests stay in force."""
        if silent != self._silent:
            former, self._silent = self._silent, dict(silent)
            for node, silence in former.items():
                self._depart_if_ended(node, _interests_of_silent(silence))
            self.invalidate()

    def invalidate(self) -> None:
        """Clear the cached routes, because a member or its interests have changed."""
        self.forget_routes()
        self._groups.clear()
        self.changes += 1
        self.on_change()

    def route(self, subject: str) -> SubjectRoute:
        """Return the receivers of a valid subject. There may be none."""
        return self.routes.get(subject) or self.stored_routes.get(subject) or self.find_route(subject)

    def find_route(self, subject: str) -> SubjectRoute:
        """Do `route` for a subject that the caches lack."""
        found, is_stored = self._matching(subject), self.is_stored(subject)
        if is_stored and self.skips_links(subject):
            found = [it for it in found if not it[1].queue.startswith(LINK_GROUP_PREFIX)]
        # The index holds the matches until the next change, so their ids name them.
        key = (is_stored, id(found[0])) if len(found) == 1 else (is_stored, *map(id, found))
        if (route := self._shared_routes.get(key)) is None:
            if len(self._shared_routes) >= _ROUTES_MAX:
                self._shared_routes.clear()
            route = self._shared_routes[key] = self._build_route(found)
            route.is_stored = is_stored
        is_special = is_stored or route.is_stamped or route.is_forked or route.skipped
        routes = self.stored_routes if is_special else self.routes
        if len(routes) >= _ROUTES_MAX:
            routes.clear()  # an occasional reset drops the subjects that are not used again
        routes[subject] = route
        return route

    def matching(self, subject: str) -> Iterable[tuple[str, str, str]]:
        """Return the pattern, node id and queue group of each interest in a subject, also those of absent members.

        A node that may not subscribe to the subject is left out, whichever of its patterns match.
        """
        return [(it.pattern, node, it.queue) for node, it in self._matching(subject) if not it.lost]

    def group_of(self, subject: str, name: str) -> QueueGroup | None:
        """Return a queue group for a subject's at-least-once events, or None if it has no member that is present."""
        return next((it for it in self.route(subject).acked_groups if it.name == name), None)

    def is_first_gateway(self, group: str, pattern: str) -> bool:
        """Return whether this node is the first of the gateways that forward a pattern over a link that is up."""
        found = self._current().patterns.overlapping(pattern)
        nodes = [node for node, it in found if (it.pattern, it.queue) == (pattern, group) and not it.blocked]
        return self._me == min((it for it in nodes if not self._is_absent(it)), default=None)

    def place_of(self, subscriber: str) -> Place | None:
        """Return the place of a client's subscription, or None if it has ended."""
        return self._current().places.get(subscriber)

    def is_living(self, node: str) -> bool:
        """Return whether a node is this one, or a member that is alive or suspect."""
        member = self._view.members.get(node)
        return node == self._me or (member is not None and member.status in ("alive", "suspect"))

    def hands_over(self, node: str, subscriber: str) -> bool:
        """Return whether a node drains, and a client that has moved away still reads its backlog there."""
        member = self._view.members.get(node)
        drains = member is not None and member.status == "alive" and member.state is NodeState.DRAINING
        index = self._current()
        place = index.places.get(subscriber)
        is_read = place is not None and (subscriber, place.epoch) in index.moved
        return drains and is_read and (node, subscriber) not in index.lost

    def patterns_of(self, subject: str) -> dict[str, list[str]]:
        """Return the subscribed patterns that match a subject, by node."""
        return self.route(subject).patterns

    def groups_elsewhere(self, pattern: str) -> list[str]:
        """Return the queue group of each other node's interest in exactly this pattern. Empty text is no group."""
        found = [(node, it) for node, it in self._current().patterns.overlapping(pattern) if it.pattern == pattern]
        present = [(node, it) for node, it in found if not it.lost and node != self._me and not self._is_absent(node)]
        return [it.queue for node, it in present if self._may_subscribe(node, pattern)]

    def is_silent(self, node: str) -> bool:
        """Return whether only the failure detector calls a member dead."""
        return node in self._silent

    def forget_routes(self) -> None:
        """Empty the caches in place, because the publisher holds on to them."""
        self.routes.clear()
        self.stored_routes.clear()
        self._shared_routes.clear()

    def _depart_if_ended(self, node: str, last: _MemberInterests) -> None:
        """Remember the clients of a node's process if it has ended. Their subscriptions count as lost."""
        name = f"{node}/{last.generation}"
        has_ended = not self.is_living(node) or self._view.members[node].generation != last.generation

        def forget() -> None:
            del self._departed[name]
            self.invalidate()

        # An interest without clients omits the key `members`.
        if has_ended and node not in self._silent and b"members" in last.encoded and name not in self._departed:
            self._departed[name] = last.encoded
            self.on_departed(forget)

    def _current(self) -> InterestIndex:
        """Return the index, with all changes."""
        if self._indexed != self.changes:
            self._indexed = self.changes
            silent = {node: _interests_of_silent(it) for node, it in self._silent.items()}
            records = {name: _Record(encoded, has_ended=True) for name, encoded in self._departed.items()}
            records |= {node: _Record(it.encoded, it.drains) for node, it in (self._remote_interests | silent).items()}
            former, self._records, own = self._records, records, self._own()
            self._index.update(
                removed=[*((self._me, it) for it in own if not own[it]), *_lacking(former, records)],
                added=[*((self._me, it) for it in own if own[it]), *_lacking(records, former)],
            )
        return self._index

    def _matching(self, subject: str) -> list[tuple[str, Interest]]:
        found = self._current().patterns.matching(subject)
        if self.restrict is None:
            return found
        return [it for it in found if it[1].lost or self._may_subscribe(it[0], subject)]

    def _build_route(self, found: Iterable[tuple[str, Interest]]) -> SubjectRoute:
        plain: dict[str, None] = {}
        groups: dict[str, list[_GroupMember]] = {}
        patterns: dict[str, list[str]] = {}
        absent: dict[str, dict[str, None]] = {}
        wants_all: set[str] = set()
        clients: dict[str, list[tuple[str, int]]] = {}
        has_others: set[str] = set()  # the nodes with plain subscribers that no event follows
        for node, interest in found:
            name, members = interest.queue, self._members_at(node, interest)
            for member in () if name else members:
                if member.epoch:
                    clients.setdefault(AWAY if interest.lost else node, []).append((member.id, member.epoch))
                else:
                    has_others.add(node)
            if interest.lost or (name and not members):
                continue
            if not name:
                clients.setdefault(node, [])
            if self._is_absent(node):
                absent.setdefault(name, {})[node] = None
                continue
            if not interest.latest or node == self._me:
                wants_all.add(node)
            if interest.pattern not in patterns.setdefault(node, []):
                patterns[node].append(interest.pattern)
            if name:
                groups.setdefault(name, []).extend(
                    _GroupMember(
                        member_name(node, it), node, it.blocked or interest.blocked, bool(it.epoch), it.is_mute
                    )
                    for it in members
                )
            else:
                plain[node] = None
        route = SubjectRoute(tuple(plain), tuple(self._group(name, it) for name, it in sorted(groups.items())))
        route.clients = {node: frozenset(audience) for node, audience in clients.items() if audience}
        route.only_clients = clients.keys() - has_others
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
        route.is_forked = sum(name.startswith(LINK_GROUP_PREFIX) for name in {*groups, *absent}) > 1
        return route

    def _members_at(self, node: str, interest: Interest) -> list[Subscriber]:
        """Return the members of an interest, without the clients that have a newer connection."""
        members, places = interest.members or _ONLY_THE_NODE, self._index.places
        if interest.lost:
            return [it for it in members if places.get(it.id) == (node, it.epoch, True)]
        return [it for it in members if it.id not in places or places[it.id].epoch <= it.epoch]

    def _group(self, name: str, members: list[_GroupMember]) -> QueueGroup:
        # All subjects share one rotation. Otherwise the first node would get the first event of every subject.
        selector = name, tuple(sorted(members))
        if (group := self._groups.get(selector)) is None:
            group = self._groups[selector] = self._new_group(*selector)
            reporting = [it for it in members if not it.is_mute]
            group.is_mute = not reporting
            if 0 < len(reporting) < len(members):
                group.reporting = self._group(name, reporting)
        return group

    def _new_group(self, name: str, members: Sequence[_GroupMember]) -> QueueGroup:
        # A draining node is the last resort. Otherwise a moving client would get events from two nodes in turn.
        staying = [it for it in members if not self._drains(it.node)] or members
        free = [it for it in staying if not it.is_blocked] or staying
        healthy = [it for it in free if self._is_node_healthy(it.node)] or free
        turns = collections.Counter(sorted(it.node for it in healthy))
        if name.startswith(LINK_GROUP_PREFIX):
            # Two gateways would reorder this node's events, so it uses one of them.
            first, *standby = sorted(turns, key=rank_by(self._me))
            gateways = QueueGroup(name, {first: 1}, {first: first}, 0)
            gateways.standby = standby
            return gateways
        # A blocked member keeps its keys, and so does a client that has yet to move from a draining node.
        owners = [it for it in members if self._is_node_healthy(it.node) or (it.is_client and self._drains(it.node))]
        nodes = {it.name: it.node for it in owners or staying}
        # Each new rotation starts at another member.
        return QueueGroup(name, turns, nodes, self.changes, self.balance(name, turns))

    def _may_subscribe(self, node: str, pattern: str) -> bool:
        check_permission = None if self.restrict is None else self.restrict(node)
        return check_permission is None or not check_permission("subscribe", pattern)

    def _is_node_healthy(self, node: str) -> bool:
        return not self._own_drains if node == self._me else self._remote_interests[node].is_healthy

    def _is_absent(self, node: str) -> bool:
        return node != self._me and (node in self._silent or self._remote_interests[node].is_wedged)

    def _drains(self, node: str) -> bool:
        return self._own_drains if node == self._me else self._remote_interests[node].drains


def _lacking(records: Mapping[str, _Record], others: Mapping[str, _Record]) -> list[tuple[str, Interest]]:
    """Return the interests that the other records lack, each with the name of its member."""
    return [(name, it) for name, record in records.items() for it in record.without(others.get(name, _Record()))]


def _left_groups(before: _MemberInterests, after: _MemberInterests | None) -> set[tuple[str, str]]:
    """Return the pattern and the name of each queue group for which a member has ceased to get events."""
    if b"queue" not in before.encoded:  # an interest without a group omits that key
        return set()
    old, new = (_Record() if it is None else _Record(it.encoded, it.drains) for it in (before, after))
    if not (left := {(it.pattern, it.queue) for it in old.without(new) if it.queue}):
        return left
    return left.difference((it.pattern, it.queue) for it in new.without(old))


def _interests_of(member: Member, encoded: bytes) -> _MemberInterests:
    return _MemberInterests(
        encoded=encoded,
        is_healthy=member.status == "alive" and member.state is NodeState.SERVING,
        drains=member.state is NodeState.DRAINING,
        is_wedged=member.state is NodeState.WEDGED,
        generation=member.generation,
    )


def _interests_of_silent(silence: Silence) -> _MemberInterests:
    return _interests_of(silence.member, sections(silence.offers)[1])
