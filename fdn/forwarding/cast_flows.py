"""Chooses the queues in which a client's cast or call waits at its node. See `fdn.calls.flow_queues`.

A message is *pinned* if its key or its `@NODE` fixes the instance. It waits only in that instance's queues. Any other
message may go to each instance, so it waits in the queues of all of them.

Such a message would wait behind the pinned messages of a hung instance, and hold up the other instances. So while
pinned messages wait, it gets its instance at its arrival.

A waiting cast was accepted while an instance was ready. If all instances drain before it leaves, it still goes to the
last one, whose drain waits for it.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator

from fdn.calls.caller import Caller
from fdn.calls.flow_queues import FlowKeys, FlowQueues, WaitingMessage
from fdn.errors import Error
from fdn.messages.route_directory import Route
from fdn.runtime.data.send_options import SendOptions, key_of, options_from_wire
from fdn.runtime.data.unsent import Unsent
from fdn.runtime.links.sessions import Session
from fdn.transports.channel import Channel
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

__all__ = ("CastFlows",)

_ANY_INSTANCE = ""
_MATCH = int(MetaKey.MATCH)
_ROUTES_MAX = 4096


class CastFlows:
    """Computes the `FlowKeys` of casts and calls. All methods belong to the data plane's loop."""

    def __init__(self, caller: Caller, queues: FlowQueues, has_rate: Callable[[str], bool]) -> None:
        self._has_rate = has_rate
        self._caller = caller
        self._queues = queues
        self._last_routes: dict[tuple[str, str], Route] = {}  # by the target and the match of waiting casts

    def of(self, envelope: Envelope, chosen: str = "") -> FlowKeys:
        """Return the flow to a message's service, or to the one instance that its target, key or `chosen` names."""
        name, _, instance = envelope.to.partition("@")
        if (route := self._route_of(envelope)) is None:
            # If the target appears meanwhile, it may be a method of its prefix.
            prefix = name.rpartition(".")[0] or f"{name}."
            return FlowKeys((("to", name, _ANY_INSTANCE), ("to", prefix, _ANY_INSTANCE)))
        service = self._caller.service_of(name)
        key = None if route.only else key_of(envelope.meta)
        node = (chosen or route.only) if key is None else route.node_of_key(key)
        nodes = (node,) if node else route.nodes
        is_pinned = instance or chosen or key is not None
        # `_ANY_INSTANCE` keeps a service's messages in order while its instances change.
        receivers = tuple((service, each) for each in (nodes if is_pinned else (_ANY_INSTANCE, *nodes)))
        path = tuple(("to", *receiver) for receiver in receivers)
        blocker = self._caller.allowances.blocker
        # The flow is blocked while every node that could take the message is full, and always under a rate limit.
        return FlowKeys(
            path=(*path, node) if node else path,
            receivers=receivers,
            is_blocked=lambda: self._has_rate(name) or all(blocker(it, route.to) for it in nodes),
        )

    def choose(self, session: Session, envelope: Envelope) -> str:
        """Return the node for a message that arrives behind pinned ones. Return "" if the choice can wait."""
        backlog = self._queues.backlogs.get(session)
        if backlog is None or (route := self._route_of(envelope)) is None or route.only:
            return ""
        if (options := options_from_wire(envelope.meta)) is not None and (options.key is not None or options.match):
            return ""
        service = self._caller.service_of(envelope.to)
        queues = (backlog.queues.get(key) for it in route.nodes for key in ((service, it), ("to", service, it)))
        if all((service, _ANY_INSTANCE) in queue[-1].flow.receivers for queue in queues if queue):
            return ""
        full = [it for it in route.nodes if (service, it) in backlog.queues]
        return self._caller.allowances.choose(route, route.next_but(full) if full else route.next(), full)

    def remember_route(self, envelope: Envelope) -> None:
        """Note the ready instances for a cast that begins to wait."""
        if not self._queues.backlogs or len(self._last_routes) >= _ROUTES_MAX:
            self._last_routes.clear()
        self._last_route(envelope.to, _match_of(envelope))

    def last_resort(self, message: WaitingMessage) -> str:
        """Return the node that was last ready for a waiting cast. Return "" while any instance is ready."""
        envelope = message.envelope
        # Without receivers, the cast had no instance at its arrival.
        if not message.flow.receivers or (route := self._last_route(envelope.to, _match_of(envelope))) is None:
            return ""
        return route.node_of_key(key_of(envelope.meta) or envelope.to)

    def unsent(self) -> Iterator[Unsent]:
        """Yield the waiting casts that only a draining instance can take, for `fdn.calls.send_barrier`."""
        last_route = functools.cache(self._last_route)
        for message in self._queues.messages():
            envelope = message.envelope
            is_routed_cast = envelope.kind == Kind.CAST and message.flow.receivers
            if is_routed_cast and (route := last_route(envelope.to, _match_of(envelope))) is not None:
                yield Unsent(message, Channel.DATA, tuple(route.nodes), envelope.to)

    def _last_route(self, target: str, match: str) -> Route | None:
        """Return the last route to ready instances, or None while the target has such a route."""
        with contextlib.suppress(Error):
            self._last_routes[target, match] = self._caller.route(target, SendOptions(match=match) if match else None)
            return None
        return self._last_routes.get((target, match))

    def is_offered(self, envelope: Envelope, node: str) -> bool:
        """Return whether a node still takes the messages for an envelope's target."""
        route = self._route_of(envelope)
        return route is not None and node in route.nodes

    def _route_of(self, envelope: Envelope) -> Route | None:
        try:
            return self._caller.route(envelope.to, None)
        except Error:
            return None  # the attempt to send reports the error


def _match_of(envelope: Envelope) -> str:
    match = envelope.meta.get(_MATCH) if envelope.meta else None
    return match if isinstance(match, str) else ""
