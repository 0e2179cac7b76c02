"""One node's part of the cluster's wait-for graph, in which a cycle means that back-pressure would deadlock.

A vertex is a service or a subscribed pattern, whatever its node. An edge says that a handler has recently found a
receiver full. The edges spread as in path-vector routing: a receiver's report lists the paths that begin there, and a
waiting handler's node extends them. A path ends where it would repeat a vertex, so a cycle vanishes with its edges.

A client names its waiting handlers. Its node then waits on their behalf, when it forwards the client's messages.
"""

import asyncio
import contextvars
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Final

from fdn.messages.holdups import LASTING_S
from fdn.scopes.background import cancel
from fdn.values.progress import Hop, Path, Report, shortest

__all__ = ("WaitGraph", "client_var")

# The id of the client whose messages the current task forwards, or empty.
client_var: Final = contextvars.ContextVar("fdn_forwarded_client", default="")
_EDGE_S: Final = LASTING_S  # an edge outlasts every run that is not stuck
_REFRESH_S: Final = 0.1
_EDGES_MAX: Final = 1024
_HANDLERS_MAX: Final = 32  # of one client, for one receiver


class WaitGraph:
    """The edges that begin at the handlers of this node and of its clients. It has no timer while it has no edge.

    Attributes:
        own_handlers: Returns the names of this node's receivers whose handler is the running code.
        on_refreshed: Called after each computation of the paths, with whether they have changed.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.own_handlers: Callable[[], Sequence[str]] = tuple
        self.on_refreshed: Callable[[bool], None] = lambda has_changed: None
        self._loop = loop
        # By handler and receiver: the time of the edge's end, and the source of the receiver's report.
        self._edges: dict[tuple[str, Hashable], tuple[float, Callable[[], Report]]] = {}
        self._tails: dict[str, tuple[Path, ...]] = {}  # by handler, the paths of the receivers for which it waits
        # By client and receiver, the client's waiting handlers, each with the time of the entry's end.
        self._of_clients: dict[tuple[str, str], dict[str, float]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False

    def close(self) -> None:
        self._is_closed = True
        cancel(self._timer)

    def on_client_waits(self, client: str, handler: str, receiver: str) -> None:
        """Note that a client's handler waits for a receiver, or for a target."""
        if (client, receiver) in self._of_clients or len(self._of_clients) < _EDGES_MAX:
            handlers = self._of_clients.setdefault((client, receiver), {})
            if handler in handlers or len(handlers) < _HANDLERS_MAX:
                handlers[handler] = self._loop.time() + _EDGE_S
            self._refresh_within(_REFRESH_S)

    def senders(self, target: str, receiver: str) -> Sequence[str] | None:
        """Return the handlers on whose behalf the running code sends to a receiver. None means an outside sender."""
        if not (client := client_var.get()):
            return self.own_handlers() or None
        handlers = [*self._of_clients.get((client, receiver), {}) | self._of_clients.get((client, target), {})]
        for handler in handlers:
            self.on_client_waits(client, handler, receiver)
        return handlers

    def add(self, handlers: Iterable[str], receiver: Hashable, report: Callable[[], Report]) -> None:
        """Add or renew the edges from handlers to a full receiver."""
        for handler in handlers:
            is_new = (handler, receiver) not in self._edges
            if not is_new or len(self._edges) < _EDGES_MAX:
                self._edges[handler, receiver] = self._loop.time() + _EDGE_S, report
                self._refresh_within(0.0 if is_new else _REFRESH_S)

    def paths_from(self, receiver: Hop) -> tuple[Path, ...]:
        """Return the paths that begin at one of this node's receivers."""
        return ((receiver,), *((receiver, *tail) for tail in self._tails.get(receiver.name, ())))

    def _refresh_within(self, seconds: float) -> None:
        due_at = self._loop.time() + seconds
        if not self._is_closed and (self._timer is None or self._timer.when() > due_at):
            cancel(self._timer)
            self._timer = self._loop.call_at(due_at, self._refresh, context=contextvars.Context())

    def _refresh(self) -> None:
        """Forget the old edges, and extend the paths of the remaining ones by one hop."""
        self._timer = None
        now = self._loop.time()
        self._edges = {key: edge for key, edge in self._edges.items() if now < edge[0]}
        self._of_clients = {key: it for key, it in self._of_clients.items() if now < max(it.values())}
        found: dict[str, list[Path]] = {}
        for (handler, _), (_, report) in self._edges.items():
            found.setdefault(handler, []).extend(path for path in report().paths if _may_follow(handler, path))
        before = self._tails
        self._tails = {handler: shortest(paths) for handler, paths in found.items()}
        if self._edges or self._of_clients:
            self._refresh_within(_REFRESH_S)
        self.on_refreshed(self._tails != before)


def _may_follow(handler: str, path: Path) -> bool:
    """Return whether a path repeats no vertex, and passes the handler only at its end."""
    names = [hop.name for hop in path]
    return len(set(names)) == len(names) and handler not in names[:-1]
