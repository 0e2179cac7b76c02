"""The decisions of a rolling restart, from one snapshot of the cluster's health. Pure.

It orders the nodes, checks that stopping a node costs no replicated log its majority, and finds regressions against the
baseline from before the run.
"""

import fnmatch
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final

import msgspec

__all__ = ("ClusterHealth", "HealthBaseline", "MemberHealth", "ReplicatedLog")

_ROLE_ORDER: Final = ("stateless", "member", "learner", "witness", "voter", "leader")


class MemberHealth(msgspec.Struct, frozen=True):
    """The role and health of one member.

    Attributes:
        role: `stateless`, `member`, `learner`, `witness`, `voter` or `leader`.
        boot: Identifies the member's incarnation, and changes with each start.
        fault: Why the member does not serve; empty if it does.
    """

    name: str
    version: str
    role: str
    boot: str
    host: str = ""
    is_running: bool = True
    has_disk: bool = True
    fault: str = ""


class ReplicatedLog(msgspec.Struct, frozen=True):
    """The health of one replicated log: that of consensus, of a stream, or of a partition.

    Attributes:
        holders: The names of the voters or replicas.
        lagging: The replicas that have not caught up.
        outage: Why the log is unavailable; empty if it is available.
    """

    name: str
    holders: Sequence[str]
    lagging: Collection[str] = ()
    outage: str = ""


class HealthBaseline(msgspec.Struct, frozen=True):
    """The health of the cluster before the first restart.

    Attributes:
        serving: The names of the members that serve.
        services: The names of the nodes with a working instance, by service.
        problems: The ids of the problems.
        client_services: The part of `services` that clients serve.
    """

    serving: list[str]
    services: dict[str, list[str]]
    problems: list[str]
    client_services: dict[str, list[str]] = {}


class ClusterHealth(msgspec.Struct, frozen=True):
    """A snapshot of the cluster's health.

    Attributes:
        members: The members by name.
        services: The names of the nodes with a working instance, by service.
        problems: The level and sentence of each problem by id.
    """

    members: Mapping[str, MemberHealth]
    logs: Sequence[ReplicatedLog] = ()
    services: Mapping[str, Collection[str]] = {}
    problems: Mapping[str, tuple[str, str]] = {}

    def restart_order(self, names: Collection[str]) -> list[str]:
        """Return the restart order: nodes that are down first, then by role from stateless nodes to the leader."""
        chosen = [self.members[name] for name in names]
        return [it.name for it in sorted(chosen, key=lambda it: (it.is_running, _ROLE_ORDER.index(it.role), it.name))]

    def baseline(self) -> HealthBaseline:
        """Return the baseline with which `regressions` compares later snapshots."""
        problems = [key for key, (level, _) in self.problems.items() if level != "notice"]
        services = {service: sorted(nodes) for service, nodes in self.services.items()}
        return HealthBaseline(sorted(self._serving()), services, sorted(problems))

    def obstacles(self, name: str) -> list[str]:
        """Return why a node must not stop yet. A node that is down has no obstacle."""
        if name not in self.members or not self.members[name].is_running:
            return []
        found, serving = [], self._serving()
        for log in self.logs:
            others = [it for it in log.holders if it != name]
            unavailable = [it for it in others if it not in serving or it in log.lagging]
            if log.outage:
                found.append(f"{log.name}: {log.outage}")
            # If no other replica is unavailable, waiting cannot help. `interruptions` reports that case.
            elif name in log.holders and unavailable and 2 * (len(others) - len(unavailable)) <= len(log.holders):
                reasons = (f"{it} {'has not caught up' if it in serving else 'does not serve'}" for it in unavailable)
                found.append(f"{log.name} would lose its majority: {', '.join(reasons)}")
        return found

    def interruptions(self, name: str, of_clients: Collection[str] = ()) -> list[str]:
        """Return the logs and services that are unavailable while a node is down, however long the restart waits.

        Args:
            of_clients: The services that only clients serve at that node. They move to any other running member.
        """
        moving = of_clients if any(it.is_running and it.name != name for it in self.members.values()) else ()
        # A stopping voter hands its vote over, or gives it up, if any other member can hold the log.
        successors = [it for it in self.members.values() if it.is_running and it.role not in ("stateless", "witness")]
        # The comparison of booleans means that a node with a disk needs a successor with a disk.
        has_successor = any(it.name != name and it.has_disk >= self.members[name].has_disk for it in successors)
        # A log with fewer than three replicas has no majority while one is down.
        logs = [it.name for it in self.logs if name in it.holders and len(it.holders) < 3]
        logs = [it for it in logs if it != "consensus" or not has_successor]
        services = [f"service {it}" for it, nodes in self.services.items() if [*nodes] == [name] and it not in moving]
        return [*dict.fromkeys("tasks and actors" if it.startswith("partition ") else it for it in logs), *services]

    def would_lose_data(self, name: str) -> bool:
        """Return whether a node holds the only replica of the consensus log, and only in memory."""
        return not self.members[name].has_disk and "consensus" in self.interruptions(name)

    def regressions(self, before: HealthBaseline, ignored: Collection[str] = ()) -> dict[str, str]:
        """Return a sentence for each regression against `before`, by id. `ignored` holds ids, kinds, and patterns."""
        return {
            key: sentence
            for key, sentence in self._find_regressions(before)
            # An id has the form `KIND:SUBJECT`, which may end with `@NODE`. Each of these prefixes selects it too.
            if not any(fnmatch.fnmatchcase(key, it) or key.startswith((f"{it}:", f"{it}@")) for it in ignored)
        }

    def _find_regressions(self, before: HealthBaseline) -> Iterator[tuple[str, str]]:
        serving = self._serving()
        for name in before.serving:
            if name not in serving:
                fault = self.members[name].fault if name in self.members else "it is no member"
                yield f"node:{name}", f"{name} does not serve: {fault}"
        for service in before.services:
            for name in sorted(serving & self._lost_instances(service, before)):
                yield f"service:{service}@{name}", f"{name} has no working instance of {service}"
        for key, (level, sentence) in self.problems.items():
            kind, _, subject = key.partition(":")
            # That node was gone before the run, and a restart can undo the acknowledgement of its problem.
            was_gone = kind == "node_gone" and subject not in before.serving
            if level in ("critical", "warning") and key not in before.problems and not was_gone:
                yield key, sentence

    def _lost_instances(self, service: str, before: HealthBaseline) -> set[str]:
        """Return the nodes whose instance of a service has ended, and has not moved to another node.

        A node's own instance may move with a supervised child or a leadership, so one new instance makes up for one
        lost. All clients of one node share one instance, so any one instance makes up for all those of clients.
        """
        of_clients = {*before.client_services.get(service, ())}
        own = {*before.services[service]} - of_clients
        working = {*self.services.get(service, ())}
        elsewhere = working - own
        if of_clients:
            return (own - working) | (set() if elsewhere else of_clients)
        return own - working if len(working) < len(own) else set()

    def _serving(self) -> set[str]:
        return {name for name, it in self.members.items() if not it.fault}
