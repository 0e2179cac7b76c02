"""All service instances that this node knows, indexed by node, service and target (a callable name). Pure.

`put` replaces all instances of one node, and updates the index only for those that changed. Unchanged instances stay
the same objects. Results are immutable, and are built lazily after a change, so readers never wait and unread changes
cost little.
"""

import types
from collections.abc import Collection, Iterable, Mapping
from typing import TypeAlias

import msgspec

from fdn.messages.name_hints import NameHints
from fdn.registry.instance import Instance, targets_of
from fdn.values.tables import TableTuple

__all__ = ("Change", "InstanceIndex")

_Places: TypeAlias = dict[tuple[str, str], Instance]  # by node id and client id, in the order of their appearance


class Change(msgspec.Struct, frozen=True):
    """A change of one service instance.

    Attributes:
        before: The previous state; None for a new instance.
        after: The new state; None for a removed instance.
    """

    before: Instance | None
    after: Instance | None

    @property
    def instance(self) -> Instance:
        """The latest known state of the instance."""
        found = self.after or self.before
        assert found is not None
        return found


class InstanceIndex:
    """The index of all known service instances.

    Attributes:
        revision: Grows with every change.
    """

    def __init__(self) -> None:
        self.revision = 0
        self.hints = NameHints()  # the target names, for "did you mean" hints
        self._by_node: dict[str, dict[str, dict[str, Instance]]] = {}  # by node, service and client id
        self._by_service: dict[str, _Places] = {}
        self._by_target: dict[str, _Places] = {}
        self._by_id: dict[str, dict[str, Instance]] = {}  # cached per target, until one of its instances changes
        self._sorted: dict[str, tuple[Instance, ...]] = {}  # cached per service, until one of its instances changes
        self._all: Mapping[str, tuple[Instance, ...]] | None = None

    def put(self, node: str, instances: Iterable[Instance]) -> list[Change]:
        """Replace all instances of a node, and return the changes. Of two with one service and id, the last counts."""
        by_service: dict[str, list[Instance]] = {}
        for instance in instances:
            by_service.setdefault(instance.service, []).append(instance)
        return self.put_services(node, by_service | {it: [] for it in self.services_of(node) if it not in by_service})

    def put_services(self, node: str, by_service: Mapping[str, Iterable[Instance]]) -> list[Change]:
        """Replace a node's instances of some services, and return the changes."""
        held = self._by_node.setdefault(node, {})
        changes = []
        for service, instances in by_service.items():
            former = held.pop(service, {})
            now = {instance.client: instance for instance in instances}
            for client, instance in now.items():
                if (before := former.pop(client, None)) is not None and before == instance:
                    now[client] = before
                else:
                    changes.append(Change(before, instance))
            changes += [Change(before, None) for before in former.values()]
            if now:
                held[service] = now
        if not held:
            del self._by_node[node]
        for change in changes:
            self._apply_one(change)
        if changes:
            self.revision += 1
            self._all = None
        return changes

    def services_of(self, node: str) -> Collection[str]:
        return self._by_node.get(node, {}).keys()

    def services(self) -> Mapping[str, tuple[Instance, ...]]:
        """Return an immutable snapshot of all instances by service, sorted by service and node id."""
        if self._all is None:
            self._all = types.MappingProxyType({name: self.instances(name) for name in sorted(self._by_service)})
        return self._all

    def instances(self, service: str) -> tuple[Instance, ...]:
        """Return the instances of a service, sorted by node id and client id. A client that moves counts once."""
        found = self._sorted.get(service)
        if found is None:
            held = self._by_service.get(service)
            if held is None:
                return ()
            found = self._sorted[service] = TableTuple(_distinct(held).values())
        return found

    def serving_on(self, node: str, target: str) -> list[Instance]:
        """Return a node's instances of a target, with the clients that have also reached another node."""
        held = self._by_node.get(node, {})
        services = (held.get(service, {}) for service in (target, target.rpartition(".")[0]))
        return [it for instances in services for it in instances.values() if target in targets_of(it)]

    def every(self) -> Iterable[Instance]:
        """Iterate over all instances, in no particular order."""
        return (instance for service in self._by_service for instance in self.instances(service))

    def serving(self, target: str) -> tuple[Instance, ...]:
        """Return the instances that serve this name, in any health, in the order of `instances`."""
        return tuple(self.serving_by_id(target).values())

    def serving_by_id(self, target: str) -> Mapping[str, Instance]:
        if (found := self._by_id.get(target)) is None:
            if (held := self._by_target.get(target)) is None:
                return {}
            found = self._by_id[target] = _distinct(held)
        return found

    def service_of(self, target: str) -> str:
        """Return the service that has this method or function, or `target` itself if no instance serves it."""
        held = self._by_target.get(target)
        return next(iter(held.values())).service if held else target

    def _apply_one(self, change: Change) -> None:
        before, after = change.before, change.after
        service, place = change.instance.service, (change.instance.node, change.instance.client)
        self._sorted.pop(service, None)
        targets = () if after is None else targets_of(after)
        for target in () if before is None else targets_of(before):
            self._by_id.pop(target, None)
            if target not in targets and _remove(self._by_target, target, place):
                self.hints.remove(target)
        if after is None:
            _remove(self._by_service, service, place)
            return
        self._by_service.setdefault(service, {})[place] = after
        for target in targets:
            self._by_id.pop(target, None)
            if target not in self._by_target:
                self.hints.add(target)
            self._by_target.setdefault(target, {})[place] = after


def _distinct(held: _Places) -> dict[str, Instance]:
    """Return instances by id, in order. Of a client's two nodes, the better one counts, and else the later one."""
    best: dict[str, Instance] = {}
    for it in held.values():
        if (other := best.get(it.id)) is None or (it.ready, it.is_well) >= (other.ready, other.is_well):
            best[it.id] = it
    return {it.id: it for it in sorted(best.values(), key=lambda it: (it.node, it.client))}


def _remove(table: dict[str, _Places], key: str, place: tuple[str, str]) -> bool:
    """Remove an instance, and return whether it was the last one of its key."""
    held = table[key]
    held.pop(place, None)
    if not held:
        del table[key]
    return not held
