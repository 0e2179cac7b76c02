"""`Foundation.Distributed` of the Elixir 2.0 API: topology, channels, discovery and context propagation."""

import dataclasses
import logging
from collections.abc import Callable, Mapping
from typing import Any, Final, TypeVar

from fdn.errors import NotFound
from fdn.events.queue import Gap
from fdn.foundation import config, service_registry
from fdn.foundation.pids import Pid, current_pid
from fdn.foundation.results import OK, Err, Ok, Result, catalogued
from fdn.foundation.session import FoundationSession, current, served
from fdn.scopes.context import headers
from fdn.scopes.tracing import current_span, trace

__all__ = ("Distributed",)

T = TypeVar("T")
_log = logging.getLogger(__name__)
_TOPOLOGIES: Final = {
    "full_mesh": "full-mesh",
    "hyparview": "hyparview",
    "client_server": "client-server",
    "pub_sub": "hyparview",  # its events travel along Plumtree's broadcast trees
    "static": "static",
}
_WORKLOADS: Final = {
    "low_latency": "full_mesh",
    "high_throughput": "",
    "massive_scale": "hyparview",
    "event_driven": "pub_sub",
}
_PRIORITIES: Final = {"high": 2, "medium": 1, "low": 0}  # a negative priority would permit load shedding
_DELIVERIES: Final[Mapping[str, Mapping[str, Any]]] = {
    "guaranteed": {"confirm": True},
    "at_least_once": {"delivery": "at_least_once"},
    "best_effort": {},
}


class _Topology:
    @staticmethod
    @served()
    def current_topology() -> Result[str]:
        """Return the topology's name, such as `full_mesh`."""
        return Ok(current().node.topology.show()["topology"].replace("-", "_"))

    @staticmethod
    @served()
    def switch_topology(name: str) -> Result[None]:
        """Switch the cluster to `full_mesh`, `hyparview`, `client_server` or `pub_sub`, which is `hyparview`."""
        if name.replace("-", "_") not in _TOPOLOGIES:
            return _unknown("topology", name, _TOPOLOGIES)
        outcome = current().node.topology.set(_TOPOLOGIES[name.replace("-", "_")])
        return Err(catalogued("network_error", outcome["why_not"], context=outcome)) if outcome["why_not"] else OK

    @staticmethod
    @served()
    def optimize_for_workload(workload: str) -> Result[None]:
        """Switch to the topology for a workload. `high_throughput` takes the advisor's recommendation."""
        if workload not in _WORKLOADS:
            return _unknown("workload", workload, _WORKLOADS)
        return _Topology.switch_topology(_WORKLOADS[workload] or current().node.topology.plan()["recommended"])

    @staticmethod
    @served()
    def analyze_performance() -> Result[dict[str, Any]]:
        """Return the advisor's measurements, the estimated cost of each topology, and the `recommended` one."""
        return Ok(current().node.topology.plan())


