"""The dependency graph of services: the impact of a failure, the critical services, and cycles."""

from collections.abc import Iterable, Iterator, Mapping

__all__ = ("DependencyGraph", "service_of")


def service_of(target: str, services: Iterable[str]) -> str:
    """Return the service of a target: its longest prefix among `services`, or else all but its last component."""
    known = set(services)
    name = target.partition("@")[0]
    parts = name.split(".")
    for end in range(len(parts), 0, -1):
        if (found := ".".join(parts[:end])) in known:
            return found
    return name.rpartition(".")[0] or name


class DependencyGraph:
    """A directed graph of services. An edge leads from the caller to the callee.

    Args:
        edges: Pairs of caller and callee. A caller may also be a node, on which nothing depends.
        services: The number of nodes of each offered service, whether or not it is called.
    """

    def __init__(self, edges: Iterable[tuple[str, str]], services: Mapping[str, int]) -> None:
        self.services = dict(services)
        self._calls: dict[str, set[str]] = {name: set() for name in services}
        self._called_by: dict[str, set[str]] = {name: set() for name in services}
        for caller, callee in edges:
            for name in (caller, callee):
                self._calls.setdefault(name, set())
                self._called_by.setdefault(name, set())
            if caller != callee:
                self._calls[caller].add(callee)
                self._called_by[callee].add(caller)

    def __contains__(self, name: str) -> bool:
        return name in self._calls

    def names(self) -> list[str]:
        """Return all names in the graph, sorted."""
        return sorted(self._calls)

    def calls(self, name: str) -> list[str]:
        """Return the direct callees."""
        return sorted(self._calls[name])

    def called_by(self, name: str) -> list[str]:
        """Return the direct callers."""
        return sorted(self._called_by[name])

    def edges(self) -> Iterator[tuple[str, str]]:
        """Yield each pair of caller and callee, sorted."""
        return ((caller, callee) for caller in self.names() for callee in self.calls(caller))

    def impact(self, name: str) -> dict[str, int]:
        """Return the callers that a service's failure affects, each with its distance in calls, the nearest first."""
        affected: dict[str, int] = {}
        frontier, distance = {name}, 0
        while frontier:
            distance += 1
            frontier = {caller for each in frontier for caller in self._called_by[each]} - affected.keys() - {name}
            affected |= dict.fromkeys(sorted(frontier), distance)
        return affected

    def critical(self) -> list[tuple[str, int]]:
        """Return each service that has dependants, with their number, direct or indirect. The highest comes first."""
        affected = [(name, len(self.impact(name))) for name in self.names()]
        return sorted(((name, count) for name, count in affected if count), key=lambda each: (-each[1], each[0]))

    def cycles(self) -> list[list[str]]:
        """Return the dependency cycles: the strongly connected components with several services (Kosaraju), sorted.

        The search is iterative, because a chain of calls may be deeper than Python's stack.
        """
        finished: list[str] = []
        unassigned: set[str] = set()
        stack = [("", iter(self._calls))]  # an imaginary root calls every service
        while stack:
            callee = next((it for it in stack[-1][1] if it not in unassigned), None)
            if callee is None:
                finished.append(stack.pop()[0])
            else:
                unassigned.add(callee)
                stack.append((callee, iter(self._calls[callee])))
        found = []
        for first in reversed(finished[:-1]):
            component: set[str] = set()
            frontier = {first} & unassigned
            while frontier:
                component |= frontier
                unassigned -= frontier
                frontier = {caller for name in frontier for caller in self._called_by[name]} & unassigned
            if len(component) > 1:
                found.append(sorted(component))
        return sorted(found)

    def dot(self) -> Iterator[str]:
        """Yield the graph as lines of Graphviz DOT. The edges of cycles are red."""
        cycle_of = {name: at for at, names in enumerate(self.cycles()) for name in names}
        yield "digraph services {"
        for name in self.names():
            yield f'  "{name}"{"" if name in self.services else " [shape=box]"};'
        for caller, callee in self.edges():
            red = caller in cycle_of and cycle_of[caller] == cycle_of.get(callee)
            yield f'  "{caller}" -> "{callee}"{" [color=red]" if red else ""};'
        yield "}"
