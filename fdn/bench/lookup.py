"""The registry benchmark: the time to look up instances among many, while some change constantly.

A feeder thread plays the control plane: for each change of a member it builds a view of the whole cluster, and hands it
to the user's event loop. There the registry applies the view between look-ups. There is no network, and the members are
simulated.
"""

import asyncio
import dataclasses
import random
import threading
import time
from collections.abc import Callable
from typing import Any, Final

import msgspec

from fdn.bench.round_statistics import tail
from fdn.messages.offers import Offer, Offers, encode_offers
from fdn.registry.routing_table import RegistryDirectory
from fdn.runtime.membership.cluster_view import DecodedRecords, make_view
from fdn.runtime.membership.view import EMPTY_VIEW, NodeRecord, View
from fdn.topologies import swim
from fdn.topologies.identity import NodeId
from fdn.topologies.records import Record

__all__ = ("LookupPlan", "measure_lookups")

_CAPABILITIES: Final = 20
_ZONES: Final = ("eu", "us", "asia")
_LOOKUP_BATCH: Final = 50  # look-ups of each kind between two yields to the event loop


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class LookupPlan:
    """The options of one run of the registry benchmark.

    Attributes:
        services: The number of service names.
        instances: The total number of instances. Every node has one of each service, so this sets the number of nodes.
        changes_per_s: How often an instance reports a new load, each time in a new version of its node's record.
        duration_s: The duration of the run.
    """

    services: int = 100
    instances: int = 10_000
    changes_per_s: float = 100.0
    duration_s: float = 5.0


class _Cluster:
    """Simulated members that exist only as membership records. The feeder thread changes them."""

    def __init__(self, plan: LookupPlan) -> None:
        self._rng = random.Random(1)
        count = max(1, round(plan.instances / plan.services))
        # A claim here is a SWIM statement that a member is alive; `claim.subject` is the member's node id.
        self._claims = [_claim(f"node-{number:04}") for number in range(count)]
        self._offers = {
            claim.subject: [_offer(service, self._rng) for service in range(plan.services)] for claim in self._claims
        }
        self._view = EMPTY_VIEW
        self._records = {claim.subject: self._record(claim.subject, 1) for claim in self._claims}
        self._decoded = DecodedRecords(self._records.get)

    def change(self, number: int) -> None:
        """Change the load of one random instance, and give its node's record the version `number`."""
        node = self._rng.choice(self._claims).subject
        offers = self._offers[node]
        which = self._rng.randrange(len(offers))
        # The step only has to make the load differ from the previous one.
        offers[which] = msgspec.structs.replace(offers[which], load=(offers[which].load + 3) % 10, revision=number)
        self._records[node] = self._record(node, number)

    def view(self) -> View:
        """Build the current view, as the control plane does."""
        me, *others = self._claims
        self._view = make_view(
            me,
            others,
            records=self._decoded,
            rtt_s=lambda node: 0.0005,
            is_linked=lambda node: True,
            neighbours=None,
            broadcast_peers=frozenset(),
            routes={},
            former=self._view,
        )
        return self._view

    def _record(self, node: NodeId, number: int) -> Record:
        offers = msgspec.Raw(encode_offers(Offers(tuple(self._offers[node]))))
        return Record(node, (1, number), msgspec.msgpack.encode(NodeRecord(offers=offers)))


def measure_lookups(plan: LookupPlan) -> dict[str, Any]:
    """Run the benchmark in this process.

    Returns:
        The plan's fields, the number of instances `changed`, and six sets of latencies. `name` and `capability` are
        look-ups, and `route` is the routing of a call. `fresh_name` and `fresh_capability` are the first look-ups of an
        instance that has just changed. `change` is the time to apply a view. Each set has `count`, `p50_us`, `p99_us`,
        `p999_us` and `max_us`.
    """
    return asyncio.run(_measure(plan))


async def _measure(plan: LookupPlan) -> dict[str, Any]:
    loop, directory = asyncio.get_running_loop(), RegistryDirectory()
    queries = directory.queries
    apply_times_s: list[float] = []
    fresh: dict[str, list[float]] = {"fresh_name": [], "fresh_capability": []}
    changed = 0

    def apply_view(view: View) -> None:
        nonlocal changed
        began = time.perf_counter()
        changes = directory.on_view(view)
        apply_times_s.append(time.perf_counter() - began)
        changed += len(changes)
        for change in changes[:1]:  # a look-up of what has just changed is the slowest
            began = time.perf_counter()
            directory.index.instances(change.instance.service)
            middle = time.perf_counter()
            queries.find(min(change.instance.capabilities))
            fresh["fresh_name"].append(middle - began)
            fresh["fresh_capability"].append(time.perf_counter() - middle)

    cluster = _Cluster(plan)
    apply_view(cluster.view())
    # The first view loads all instances, so its figures are discarded.
    for took_so_far in (apply_times_s, *fresh.values()):
        took_so_far.clear()
    changed = 0
    ended = threading.Event()

    def feed() -> None:
        # `number` is the record version, and every record begins at version 1. It also paces the changes.
        began, number = time.perf_counter(), 1
        while not ended.wait(max(0.0, began + number / plan.changes_per_s - time.perf_counter())):
            number += 1
            cluster.change(number)
            loop.call_soon_threadsafe(apply_view, cluster.view())

    rng = random.Random(2)
    names = [_name(rng.randrange(plan.services)) for _ in range(_LOOKUP_BATCH)]
    capabilities = [f"can-{rng.randrange(_CAPABILITIES)}" for _ in range(_LOOKUP_BATCH)]
    # For each kind: the look-up function, its arguments, and the measured seconds.
    kinds: dict[str, tuple[Callable[[str], object], list[str], list[float]]] = {
        "name": (directory.index.instances, names, []),
        "capability": (queries.find, capabilities, []),
        "route": (directory.route, [f"{name}.get" for name in names], []),
    }
    feeder = threading.Thread(target=feed, name="feeder")
    feeder.start()
    try:
        ends_at = time.perf_counter() + plan.duration_s
        while time.perf_counter() < ends_at:
            for look_up, wanted, took in kinds.values():
                for what in wanted:
                    began = time.perf_counter()
                    look_up(what)
                    took.append(time.perf_counter() - began)
            await asyncio.sleep(0)
    finally:
        ended.set()
        await asyncio.to_thread(feeder.join)
    return {
        **{field.name: getattr(plan, field.name) for field in dataclasses.fields(plan)},
        "changed": changed,
        **{kind: tail(took) for kind, (_, _, took) in kinds.items()},
        **{kind: tail(took) for kind, took in fresh.items()},
        "change": tail(apply_times_s),
    }


def _name(service: int) -> str:
    return f"service-{service:03}"


def _offer(service: int, rng: random.Random) -> Offer:
    return Offer(
        _name(service),
        ("get", "put"),
        f"1.{rng.randrange(5)}",
        tuple(sorted({f"can-{service % _CAPABILITIES}", f"can-{(service * 7) % _CAPABILITIES}"})),
        labels={"zone": rng.choice(_ZONES)},
        revision=1,
    )


def _claim(node: str) -> swim.MemberClaim:
    endpoints = {"coordination": "tcp://192.0.2.1:7400"}
    return swim.MemberClaim(NodeId(node), (1, 0), swim.Status.ALIVE, node, endpoints, by=NodeId(node))
