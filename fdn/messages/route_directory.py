"""The `Directory` protocol, which resolves a target name to the nodes that serve it. `fdn.registry` implements it.

A lookup is a local read. Names are dotted; `service.method` calls a method, `service` alone a plain function, and
`@node` behind either picks one node by name or id.
"""

import asyncio
import itertools
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Protocol

from fdn.errors import NotFound
from fdn.runtime.data.send_options import Key, node_of_key

__all__ = ("BalancingPolicy", "Directory", "Route")


class BalancingPolicy(Protocol):
    """A load balancing policy that replaces a route's plain round-robin."""

    def next(self) -> str: ...

    def next_but(self, avoid: Collection[str]) -> str: ...

    def of_key(self, key: Key) -> str | None:
        """Return the node for a call with this key, or None to use the default, `node_of_key`."""

    @property
    def watch(self) -> "Callable[[str, asyncio.Future[Any]], None] | None":
        """Called with each call to a node and the future of its outcome; None if calls are not watched.

        A reply stream resolves that future at its first item. The result is a second future, for the stream's end.
        """


class Route:
    """The nodes that serve one target, and the choice among them: round-robin, unless a `BalancingPolicy` is given.

    Attributes:
        to: The address in the envelope.
        nodes: At least one node id: the healthy nodes, or if there are none, the nodes that may still reply.
        next: Returns the node for the next call.
        only: The node id if there is exactly one; else empty.
        watch: Called for each call; None if calls are not watched.
        is_actor: Whether the target is an actor's method on every node, so that it never replies with a stream.
        is_pinned: Whether the target has named its node.
        fallback: The route to farther clusters, for a message that can dial none of `nodes`; or None.
        for_imported: The route for a message from another cluster, if it differs from this route; or None.
    """

    __slots__ = (
        "_balance",
        "fallback",
        "for_imported",
        "is_actor",
        "is_pinned",
        "next",
        "nodes",
        "only",
        "to",
        "watch",
    )

    def __init__(self, to: str, nodes: Sequence[str], first: int = 0, balance: BalancingPolicy | None = None) -> None:
        self.to = to
        self.nodes = (*nodes[first:], *nodes[:first])
        self.only = nodes[0] if len(nodes) == 1 else ""
        self.next: Callable[[], str] = itertools.cycle(self.nodes).__next__ if balance is None else balance.next
        self.watch = None if balance is None else balance.watch
        self.is_actor = False
        self.is_pinned = False
        self.fallback: Route | None = None
        self.for_imported: Route | None = None
        self._balance = balance

    def without(self, refusers: Collection[str]) -> "Route":
        """Return the route for one message that some instances have refused. It begins at this route's next choice.

        Raises:
            NotFound: No other node offers the target.
        """
        if not (nodes := [it for it in self.nodes if it not in refusers]):
            raise NotFound(f"each instance of {self.to!r} has refused the arguments", hint="deploy the service first")
        first = self.next_but(refusers)
        route = Route(self.to, nodes, nodes.index(first) if first in nodes else 0)
        route.watch = self.watch
        route.is_pinned = self.is_pinned
        return route

    def of_key(self, key: Key) -> str:
        """Return the node for a call with this key."""
        return (self._balance and self._balance.of_key(key)) or node_of_key(key, self.nodes)

    def next_but(self, avoid: Collection[str]) -> str:
        """Return the node for the next call, preferring one that is not in `avoid`."""
        if self._balance is not None:
            return self._balance.next_but(avoid)
        for _ in self.nodes:
            node = self.next()
            if node not in avoid:
                return node
        return self.next()


class Directory(Protocol):
    """Resolves target names to the nodes that serve them.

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

    def check_ready(self, target: str) -> None:
        """Raise `Unreachable` if only this draining node serves the target.

        A draining node serves only its own work.
        """

    def service_of(self, target: str) -> str:
        """Return the service that has this method or function, or `target` itself if no member offers it."""

    def services_with(self, node: str, capability: str) -> set[str]:
        """Return the services of a node that declare a capability."""
