"""The membership methods of a node: its own identity, the other members, and system requests to them."""

import functools
import operator
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from fdn.assembly.builder import Assembly
from fdn.errors import BadRequest, NotFound
from fdn.messages.offers import Offer
from fdn.registry.service import Registry
from fdn.registry.system.topology import Topology
from fdn.runtime.diagnostics.facts import Fact
from fdn.runtime.membership.view import EMPTY_VIEW, Member, View
from fdn.runtime.parts.hand_over import PendingMove, RetireReport
from fdn.transports.channel import Channel
from fdn.values.durations import Duration, to_seconds
from fdn.values.tables import TableTuple

if TYPE_CHECKING:
    from fdn.metrics.api import Metrics
    from fdn.metrics.query import MetricsQuery, MetricsResult
    from fdn.runtime.control.ask_all import ClusterAnswers, MemberSelection, Merge
    from fdn.verbs.port import NodePort
    from fdn.verbs.stats import NodeStats

__all__ = ("NodeMembershipMethods",)


class NodeMembershipMethods(Assembly):
    """The methods of a node that describe the cluster."""

    # the sorted members of the last view, cached because programs poll `members`
    _sorted_members: tuple[View, tuple[Member, ...]] = EMPTY_VIEW, TableTuple()

    __slots__ = ()

    @property
    def endpoint(self) -> str:
        """The coordination endpoint, which other nodes join and clients connect to."""
        return self._endpoints.get(Channel.COORDINATION.value, "")

    @property
    def endpoints(self) -> Mapping[str, str]:
        """Channel name to advertised endpoint."""
        return dict(self._endpoints)

    @property
    def node_id(self) -> str:
        """The unique id of the node. Alias of `id`."""
        return self.id

    @property
    def node_name(self) -> str:
        """The name of the node. Alias of `name`."""
        return self.name

    def __repr__(self) -> str:
        where = f" at {self.endpoint} reachable={len(self.reachable())}" if self._state == "running" else ""
        return f"<Node {self.name!r} {self._state}{where} cluster={self.settings.cluster!r}>"

    @property
    def http(self) -> str:
        """The node's HTTP address as `http://HOST:PORT`; empty if HTTP is off."""
        part = self._parts.get("http_dns")
        return "" if part is None else str(part.http)

    @property
    def dns(self) -> str:
        """The node's DNS address as `HOST:PORT`; empty if DNS is off."""
        part = self._parts.get("http_dns")
        return "" if part is None else str(part.dns)

    def members(self) -> tuple[Member, ...]:
        """Return all remembered members, including dead and departed members, sorted by name."""
        view, (sorted_view, members) = self._view, self._sorted_members
        if view is not sorted_view:
            by_id = map(view.members.__getitem__, sorted(view.members))  # two sorts of strings beat one of pairs
            members = TableTuple(sorted(by_id, key=operator.attrgetter("name")))
            self._sorted_members = view, members
        return members

    def reachable(self) -> tuple[Member, ...]:
        """Return the members that are alive, not wedged, and connected, including this node."""
        return TableTuple(member for member in self.members() if member.reachable)

    def neighbours(self) -> tuple[Member, ...]:
        """Return the members to which this node has direct links. A full mesh links all living members."""
        return TableTuple(member for member in self.members() if member.neighbour)

    @property
    def topology(self) -> Topology:
        """The cluster's topology, which can be inspected and changed at run time."""
        return Topology(functools.partial(self.ask, self.id))

    def offers(self) -> Mapping[str, tuple[Offer, ...]]:
        """Return the services of each living member, by node id."""
        return self._directory.offers()

    @property
    def registry(self) -> Registry:
        """The local copy of the cluster's service registry."""
        if self._registry is None:
            raise self._misuse_error()
        return self._registry

    @property
    def metrics(self) -> "Metrics":
        """This program's own counters, gauges and histograms, and queries over the cluster's metrics."""
        metrics: Metrics | None = getattr(self, "_metrics", None)
        if metrics is None:
            from fdn.metrics import api

            made = api.Metrics(self.settings.section("metrics"), self._query_metrics)
            metrics = vars(self).setdefault("_metrics", made)  # two threads may get here at once
        return metrics

    async def _query_metrics(self, query: "MetricsQuery") -> "MetricsResult":
        self._check_running()
        # `_host` is the control plane's loop: `run` awaits a coroutine there, and `call` a plain function
        result: MetricsResult = await self._host.run((await self._parts.load("metrics")).query(query))
        return result

    @functools.cached_property
    def _port(self) -> "NodePort":
        from fdn.verbs.port import NodePort

        return NodePort(self)

    def facts(self) -> AsyncIterator[Fact]:
        """Iterate over changes of members and links until the node stops. A slow reader gets `FactsMissed`."""
        return self._facts.read()

    async def ping(self, node: str, channel: str = "data", timeout: Duration | None = None) -> float:
        """Return the round-trip time to a member on one channel, in seconds. A `timeout` of None is `calls.timeout_s`.

        Raises:
            NotFound: The member is unknown, or has not yet been probed on `gossip`.
            Unreachable: The channel has no route to the member.
            DeadlineExceeded: No answer came in time.
        """
        timeout = to_seconds("timeout", self.settings.calls.timeout_s if timeout is None else timeout, required=True)
        self._check_running()
        if channel not in tuple(Channel):
            raise BadRequest(f"channel={channel!r}", hint=f"expected one of {', '.join(Channel)}")
        member = self._view.named(node)
        if member is None:
            raise NotFound(f"no member is named {node!r}", hint="`fdn members` lists them")
        started = self._loop.time()
        if channel == Channel.COORDINATION.value:
            await self.ask(member.node, "fdn.node.ping", timeout=timeout)
        elif channel == Channel.GOSSIP.value:
            # Fetch a fresh view, because the control plane publishes none when only a round-trip time changes.
            current = (await self._host.call(self._control.view)).members.get(member.node, member)
            if current.rtt_us is None:
                raise NotFound(f"{node} has not been probed yet", hint="try again in a second")
            return current.rtt_us / 1e6
        else:
            await self._caller.ping(member.node, Channel(channel), timeout)
        return self._loop.time() - started

    async def ask(self, node: str, request: str, payload: Any = None, *, timeout: Duration | None = None) -> Any:
        """Send a system request, such as `fdn.node.info`, to one member.

        The member's control plane answers even while its user code is stuck.

        Raises:
            NotFound: The member or the request is unknown.
            Unreachable: The channel has no route to the member.
            DeadlineExceeded: No answer came in time.
        """
        self._check_running()
        member = self._view.named(node)
        if member is None:
            raise NotFound(f"no member is named {node!r}", hint="`fdn members` lists them")
        timeout_s = self.settings.calls.timeout_s if timeout is None else to_seconds("timeout", timeout)
        return await self._host.run(self._control.send_request(member.node, request, payload, timeout_s))

    async def ask_all(
        self,
        request: str,
        payload: Any = None,
        *,
        members: "MemberSelection" = None,
        merge: "Merge | None" = None,
        initial: Any = None,
        timeout: Duration | None = None,
        bytes_max: int | None = None,
    ) -> "ClusterAnswers":
        """Send one system request to every member, this node included, and account for each of them.

        Args:
            request: A system request, such as `fdn.node.info`.
            payload: The request's payload.
            members: Names or node ids, or a function that selects from `members()`. None selects every member.
            merge: Called as `merge(merged, member, answer)` when an answer arrives; returns the new merged value.
            initial: The merged value before the first answer.
            timeout: Time for all answers together. None takes `calls.timeout_s`.
            bytes_max: Encoded bytes of all accepted answers together. None takes `calls.ask_all_bytes_max`.

        Returns:
            The answers, and the reason for each member that gave none. A member's failure raises nothing.

        Raises:
            BadRequest: An argument is invalid.
        """
        from fdn.runtime.control.ask_all import AskAll

        self._check_running()
        return await AskAll(
            self._control,
            self._host,
            self.settings.calls,
            request,
            payload,
            members=members,
            merge=merge,
            initial=initial,
            timeout_s=to_seconds("timeout", timeout),
            bytes_max=bytes_max,
        ).run()

    async def retire(
        self, *, timeout: Duration | None = None, progress: Callable[[Sequence[PendingMove]], object] | None = None
    ) -> RetireReport:
        """Move this node's votes, copies and leaderships to other members, and drain.

        Afterwards, stop the node and discard its `data_dir`. After an error or a cancellation, the node keeps serving
        and takes copies again, unless it has drained already.

        Args:
            timeout: The longest wait. None waits as long as data moves.
            progress: Called with the pending moves whenever they change.

        Raises:
            Conflict: A move has been impossible for 10 s, for example because no other member has a `data_dir`.
            DeadlineExceeded: The timeout has passed.
        """
        self._check_running()
        timeout_s = to_seconds("timeout", timeout)
        report: RetireReport = await (await self._parts.load("retirement")).retire(timeout_s, progress)
        return report

    async def stats(self) -> "NodeStats":
        """Return a snapshot of every component's counters."""
        from fdn.runtime.stats import OutsideStats, TimersStats
        from fdn.verbs.stats import NodeStats

        self._check_running()
        control = await self._host.call(self._control.stats)
        # the remaining fields of `NodeStats`, by name
        work = await self._work_stats()
        timers, outside = work["parts"].get("timers", TimersStats()), work["parts"].get("http_dns", OutsideStats())
        return NodeStats(control, self._data.stats(), timers=timers, outside=outside, **work)
