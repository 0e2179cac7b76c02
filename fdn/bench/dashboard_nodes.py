"""Simulated members for the dashboard. Only the network and the members' figures are made up.

Their encoded replies pass through the real `AskAll`, collector and web server.
"""

import asyncio
import collections
import random
import time
import types
from collections.abc import Callable, Sequence
from typing import Any, Final, TypeVar

import msgspec

from fdn import __version__
from fdn.errors import NotFound
from fdn.messages.offers import Offer, Offers, encode_offers
from fdn.runtime.control.ask_all import AskAll, ClusterAnswers
from fdn.runtime.diagnostics.journal import Journal
from fdn.runtime.loops.plane_thread import InlinePlane
from fdn.runtime.membership.view import Member, View
from fdn.services.dashboard.collector import OverviewCollector
from fdn.services.dashboard.samples import BUCKETS_JOINED, NodeSample, NodeUsage, SampleQuery, ServiceTraffic
from fdn.services.dashboard.settings import DashboardSettings
from fdn.settings import CallSettings
from fdn.warnings.problems import Problem, ProblemList

__all__ = ("SimulatedMembers",)

_T = TypeVar("_T")
_SERVICES: Final = 50
_CHURN_S: Final = 2.0


class SimulatedMembers:
    """A dashboard source of simulated members.

    Each member serves two of 50 services, and reports new figures in each reply. Every 2 s one member dies, and the
    member that died before returns.

    Attributes:
        reply_bytes: The total size of the members' replies so far.
    """

    def __init__(self, count: int) -> None:
        self._rng = rng = random.Random(count)
        self._journal = Journal(500, time.time)
        self._members: dict[str, Member] = {}
        self._services: dict[str, list[str]] = {}
        for number in range(count):
            name, node = f"n{number + 1}", f"n{number + 1}-{number:016x}"
            endpoints, tags = {"coordination": f"memory://host{number // 8}:7400"}, {"zone": "abc"[number % 3]}
            self._members[node] = Member(node, name, "alive", (1, 0), endpoints, tags, reachable=True, me=not number)
            # The shift gives each member a second, different service.
            self._services[node] = [f"service{(number + shift) % _SERVICES}" for shift in (0, 7)]
        self._offers = {
            node: encode_offers(Offers(tuple(Offer(name, version="1.0") for name in names)))
            for node, names in self._services.items()
        }
        # Samples pick from these prepared figures.
        self._traffic = [_traffic(rng) for _ in range(64)]
        self._view = View(self._members, self._offers)
        # `_dead` is the name of the member that is dead now; empty before the first death.
        self._churned_at, self._dead = time.monotonic(), ""
        self.collector = OverviewCollector(self, "simulated", time.time, DashboardSettings())
        self.reply_bytes = 0

    async def ask(self, request: str, payload: Any = None, *, node: str | None = None) -> Any:
        """Reply to a request for the overview or the members, encoded and decoded as for a real server."""
        if time.monotonic() - self._churned_at > _CHURN_S and len(self._members) > 1:
            self._churn()
        if request == "fdn.node.members":
            return msgspec.to_builtins(list(self._view.members.values()))
        if request != "fdn.dashboard.overview":
            raise NotFound(f"simulated members do not answer {request}")
        return msgspec.msgpack.decode(msgspec.msgpack.encode(await self.collector.overview(payload)))

    async def subscribe(self, pattern: str) -> Any:
        """Refuse a subscription."""
        raise NotFound("simulated members publish no events")

    def view(self) -> View:
        """Return the members."""
        return self._view

    def gone_s(self) -> dict[str, float]:
        """Return the seconds since the dead member died."""
        age_s = time.monotonic() - self._churned_at
        return {node: age_s for node, member in self._view.members.items() if member.status == "dead"}

    async def samples(self, query: SampleQuery, nodes: Sequence[str], timeout_s: float) -> ClusterAnswers:
        """Request a sample from each of `nodes`, through the real `AskAll`."""

        async def reply(node: str, *_: object) -> msgspec.Raw:
            body = msgspec.msgpack.encode(msgspec.msgpack.encode(self._sample(node, query)))
            self.reply_bytes += len(body)
            return msgspec.Raw(body)

        # Stand-ins for the few attributes of the control plane that `AskAll` uses.
        requests = types.SimpleNamespace(request_encoded=reply, is_closed=False)
        control: Any = types.SimpleNamespace(last_view=self._view, requests=requests)
        host = InlinePlane(asyncio.get_running_loop())
        return await AskAll(control, host, CallSettings(), "fdn.dashboard.sample", query, members=nodes).run()

    async def problem_list(self, wait_s: float) -> ProblemList:
        """Return the dead member as the only problem."""
        name = self._dead
        dead = Problem(kind="node_gone", subject=name, level="critical", sentence=f"node {name} is dead", node=name)
        return ProblemList([dead] if name else [], collected_at=time.time())

    async def compute(self, work: Callable[[], _T]) -> _T:
        """Run `work` on this thread, whose processor time the benchmark reads."""
        await asyncio.sleep(0)
        return work()

    def _sample(self, node: str, query: SampleQuery) -> NodeSample:
        rng, now, cursor, step_s = self._rng, time.time(), query.cursors[node], query.step_s
        # The start times of the periods from the member's cursor on. A query without `step_s` gets one period, under 0.
        starts = range(max(cursor, int(now - query.last_s) // step_s * step_s), int(now), step_s) if step_s else [0]
        steps = {
            # The last two arguments are CPU cores and resident bytes.
            at: NodeUsage({name: rng.choice(self._traffic) for name in self._services[node]}, rng.random(), 6e7)
            for at in starts
        }
        # A witness here is a member from which the query wants journal entries; it is not a Raft witness.
        is_witness = query.changes_max and (query.witnesses is None or node in query.witnesses)
        return NodeSample(__version__, now, steps, self._journal.entries(cursor) if is_witness else [])

    def _churn(self) -> None:
        """Revive the dead member, and mark a random member other than the first as dead."""
        if back := self._dead:
            self._journal.write("member", back, f"{back} joined", key="joined")
        victim = self._rng.choice(list(self._members.values())[1:])
        self._churned_at, self._dead = time.monotonic(), victim.name
        self._journal.write("member", victim.name, f"{victim.name} died", key="died", level="error")
        dead = msgspec.structs.replace(victim, status="dead", reachable=False, reason="connection refused")
        self._view = View(self._members | {dead.node: dead}, self._offers)


def _traffic(rng: random.Random) -> ServiceTraffic:
    # `median` is a histogram bucket in units of `BUCKETS_JOINED`: 1.5 to 3.6 ms
    rate, median = rng.uniform(50, 500), rng.uniform(-150, -130)
    buckets = collections.Counter(BUCKETS_JOINED * round(rng.gauss(median, 8)) for _ in range(300))
    # Per second: handled, handled and failed, sent, sent and failed. The durations follow.
    return ServiceTraffic(rate, rate * rng.uniform(0, 0.004), rate, 0.0, dict(buckets))
