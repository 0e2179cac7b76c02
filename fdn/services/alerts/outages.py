"""Problems derived from membership: a node or service is gone or unhealthy, or consensus is at risk. Pure.

A member is *stalled* while its event loop is blocked, and *wedged* once that has lasted for `data.stall_max_s`. In a
`Problem`, `look` is a command that shows more, and `causes` has the ids of problems that would explain it. `hold_s` is
how long it must last before an alert fires; None means `alerts.worse_s`.
"""

import collections
import shlex
from collections.abc import Collection, Iterator, Mapping, MutableMapping, Sequence
from typing import Final

from msgspec.structs import replace

from fdn.messages.offers import decode_services
from fdn.registry.instance import Health, Instance, instances_of, unavailable_reason
from fdn.runtime.membership.network_partition import has_crashed
from fdn.runtime.membership.view import Member, NodeState, View
from fdn.runtime.parts.trends import rough_duration
from fdn.services.alerts.vitals import Vitals, callee_problem_ids
from fdn.warnings.problems import Problem

__all__ = (
    "consensus_problems",
    "crash_causes",
    "escalate_causes",
    "gone_nodes",
    "gone_services",
    "halted_nodes",
    "harmless_deaths",
    "impaired_services",
    "instances_in",
    "members_by_name",
    "note_withdrawals",
    "remember_services",
    "unwell_nodes",
)

_STATUSES: Final = ("dead", "left", "suspect", "alive")  # among members with one name, the later status wins
_HOSTS_MAX: Final = 3
_WITHDRAWN: Final = " (withdrawn)"  # behind the name of a last host; no member has such a name
_SERVICES_MAX: Final = 1000
_DETECTION_DELAY_S: Final = 15.0  # errors may seem this much older than the halt that causes them
_Instances = Mapping[str, list[Instance]]

# The gossiped report is limited in length, and has no space for this case.
_UNRELATED_GROUPS: Final = "if these are unrelated clusters, only correct `join` or `bind`, and move no data; "


def members_by_name(view: View) -> dict[str, Member]:
    """Return the members by name. A node that restarted with a new id replaces its dead predecessor."""
    return {each.name: each for each in sorted(view.members.values(), key=lambda it: _STATUSES.index(it.status))}


def instances_in(view: View) -> dict[str, list[Instance]]:
    """Return the instances on living members, by service."""
    found: dict[str, list[Instance]] = collections.defaultdict(list)
    for node, encoded in view.offers.items():
        offers = decode_services(encoded)
        for offer in (*offers.services, *offers.aside):
            found[offer.name] += instances_of(view.members[node], offer)
    return dict(found)


def remember_services(
    services: MutableMapping[str, tuple[str, ...]], instances: _Instances, alerting: Mapping[str, str]
) -> None:
    """Record in `services` the hosts of each service that has a healthy instance.

    If the table is full, a service without instances and without an open alert is evicted.
    """
    evictable = [name for name in services if name not in instances and name not in alerting]
    for name, found in instances.items():
        if hosts := sorted({each.node_name for each in found if each.is_well}):
            if name not in services and len(services) >= _SERVICES_MAX:
                if not evictable:
                    continue
                del services[evictable.pop(0)]
            services[name] = tuple(hosts[:_HOSTS_MAX])


def note_withdrawals(
    services: MutableMapping[str, tuple[str, ...]],
    instances: _Instances,
    members: Mapping[str, Member],
    withdrawn: Collection[tuple[str, str]],
) -> None:
    """Mark in `services` each last host that has withdrawn its service, so that its later death does not lose it.

    Args:
        withdrawn: Each service and host whose last entry in the journal is a withdrawal.
    """
    for name, hosts in services.items():
        if name not in instances:
            services[name] = tuple(
                host + _WITHDRAWN if (name, host) in withdrawn or _has_record(members.get(host)) else host
                for host in hosts
            )


def _has_record(member: Member | None) -> bool:
    """Return whether a member lives, and its offers are known."""
    return member is not None and member.status == "alive" and bool(member.version)


