"""The driver of load balancing: it supplies the pools with time, randomness, member tags and call outcomes.

A service has a pool only if it needs one: it has a policy in the settings, a caller has passed one for single calls,
its instances have different weights, or one of several is a client. All other services use plain round robin, and their
calls are not observed, which costs nothing. A *target* is a function service, or one method of a service.
"""

import asyncio
import functools
import random
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from fdn.messages.route_directory import BalancingPolicy
from fdn.registry.index import Change
from fdn.registry.instance import Instance
from fdn.registry.routing_table import RegistryDirectory
from fdn.runtime.diagnostics.facts import Fact, InstanceEjected, InstanceReturned
from fdn.runtime.membership.view import EMPTY_VIEW, View
from fdn.settings.policy import Policy

# Round robin needs no pool, so the first policy or weight imports the pools.
if TYPE_CHECKING:
    from fdn.registry.balancing.backend import Backend
    from fdn.registry.balancing.pool import BackendPool, BackendTraits, InstancePicker

__all__ = ("LoadBalancer",)

_NO_POLICY: Final = Policy(eject_after=0)


class LoadBalancer:
    """The load balancing pools of one node. All methods run on the user's loop.

    Args:
        policies: The configured policies, by service; `*` is the default.
        directory: The directory, into which `balance` is installed as its source of pickers.
    """

    def __init__(
        self,
        me: str,
        policies: Mapping[str, Policy],
        directory: RegistryDirectory,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        publish: Callable[[Fact], None],
    ) -> None:
        self._me = me
        self._policies = policies
        self._directory = directory
        self._now = loop.time
        self._rng = rng
        self._publish = publish
        self._view = EMPTY_VIEW
        self._local_tags: Mapping[str, str] = {}
        self._watched: set[str] = set()  # services whose calls are observed because of a per-call policy
        self.pools: dict[str, BackendPool] = {}
        self._groups: dict[str, BackendPool] = {}  # the pools of queue groups
        directory.balance = self.balance

    def on_view(self, view: View) -> None:
        """Take a new view of the cluster. Call it before the directory gets that view."""
        self._view = view
        me = view.members.get(self._me)
        self._local_tags = {} if me is None else me.tags
        for pool in self._groups.values():
            pool.retain(view.members.keys())

    def on_changes(self, changes: Sequence[Change]) -> None:
        """Remove departed instances from the pools, after the directory has applied a view.

        An instance that returns counts as new, and gets a slow start.
        """
        for it in (change.after for change in changes if change.after is not None and change.after.client):
            if (pool := self.pools.get(it.service)) is not None and it.id in pool.backends:
                pool.backends[it.id].has_backlog = _has_backlog(it)
        for service in sorted(
            # `after` is None for an instance that is gone.
            {change.instance.service for change in changes if change.after is None} & self.pools.keys()
        ):
            pool = self.pools[service]
            pool.retain({instance.id for instance in self._directory.index.instances(service)})
            if not pool.backends:
                del self.pools[service]
                self._watched.discard(service)

    def policy(self, target: str) -> Policy | None:
        """Return a target's configured policy: that of its own name, else its service's, else the default."""
        if not self._policies:
            return None
        offered = self._directory.index.serving(target)
        return self._policy_for(target, offered[0].service if offered else "")

    def balance(self, target: str, instances: Sequence[Instance]) -> BalancingPolicy | None:
        """Return the directory's picker for these instances; None means round robin."""
        service = instances[0].service
        policy = self._policy_for(target, service)
        counts_slots = any(it.client for it in instances) and len(self._directory.index.serving_by_id(target)) > 1
        is_watched = policy is not None or service in self._watched or counts_slots
        if not is_watched and len({instance.weight for instance in instances}) == 1:
            return None
        from fdn.registry.balancing.pool import InstancePicker, ObservingPicker

        return self._make_picker(ObservingPicker if is_watched else InstancePicker, instances, policy or _NO_POLICY)

    def _policy_for(self, target: str, service: str) -> Policy | None:
        return self._policies.get(target) or self._policies.get(service) or self._policies.get("*")

    def balance_group(self, group: str, nodes: Mapping[str, int]) -> BalancingPolicy | None:
        """Return the picker of a queue group, by the policy with its name; None means round robin.

        Events report no outcome, so the statistics of calls play no part.
        """
        policy = self._policies.get(group) or self._policies.get("*")
        if policy is None:
            return None
        from fdn.registry.balancing.pool import BackendPool, BackendTraits, InstancePicker

        now = self._now()
        pool = self._groups.setdefault(group, BackendPool(policy, now))
        members = self._view.members
        backends = [
            # All members of a queue group have the same weight, and `nodes` counts them.
            pool.backend(node, BackendTraits(float(count), members[node].tags if node in members else {}), now)
            for node, count in nodes.items()
        ]
        return InstancePicker(pool, backends, policy, self._local_tags, self._now, self._rng)

    def picker_for_policy(self, target: str, ids: Sequence[str], policy: Policy) -> "InstancePicker":
        """Return the picker for a policy that was given for single calls.

        All calls to a service share its ejections and slow start. Without a policy in the settings, these follow the
        last policy given here.
        """
        from fdn.registry.balancing.pool import InstancePicker

        serving = self._directory.index.serving_by_id(target)
        instances = [serving[it] for it in sorted(ids)]
        service = instances[0].service
        if service not in self._watched:
            self._watched.add(service)
            self._directory.forget_routes()  # rebuild the routes, so that they observe this service's calls
        choice = self._make_picker(InstancePicker, instances, policy)
        if self._policies.get(service) is None and "*" not in self._policies:
            self.pools[service].policy = policy
        return choice

    def _make_picker(
        self, kind: "type[InstancePicker]", instances: Sequence[Instance], policy: Policy
    ) -> "InstancePicker":
        from fdn.registry.balancing.pool import BackendPool

        service, now = instances[0].service, self._now()
        pool = self.pools.get(service)
        if pool is None:
            pool_policy = self._policies.get(service) or self._policies.get("*") or _NO_POLICY
            pool = self.pools[service] = BackendPool(pool_policy, now, functools.partial(self._on_ejected, service))
        if pool.policy is _NO_POLICY and policy is not _NO_POLICY:
            pool.policy = Policy()  # a method has a policy of its own
        backends = [pool.backend(one.id, self._traits(one), now) for one in instances]
        return kind(pool, backends, policy, self._local_tags, self._now, self._rng)

    def _traits(self, instance: Instance) -> "BackendTraits":
        """Return an instance's weight and tags. Its own labels override its node's tags."""
        from fdn.registry.balancing.pool import BackendTraits

        member = self._view.members.get(instance.node)
        tags = {**({} if member is None else member.tags), **instance.labels}
        return BackendTraits(instance.weight, tags, instance.concurrency, _has_backlog(instance))

    def _on_ejected(self, service: str, backend: "Backend", seconds: float) -> None:
        """Publish the fact of an ejection for `seconds`, or of a recovery if `seconds` is 0."""
        name = self._directory.address_of(backend.node)
        if seconds:
            self._publish(InstanceEjected(self._now(), service, backend.node, name, backend.failures, seconds))
        else:
            self._publish(InstanceReturned(self._now(), service, backend.node, name))


def _has_backlog(instance: Instance) -> bool:
    return bool(instance.client) and instance.load >= 1.0
