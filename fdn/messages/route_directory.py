"""The `Directory` protocol, which resolves a target name to its instances. `fdn.registry` implements it.

A lookup is a local read. Names are dotted; `service.method` calls a method, and `service` alone a plain function. An
*instance* is a node's own handler or a serving client, and has the id of that node or client. `@NAME` behind a target
picks one instance by name or id. `@@ID` states a choice of this node's load balancing, which the receiving node may
correct.
"""

import asyncio
import functools
import itertools
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final, Protocol

from fdn.errors import NotFound
from fdn.runtime.data.send_options import Key, node_of_key
from fdn.transports.wire.envelope import MetaKey

__all__ = ("CHOSEN", "RETURNS_MAX", "BalancingPolicy", "Directory", "Route")

CHOSEN: Final = "@@"
_INSTANCE: Final = int(MetaKey.INSTANCE)
_PINNED: Final = int(MetaKey.PINNED)
_RETURNABLE: Final = int(MetaKey.RETURNABLE)
RETURNS_MAX: Final = 2  # after these, a call waits where it is
_NO_HOSTS: Final[Mapping[str, str]] = {}
# Finding a key's owner takes one hash for each instance, and most keys recur.
_owner_of_key: Final = functools.lru_cache(maxsize=4096)(node_of_key)


class BalancingPolicy(Protocol):
    """A load balancing policy that replaces a route's plain round-robin. It chooses among ids."""

    def next(self) -> str: ...

    def next_but(self, avoid: Collection[str]) -> str: ...

    def of_key(self, key: Key) -> str | None:
        """Return the instance for a call with this key, or None to use the default, `node_of_key`."""

    def is_overbooked(self, instance: str) -> bool:
        """Return whether an instance has no free slot, although another one has."""

    @property
    def is_selective(self) -> bool:
        """Whether the instances get unequal shares of the casts."""

    @property
    def has_preference(self) -> bool:
        """Whether some instances get the calls even while others are idle."""

    @property
    def watch(self) -> "Callable[[str, asyncio.Future[Any]], None] | None":
        """Called with each call's instance and the future of its outcome; None if calls are not watched.

        A reply stream resolves that future at its first item. The result is a second future, for the stream's end.
        """