def harmless_deaths(
    members: Mapping[str, Member],
    dead_workers: Collection[str],
    dead_visitors: Collection[str],
    services: Mapping[str, Sequence[str]],
    instances: _Instances,
) -> set[str]:
    """Return the names of the dead visitors and stateless workers whose death leaves no service without instances.

    A worker's death is harmless only while another stateless worker lives.

    Args:
        dead_workers: The ids of the dead members that were stateless.
        dead_visitors: The ids of the dead members that were visitors without a vote.
        services: The last hosts of each service that has ever worked.
    """
    dead = set(dead_visitors)
    if dead_workers and any(it.is_stateless and it.status in ("alive", "suspect") for it in members.values()):
        dead.update(dead_workers)
    if not dead:
        return set()
    missed = {host for name, hosts in services.items() if name not in instances for host in hosts}
    return {name for name, it in members.items() if it.node in dead and it.status == "dead"} - missed


def gone_nodes(
    members: Mapping[str, Member],
    hold_s: float,
    vitals: Mapping[str, Vitals] | None = None,
    replaced: Collection[str] = (),
) -> Iterator[Problem]:
    """Yield `node_gone` for each dead or wedged member. A graceful leave is no problem.

    A member in `replaced` gets only the level `notice`.
    """
    for name, member in members.items():
        if member.status == "dead":
            text, reason = f"node {name} is dead", member.reason or "it answers no probe"
        elif member.status != "left" and member.state == "wedged":
            text, reason = f"node {name} is wedged", "its event loop is blocked for longer than data.stall_max_s"
            text += f" by {vitals[name].work}" if vitals and name in vitals and vitals[name].work else ""
        else:
            continue
        yield Problem(
            kind="node_gone",
            subject=name,
            level="notice" if name in replaced else "critical",
            sentence=f"{text}, and the cluster lacks none of its work" if name in replaced else text,
            reason=reason,
            look=f"fdn why {name}",
            node=name,
            hold_s=hold_s,
            causes=("partition",) * _is_cut_off(member) + (f"crash_loop:{name}",),
        )


def crash_causes(problems: Sequence[Problem], crashes: Mapping[str, float], now: float) -> Iterator[Problem]:
    """Yield `node_unwell` for each restarted member whose crash explains one of `problems`.

    `crashes` has the time of each restart, by member name.
    """
    for name, at in crashes.items():
        effects = [it for it in problems if f"node_unwell:{name}" in it.causes and it.level != "notice"]
        if effects and not any(it.subject == name and it.kind in ("node_gone", "crash_loop") for it in problems):
            yield Problem(
                kind="node_unwell",
                subject=name,
                level="critical",
                sentence=f"{name} crashed and restarted {rough_duration(now - at)} ago",
                reason="the calls that it held have failed",
                look=f"fdn journal {name}",
                numbers={"age_s": round(now - at, 1)},
                node=name,
                hold_s=None,
            )


def unwell_nodes(
    members: Mapping[str, Member], silent: Mapping[str, str], reported: Sequence[Problem] = ()
) -> Iterator[Problem]:
    """Yield `node_unwell` for each suspect, stalled, unreachable or silent member, and `partition` if likely.

    Args:
        silent: The members that do not reply to requests, each with the evidence.
        reported: The members' problems. A member that explains a missing replica among them gets the level `warning`,
            so that the cause is listed first.
    """
    # the kinds `*_copies` report missing replicas
    blamed = {cause for it in reported if it.kind.endswith("_copies") for cause in it.causes}
    # Shorter names first, so that n2 precedes n10.
    cut_off = sorted((name for name, it in members.items() if _is_cut_off(it)), key=lambda it: (len(it), it))
    if len(cut_off) > 1:
        me = next(name for name, member in members.items() if member.me)
        yield Problem(
            kind="partition",
            level="critical" if any(members[name].status == "dead" for name in cut_off) else "notice",
            sentence=f"{me} cannot reach {_join_names(cut_off)}: a partition, or their hosts stand still",
            reason="these nodes neither answer nor refuse connections",
            look=f"fdn why {cut_off[0]}",
            numbers={"unreachable_nodes": len(cut_off)},
        )
    for name, member in members.items():
        if member.status in ("dead", "left") or member.state in (NodeState.WEDGED, NodeState.DRAINING):
            continue
        if member.status == "suspect":
            text, reason = f"{name} is suspect", member.reason
        elif member.state is NodeState.STALLED:
            text, reason = f"the event loop of {name} is blocked", "its log names the blocking line"
        elif not member.reachable:
            text, reason = f"{name} is unreachable", "the link to it is closed"
        elif name in silent:
            text, reason = f"{name} is silent", silent[name]
        else:
            continue
        yield Problem(
            kind="node_unwell",
            subject=name,
            level="warning" if f"node_unwell:{name}" in blamed else "notice",
            sentence=text,
            reason=reason,
            look=f"fdn {'logs' if member.state is NodeState.STALLED else 'why'} {name}",
            node=name,
            hold_s=None,
            causes=("partition",) * _is_cut_off(member) + (f"crash_loop:{name}", f"loop_stalls:{name}"),
        )