class _Channels:
    @staticmethod
    @served()
    def send_message(
        channel: str, destination: str | tuple[str, str], message: Any, *, urgency: str = ""
    ) -> Result[None]:
        """Send to a node's name, to `"all"`, to `("service", name)` or to `("capability", name)`."""
        session = current()
        if (route := session.state(_routes).get(channel)) is None:
            return _unknown("channel", channel, session.state(_routes))
        if (priority := _PRIORITIES.get(urgency or route["priority"])) is None:
            return _unknown("urgency", urgency, _PRIORITIES)
        options = {"priority": priority, **_DELIVERIES[route["delivery"]]}
        match destination:
            case "all":
                session.node.publish(f"foundation.channel.{channel}.all", message, **options)
            case str(node) | ("node", node):
                if not session.node.publish(f"foundation.channel.{channel}.node.{node}", message, **options):
                    raise NotFound(f"{node} does not listen on {channel}", hint="call Channels.subscribe on that node")
            case ("service", service):
                session.node.cast(service, message, **options)
            case ("capability", capability):
                if not (instances := session.node.registry.find(capability)):
                    raise NotFound(f"no service has the capability {capability}", hint="see `fdn service ls`")
                # An acknowledged cast takes no `match`, so the reply of a call is the acknowledgement.
                send: Any = session.node.cast if route["delivery"] == "best_effort" else session.node.call
                send(instances[0].service, message, match=capability, priority=priority)
            case _:
                return _unknown("destination", destination, dict.fromkeys(("all", "node", "service", "capability")))
        return OK

    @staticmethod
    def broadcast(channel: str, message: Any, *, urgency: str = "") -> Result[None]:
        """Send to the channel's subscribers on all nodes."""
        return _Channels.send_message(channel, "all", message, urgency=urgency)

    @staticmethod
    @served()
    def subscribe(channel: str, pid: Pid | None = None) -> Result[None]:
        """Send `("channel_message", channel, message)` to `pid` or the caller for each message to this node."""
        session, receiver = current(), pid or current_pid()
        if channel not in session.state(_routes):
            return _unknown("channel", channel, session.state(_routes))

        def deliver(event: Any) -> None:
            if isinstance(event, Gap):
                _log.warning("messages on the channel %s were lost: %s", channel, event)
            else:
                receiver.send(("channel_message", channel, event.payload))

        subscribed = session.state(_subscribed)
        for address in ("all", f"node.{session.name}"):
            subject = f"foundation.channel.{channel}.{address}"
            if (subject, receiver) not in subscribed:
                session.on_end(session.node.subscribe(subject, deliver).close)
                subscribed.add((subject, receiver))
        return OK

    @staticmethod
    @served()
    def configure_routing(rules: Mapping[str, Mapping[str, str]]) -> Result[None]:
        """Add channels, or change their `priority` and `delivery`: `{"audit": {"delivery": "guaranteed"}}`."""
        routes = current().state(_routes)
        changed = {name: {**routes.get(name, routes["data"]), **rule} for name, rule in rules.items()}
        known: dict[str, Mapping[str, Any]] = {"priority": _PRIORITIES, "delivery": _DELIVERIES}
        for key, value in (item for route in changed.values() for item in route.items()):
            if value not in known.get(key, ()):
                return _unknown(key, value, known[key]) if key in known else _unknown("option", key, known)
        routes.update(changed)
        return OK

    @staticmethod
    @served()
    def get_channel_metrics() -> Result[dict[str, dict[str, int]]]:
        """Return the counters of each open link of the data plane, by `NODE CHANNEL`."""
        return Ok({link: dataclasses.asdict(each) for link, each in current().node.stats().data.links.items()})


class _Context:
    @staticmethod
    def with_global_context(context: Mapping[str, Any], function: Callable[[], T]) -> T:
        """Call `function` in one trace. Its messages carry `context` as headers, on every hop."""
        span = current_span()
        with headers({key: str(value) for key, value in context.items()}), trace(span and span.traceparent):
            return function()

    @staticmethod
    def enable_debug_mode() -> Result[None]:
        """Set `dev.debug_mode` on all nodes."""
        return config.set_cluster_wide(["dev", "debug_mode"], True)


class Distributed:
    """`Foundation.Distributed`."""

    Topology = _Topology
    Channels = _Channels
    Discovery = service_registry
    Context = _Context


def _routes(session: FoundationSession) -> dict[str, dict[str, str]]:
    """Create a session's routing table: the default `priority` and `delivery` of each channel."""
    return {
        "coordination": {"priority": "high", "delivery": "guaranteed"},
        "data": {"priority": "medium", "delivery": "best_effort"},
        "gossip": {"priority": "low", "delivery": "best_effort"},
        "events": {"priority": "medium", "delivery": "at_least_once"},
    }


def _subscribed(session: FoundationSession) -> set[tuple[str, Pid]]:
    """Create a session's set of the channels' subjects, each with a pid that subscribes to it."""
    return set()


def _unknown(what: str, given: object, known: Mapping[str, Any]) -> Err:
    return Err(catalogued("invalid_input", f"{what} {given!r} is unknown; expected one of {', '.join(known)}"))