class Route:
    """The instances that serve one target, and the choice among them: round-robin, or by a `BalancingPolicy`.

    `pick` and `instance_on` return the id of an instance. `next`, `next_but` and `node_of_key` return its node, for a
    message whose receiving node chooses among its own instances.

    Args:
        instances: At least one id: the healthy instances, or if there are none, those that may still reply.
        hosts: The node of each instance, if clients are among them. An id beyond `instances` gets only its keys.

    Attributes:
        to: The address in the envelope.
        next: Returns the node for the next message.
        only: The node id if there is exactly one; else empty.
        watch: Called for each call; None if calls are not watched.
        is_actor: Whether the target is an actor's method on every node, so that it never replies with a stream.
        is_pinned: Whether the target has named a node, any of whose instances may take the message.
        is_exact: Whether the target has named one of several possible instances, which alone may take the message.
        is_well: Whether a call with `wait=` may take this route, because its instances are healthy.
        marks_calls: Whether a call must name its instance, with `mark`.
        marks_casts: Whether a cast must do so too.
        fallback: The route to farther clusters, for a message that can dial none of `nodes`; or None.
        for_imported: The route for a message from another cluster, if it differs from this route; or None.
    """

    __slots__ = (
        "_balance",
        "_next_instance",
        "fallback",
        "for_imported",
        "hosts",
        "instances",
        "is_actor",
        "is_exact",
        "is_pinned",
        "is_well",
        "marks_calls",
        "marks_casts",
        "next",
        "nodes",
        "only",
        "to",
        "watch",
    )

    def __init__(
        self,
        to: str,
        instances: Sequence[str],
        first: int = 0,
        balance: BalancingPolicy | None = None,
        hosts: Mapping[str, str] = _NO_HOSTS,
    ) -> None:
        self.to = to
        self.hosts = hosts
        self.instances = self.nodes = (*instances[first:], *instances[:first])
        self._next_instance = itertools.cycle(self.instances).__next__ if balance is None else balance.next
        self.next: Callable[[], str] = self._next_instance
        if hosts:
            self.nodes = tuple(dict.fromkeys(hosts[it] for it in self.instances))
            next_instance = self._next_instance
            self.next = lambda: hosts[next_instance()]
        self.only = self.nodes[0] if len({*self.nodes, *hosts.values()}) == 1 else ""
        self.watch = None if balance is None else balance.watch
        self.is_actor = self.is_pinned = self.is_exact = self.is_well = False
        self.marks_calls = len(hosts) > 1
        self.marks_casts = self.marks_calls and balance is not None and balance.is_selective
        self.fallback: Route | None = None
        self.for_imported: Route | None = None
        self._balance = balance

    def without(self, refusers: Collection[str]) -> "Route":
        """Return the route for one message that some instances have refused. It begins at this route's next choice.

        Raises:
            NotFound: No other instance offers the target.
        """
        if not (left := [it for it in self.instances if it not in refusers]):
            raise NotFound(f"each instance of {self.to!r} has refused the arguments", hint="deploy the service first")
        first = self._pick_but(refusers)
        hosts = {it: node for it, node in self.hosts.items() if it not in refusers}
        route = Route(self.to, left, left.index(first) if first in left else 0, None, hosts)
        route.watch = self.watch
        route.is_pinned, route.is_exact = self.is_pinned, self.is_exact
        route.marks_calls, route.marks_casts = self.marks_calls, self.marks_casts
        return route

    def pick(self, tried: Collection[str] = (), key: Key | None = None) -> str:
        """Return the instance for a call. After failed attempts, prefer another node, and then another instance."""
        if tried:
            return self._pick_but(self.around(tried))
        if key is None:
            return self._next_instance()
        return (self._balance and self._balance.of_key(key)) or self.owner_of(key)

    def around(self, tried: Collection[str]) -> Collection[str]:
        """Return the instances that a retry avoids: all on the nodes of `tried`, unless that leaves none."""
        nodes = {self.node_of(it) for it in tried}
        return tried if not self.hosts or nodes.issuperset(self.nodes) else self._on(nodes)

    def owner_of(self, key: Key) -> str:
        owners = tuple(self.hosts) or self.instances
        return owners[0] if len(owners) == 1 else _owner_of_key(key, owners)

    def node_of(self, instance: str) -> str:
        return self.hosts.get(instance, instance)

    def instance_on(self, node: str, key: Key | None = None) -> str:
        """Return the instance for a message whose node is settled."""
        if len(there := self._on((node,))) <= 1:
            return there[0] if there else node
        return self._pick_but({*self.instances} - {*there}) if key is None else node_of_key(key, there)

    def is_overbooked(self, instance: str) -> bool:
        """Return whether an instance has no free slot, although another one has."""
        return self.marks_calls and self._balance is not None and self._balance.is_overbooked(instance)

    def mark(self, meta: Mapping[int, Any] | None, instance: str, *, is_exact: bool = False) -> dict[int, Any]:
        """Return a copy of `meta` that names an instance to its node."""
        if self.marks_casts and not (self.marks_calls or is_exact):  # the table knows no instance on a named node
            return {**(meta or {}), _PINNED: True}
        marked = {**(meta or {}), _INSTANCE: "" if self.node_of(instance) == instance else instance}
        if is_exact or self.is_exact:
            marked[_PINNED] = True
        return marked

    def allow_return(self, marked: dict[int, Any], earlier: Collection[str]) -> None:
        """Let the receiving node return a call that waits for a full client. The caller must then choose again.

        Args:
            marked: The result of `mark`.
            earlier: The instances of the call's earlier attempts.
        """
        has_preference = self._balance is not None and self._balance.has_preference
        if not (self.only or has_preference) and len(earlier) < RETURNS_MAX:
            marked[_RETURNABLE] = True

    def node_of_key(self, key: Key, among: Sequence[str] = ()) -> str:
        """Return the node of a key's owner, among some or all nodes. That node finds the same owner."""
        return self.node_of(node_of_key(key, self._on(among) or among) if among else self.only or self.owner_of(key))

    def next_but(self, avoid: Collection[str]) -> str:
        """Return the node for the next message, preferring one that is not in `avoid`."""
        return self.node_of(self._pick_but(self._on(avoid) if self.hosts else avoid))

    def _on(self, nodes: Collection[str]) -> list[str]:
        return [it for it, node in self.hosts.items() if node in nodes]

    def _pick_but(self, avoid: Collection[str]) -> str:
        if self._balance is not None:
            return self._balance.next_but(avoid)
        for _ in self.instances:
            instance = self._next_instance()
            if instance not in avoid:
                return instance
        return self._next_instance()


class Directory(Protocol):
    """Resolves target names to the instances that serve them.

    Attributes:
        routes: The cached routes by target; always the same mapping object. Call `route` for a target that it lacks.
    """

    @property
    def routes(self) -> Mapping[str, Route]: ...

    def route(self, target: str) -> Route:
        """Return the route for a call to `target`.

        Raises:
            NotFound: No member offers the target.
            Unreachable: No member that offers it accepts calls now, or the node that the target names is absent.
            BadRequest: Several ready clients have the name that follows `@`.
        """

    def route_matching(self, target: str, match: str) -> Route:
        """Return the route to the instances of `target` that best fit a match, such as `gpu & version>=1.2`.

        The route is cached until the instances that offer `target` change.

        Raises:
            NotFound: No member offers the target, or no instance matches.
            Unreachable: No matching instance accepts calls now.
            BadRequest: The match cannot be parsed, or the target names a node.
        """

    def choices_on(self, node: str, target: str, meta: Mapping[int, Any] | None) -> list[str]:
        """Return the instances of a node that may take a message that has reached it: client ids, or "" for its own.

        The message's refusers and match exclude instances. Of the others, the ready and healthy ones are preferred.
        A key leaves only its owner.
        """

    def address_of(self, instance: str) -> str:
        """Return the text that follows `@` to address an instance: its node's name, or its client's id."""

    def check_ready(self, target: str) -> None:
        """Raise `Unreachable` if only this draining node serves the target.

        A draining node serves only its own work.
        """

    def service_of(self, target: str) -> str:
        """Return the service that has this method or function, or `target` itself if no member offers it."""

    def services_with(self, node: str, capability: str) -> set[str]:
        """Return the services of a node that declare a capability."""