def halted_nodes(
    members: Mapping[str, Member], silent: Mapping[str, str], since: Mapping[str, float], after: float
) -> list[str]:
    """Return the names of the wedged or unwell members whose problem began at or after the time `after`.

    `since` has the start of each known problem, by id. A problem that it lacks counts as new.
    """
    living = {name: it for name, it in members.items() if it.status != "dead"}
    found = (*gone_nodes(living, 0.0), *unwell_nodes(living, silent))
    return [it.node for it in found if it.node and since.get(it.id, after) >= after]


def escalate_causes(problems: Sequence[Problem]) -> list[Problem]:
    """Raise `node_unwell` to critical where it explains critical errors, so that it is listed as their cause.

    Errors that began well before the member's problem do not count.
    """
    began = {it.id: it.since for it in problems if it.kind == "node_unwell"}
    blamed = {
        cause
        for it in problems
        if it.kind == "error_budget" and it.level == "critical"
        for cause in it.causes
        if cause in began and began[cause] - it.since < _DETECTION_DELAY_S
    }
    return [replace(it, level="critical") if it.id in blamed else it for it in problems]


def gone_services(
    services: Mapping[str, Sequence[str]],
    alerting: Mapping[str, str],
    members: Mapping[str, Member],
    instances: _Instances,
    vitals: Mapping[str, Vitals],
    hold_s: float,
) -> Iterator[Problem]:
    """Yield `service_gone` for services without a working instance, and `service_missing` for unknown targets.

    A service that was stopped gracefully counts only if it still has callers, or its alert is already open.

    Args:
        services: The last hosts of each service that has ever worked.
        alerting: For each service with an open `service_gone` alert, that alert's reason.
    """
    needed = {name for each in vitals.values() for names in (each.wanted, *each.callees.values()) for name in names}
    first_on: dict[Sequence[str], str] = {}  # the services of one dead node are grouped into one notification
    # Services with callers come first, so that one of them becomes the cause under which the others are grouped.
    for name, hosts in sorted(services.items(), key=lambda it: (it[0] not in needed, it[0])):
        found = instances.get(name, ())
        if any(_works(each, members) or (each.status == "suspect" and name not in alerting) for each in found):
            continue
        former = [host.removesuffix(_WITHDRAWN) for host in hosts]
        causes = [*callee_problem_ids(name, vitals), *(f"crash_loop:{host}" for host in former)]
        if broken := [each for each in found if each.health == "critical"]:
            reason = f"on {broken[0].place}: {unavailable_reason(broken[0])}"
        elif dead := [host for host in hosts if host in members and members[host].status == "dead"]:
            reason = f"it ran on {', '.join(dead)}, which died"
            first = first_on.setdefault(hosts, name)
            causes += [] if name in needed else [f"service_gone:{first}"]
        elif name in needed:
            reason = f"it stopped on {', '.join(former)}, and still has callers"
        elif name in alerting:
            reason = alerting[name] or f"it stopped on {', '.join(former)}"
        else:
            continue
        yield Problem(
            kind="service_gone",
            subject=name,
            level="critical",
            sentence=f"service {name} has no working instance",
            reason=reason,
            look=shlex.join(["fdn", "journal", name]),
            service=name,
            hold_s=hold_s,
            causes=tuple(causes),
        )
    for target in sorted({target for each in vitals.values() for target in each.unknown}):
        if (name := target.rpartition(".")[0] or target) not in instances and target not in instances:
            yield Problem(
                kind="service_missing",
                subject=name,
                level="notice",
                sentence=f"{name} is called, and has no instance",
                reason=f"a call to {target} failed within the last minute, and no member offers it",
                look="fdn service ls",
                service=name,
                sources=tuple(node for node, each in vitals.items() if target in each.unknown),
                hold_s=None,
            )


