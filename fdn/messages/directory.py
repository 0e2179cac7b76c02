"""The `Directory` protocol, which resolves a target name to the nodes that serve it. `fdn.registry` implements it.

A lookup is a local read. Names are dotted; `service.method` calls a method, `service` alone a plain function, and
`@node` behind either picks one node by name or id.
"""

import asyncio
import itertools
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Protocol

from fdn.runtime.data.send_options import Key, node_of_key

__all__ = ("Balance", "Directory", "Route")


class Balance(Protocol):
    """Whose turn it is, where that is more than to go round."""

    def next(self) -> str: ...

    def next_but(self, avoid: Collection[str]) -> str: ...

    def of_key(self, key: Key) -> str | None:
        """The node for a call with this key; None leaves it to what holds for every key."""

    @property
    def watch(self) -> "Callable[[str, asyncio.Future[Any]], None] | None":
        """Called with each call to a node and the future of its outcome; None if calls are not watched."""


class Route:
    """The nodes that serve one target, taken in turn.

    Attributes:
        to: What goes on the wire.
        nodes: Node ids, at least one: those that are well, or if there are none, those that may yet answer.
        next: Returns the node whose turn it is.
        only: The node, if there is but one; else empty.
        watch: Called for each call; None if calls are not watched.
        is_actor: Whether the target is an actor's method on every node, so that it never answers with a stream.
    """

    __slots__ = ("_balance", "is_actor", "next", "nodes", "only", "to", "watch")

    def __init__(self, to: str, nodes: Sequence[str], first: int = 0, balance: Balance | None = None) -> None:
        self.to = to
        self.nodes = (*nodes[first:], *nodes[:first])
        self.only = nodes[0] if len(nodes) == 1 else ""
        self.next: Callable[[], str] = itertools.cycle(self.nodes).__next__ if balance is None else balance.next
        self.watch = None if balance is None else balance.watch
        self.is_actor = False
        self._balance = balance

    def of_key(self, key: Key) -> str:
        """The node for a call with this key."""
        return (self._balance and self._balance.of_key(key)) or node_of_key(key, self.nodes)

    def next_but(self, avoid: Collection[str]) -> str:
        """The node whose turn it is; one not in `avoid` if there is any."""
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
        routes: Those that need not be looked up again; always the same mapping. What is not in it, `route` knows.
    """

    @property
    def routes(self) -> Mapping[str, Route]: ...

    def route(self, target: str) -> Route:
        """Where a call to `target` may go.

        Raises:
            NotFound: No member offers it.
            Unreachable: None of those that do takes calls now; or the one that was asked for by name is not there.
        """

    def route_matching(self, target: str, match: str) -> Route:
        """Where a call to `target` may go that is only for instances which match, such as `gpu & version>=1.2`.

        Made once, and kept while those that offer `target` stay as they are. The nodes of the best matches only.

        Raises:
            NotFound: No member offers it, or none that matches.
            Unreachable: None of those that do takes calls now.
            BadRequest: The match cannot be read, or the target names a node.
        """

    def check_ready(self, target: str) -> None:
        """Raise `Unreachable` if only this draining node serves the target, which it does for its own work alone."""

    def service_of(self, target: str) -> str:
        """Return the service that has this method or function, or `target` itself if no member offers it."""

    def services_with(self, node: str, capability: str) -> set[str]:
        """Return the services of a node that declare a capability."""
