"""All service instances that this node knows, indexed by node, service and target (a callable name). Pure.

`put` replaces all instances of one node, and updates the index only for those that changed. Unchanged instances stay
the same objects. Results are immutable, and are built lazily after a change, so readers never wait and unread changes
cost little.
"""

import types
from collections.abc import Iterable, Mapping

import msgspec

from fdn.messages.name_hints import NameHints
from fdn.registry.instance import Instance, targets_of
from fdn.values.tables import TableTuple

__all__ = ("Change", "InstanceIndex")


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
        self._by_node: dict[str, dict[str, Instance]] = {}
        self._by_service: dict[str, dict[str, Instance]] = {}
        self._by_target: dict[str, dict[str, Instance]] = {}
        self._sorted: dict[str, tuple[Instance, ...]] = {}  # cached per service, until one of its instances changes
        self._all: Mapping[str, tuple[Instance, ...]] | None = None

    def put(self, node: str, instances: Iterable[Instance]) -> list[Change]:
        """Replace all instances of a node, and return the changes. Of two instances of one service, the last counts."""
        former = self._by_node.get(node, {})
        now = {instance.service: instance for instance in instances}
        changes = []
        for service, instance in now.items():
            before = former.get(service)
            if before is instance:
                continue
            if before == instance:
                now[service] = before
            else:
                changes.append(Change(before, instance))
        changes += [Change(before, None) for service, before in former.items() if service not in now]
        if now:
            self._by_node[node] = now
        else:
            self._by_node.pop(node, None)
        return self._apply(changes)

    def put_one(self, node: str, service: str, instance: Instance | None) -> list[Change]:
        """Replace one instance of a node, or remove it with None. Returns the change, if there is one."""
        held = self._by_node.setdefault(node, {})
        before = held.pop(service, None)
        if instance is not None:
            held[service] = instance
        return self._apply([] if before == instance else [Change(before, instance)])

    def _apply(self, changes: list[Change]) -> list[Change]:
        for change in changes:
            self._apply_one(change)
        if changes:
            self.revision += 1
            self._all = None
        return changes

    def services(self) -> Mapping[str, tuple[Instance, ...]]:
        """Return an immutable snapshot of all instances by service, sorted by service and node id."""
        if self._all is None:
            self._all = types.MappingProxyType({name: self.instances(name) for name in sorted(self._by_service)})
        return self._all

    def instances(self, service: str) -> tuple[Instance, ...]:
        """Return the instances of a service, sorted by node id."""
        found = self._sorted.get(service)
        if found is None:
            held = self._by_service.get(service)
            if held is None:
                return ()
            found = self._sorted[service] = TableTuple([held[node] for node in sorted(held)])
        return found

    def get(self, node: str, service: str) -> Instance | None:
        """Return a node's instance of a service, or None."""
        return self._by_service.get(service, {}).get(node)

    def every(self) -> Iterable[Instance]:
        """Iterate over all instances, in no particular order."""
        return (instance for held in self._by_node.values() for instance in held.values())

    def serving(self, target: str) -> tuple[Instance, ...]:
        """Return the instances that serve this name, by node id, in any health."""
        held = self._by_target.get(target)
        return () if held is None else tuple([held[node] for node in sorted(held)])

    def service_of(self, target: str) -> str:
        """Return the service that has this method or function, or `target` itself if no instance serves it."""
        held = self._by_target.get(target)
        return next(iter(held.values())).service if held else target

    def _apply_one(self, change: Change) -> None:
        service, node = change.instance.service, change.instance.node
        self._sorted.pop(service, None)
        if change.before is not None:
            _remove(self._by_service, service, node)
            for target in targets_of(change.before):
                _remove(self._by_target, target, node)
                if target not in self._by_target:
                    self.hints.remove(target)
        if change.after is not None:
            self._by_service.setdefault(service, {})[node] = change.after
            for target in targets_of(change.after):
                if target not in self._by_target:
                    self.hints.add(target)
                self._by_target.setdefault(target, {})[node] = change.after


def _remove(table: dict[str, dict[str, Instance]], key: str, node: str) -> None:
    held = table[key]
    del held[node]
    if not held:
        del table[key]