def impaired_services(members: Mapping[str, Member], instances: _Instances) -> Iterator[Problem]:
    """Yield `service_impaired` for each service with an instance whose health checks do not pass."""
    for name, found in instances.items():
        serving = (it for it in found if it.status == "alive" and members[it.node_name].state is NodeState.SERVING)
        if impaired := [each for each in serving if each.health is not Health.PASSING]:
            what = (
                f"is impaired on {impaired[0].place}" if any(it.is_well for it in found) else "has no healthy instance"
            )
            yield Problem(
                kind="service_impaired",
                subject=name,
                level="notice",
                sentence=f"{name} {what}: {impaired[0].note or unavailable_reason(impaired[0]) or 'a check warns'}",
                reason=f"{len(found) - len(impaired)} of {len(found)} instances pass their checks",
                look=shlex.join(["fdn", "why", name]),
                numbers={"impaired_instances": len(impaired), "total_instances": len(found)},
                service=name,
                hold_s=None,
                causes=(f"service_gone:{name}",),
            )


def consensus_problems(view: View, why_no_leader: str, hold_s: float, *, is_wanted: bool = False) -> Iterator[Problem]:
    """Yield the consensus problems that members gossip, and one for a majority that is lost or has no margin.

    `is_wanted` tells whether a request has waited for consensus on this node.
    """
    living = {node: each for node, each in view.members.items() if each.status in ("alive", "suspect")}
    statuses = {each.name: each.raft_status for each in living.values() if each.raft_status is not None}
    for name, status in statuses.items():
        for kind, problem in status.problems.items():
            yield Problem(
                kind="consensus",
                subject=f"{kind}@{name}",
                level="critical",
                sentence=f"consensus on {name} is impaired: {problem.partition('; ')[0]}",
                reason=_UNRELATED_GROUPS + problem if kind == "two_groups" else problem,
                look="fdn doctor",
                node=name,
                sources=(name,),
                hold_s=hold_s,
                causes=(f"resource_full:disk@{name}", f"resource_full:descriptors@{name}"),
            )
    if not any(each.cluster_id for each in statuses.values()):
        if is_wanted and not any(each.founds or each.expect for each in statuses.values()):
            yield Problem(
                kind="consensus",
                subject="bootstrap",
                level="warning",
                sentence="no running node may bootstrap consensus: tasks, writes and locks time out",
                reason=why_no_leader,
                look="fdn raft status",
                hold_s=hold_s,
            )
        return
    # Use the list of voters with the highest term. It is empty if no living member reports one.
    voters = max(statuses.values(), key=lambda it: (bool(it.voters), it.term)).voters
    lost = sorted(view.members[node].name if node in view.members else node for node in voters if node not in living)
    # How many more voters may fail. It is negative without a majority, and also when no voters are known.
    spare = len(voters) - len(lost) - (len(voters) // 2 + 1)
    if spare > 0 or (spare == 0 and not lost):
        return
    reason = f"of {len(voters)} voters, these are gone: {', '.join(lost)}" if lost else why_no_leader
    reason = reason or "no living member leads"
    if spare < 0 and any(it.storage == "disk" for it in statuses.values()) and "`fdn raft recover`" not in reason:
        reason += "; if the missing voters are gone for good, stop all nodes and run `fdn raft recover`"
    has_left = all(view.members[node].status == "left" for node in voters if node in view.members.keys() - living)
    yield Problem(
        kind="consensus",
        subject="majority" if spare < 0 else "margin",
        level="critical" if spare < 0 else "warning",
        sentence="consensus has no majority: writes, locks and elections fail"
        if spare < 0
        else "consensus fails if one more voter does",
        reason=reason,
        look="fdn raft status",
        numbers={"voters": len(voters), "lost_voters": len(lost)} if voters else {},
        hold_s=hold_s * (6 if spare == 0 and has_left else 1),  # a voter that restarts gracefully is soon back
        causes=tuple(f"node_gone:{name}" for name in lost if spare == 0),
    )


def _works(instance: Instance, members: Mapping[str, Member]) -> bool:
    """Return whether an instance can serve. A stalled one counts: it gets calls if there is no better one."""
    is_stalled = instance.status == "alive" and members[instance.node_name].state is NodeState.STALLED
    return instance.is_well or (is_stalled and instance.ready)


def _is_cut_off(member: Member) -> bool:
    """Return whether a lost member seems partitioned, and not crashed."""
    return member.status in ("suspect", "dead") and not has_crashed(member)


def _join_names(names: Sequence[str]) -> str:
    """Join two or more names as "a, b and c". Beyond four names, list three and count the rest."""
    last = names[-1] if len(names) <= 4 else f"{len(names) - 3} more nodes"
    return f"{', '.join(names[:-1][:3])} and {last}"
