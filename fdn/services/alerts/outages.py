"""The built-in alerts that read membership: a node or a service is gone, and consensus is in danger. Pure."""

import collections
from collections.abc import Iterator, Mapping
from typing import Final

from fdn.messages.offers import decode_offers
from fdn.registry.instance import Instance, instance_of, why_not
from fdn.runtime.view import Member, View
from fdn.services.alerts.ledger import AlertFinding, AlertLedger, finding
from fdn.services.alerts.symptoms import broken_callees
from fdn.services.alerts.vitals import Vitals

__all__ = ("consensus_dangers", "gone_nodes", "gone_services", "instances_in", "members_by_name", "remember_services")

_STATUSES: Final = ("dead", "left", "suspect", "alive")  # of members with one name, the last status counts
_HOSTS_MAX: Final = 3
_SERVICES_MAX: Final = 1000


def members_by_name(view: View) -> dict[str, Member]:
    """Return the members. A node that restarted with a new id replaces its dead predecessor."""
    return {each.name: each for each in sorted(view.members.values(), key=lambda it: _STATUSES.index(it.status))}


def instances_in(view: View) -> dict[str, list[Instance]]:
    """Return the instances on living members, by service."""
    found = collections.defaultdict(list)
    for node, encoded in view.offers.items():
        offers = decode_offers(encoded)
        for offer in (*offers.services, *offers.aside):
            found[offer.name].append(instance_of(view.members[node], offer))
    return dict(found)


def remember_services(ledger: AlertLedger, instances: Mapping[str, list[Instance]]) -> None:
    """Record the hosts of each service that has worked. When the table is full, absent services make room."""
    spare = [name for name in ledger.services if name not in instances and f"service_gone:{name}" not in ledger.alerts]
    for name, found in instances.items():
        if hosts := sorted(each.node_name for each in found if each.is_well):
            if name not in ledger.services and len(ledger.services) >= _SERVICES_MAX:
                if not spare:
                    continue
                del ledger.services[spare.pop(0)]
            ledger.services[name] = tuple(hosts[:_HOSTS_MAX])


def gone_nodes(members: Mapping[str, Member], hold_s: float) -> Iterator[AlertFinding]:
    """Find the members that died or are wedged. A member that left is not gone."""
    for name, member in members.items():
        if member.status == "dead":
            text, reason = f"node {name} is dead", member.reason or "it answers no probe"
        elif member.status != "left" and member.state == "wedged":
            text, reason = f"node {name} is wedged", "its event loop is blocked for longer than data.stall_max_s"
        else:
            continue
        yield finding("node_gone", name, text, reason, f"fdn why {name}", node=name, hold_s=hold_s)


def gone_services(
    ledger: AlertLedger,
    members: Mapping[str, Member],
    instances: Mapping[str, list[Instance]],
    vitals: Mapping[str, Vitals],
    hold_s: float,
) -> Iterator[AlertFinding]:
    """Find the services without a working instance. One that was stopped in order counts only if it is still needed."""
    needed = {name for each in vitals.values() for names in (each.wanted, *each.callees.values()) for name in names}
    first_on: dict[tuple[str, ...], str] = {}  # the services of one dead node share a notification
    for name, hosts in sorted(ledger.services.items(), key=lambda it: (it[0] not in needed, it[0])):
        found, known = instances.get(name, ()), ledger.alerts.get(f"service_gone:{name}")
        if any(each.is_well or (each.status == "suspect" and known is None) for each in found):
            continue
        causes = broken_callees(name, vitals)
        if broken := [each for each in found if each.health == "critical"]:
            reason = f"on {broken[0].node_name}: {why_not(broken[0])}"
        elif dead := [host for host in hosts if host in members and members[host].status == "dead"]:
            reason = f"it ran on {', '.join(dead)}, which died"
            first = first_on.setdefault(hosts, name)
            causes += [] if name in needed else [f"service_gone:{first}"]
        elif name in needed:
            reason = f"it stopped on {', '.join(hosts)}, and still has callers"
        elif known is not None:
            reason = known.reason
        else:
            continue
        text, look = f"service {name} has no working instance", f"fdn journal {name}"
        yield finding("service_gone", name, text, reason, look, service=name, hold_s=hold_s, causes=causes)


def consensus_dangers(view: View, why_no_leader: str, hold_s: float) -> Iterator[AlertFinding]:
    """Find a lost majority, a majority without a spare voter, and the problems that members report."""
    living = {node: each for node, each in view.members.items() if each.status in ("alive", "suspect")}
    standings = {each.name: each.standing for each in living.values() if each.standing is not None}
    for name, standing in standings.items():
        for kind, problem in standing.problems.items():
            text, causes = f"consensus on {name} reports the problem {kind}", [f"resource_full:disk@{name}"]
            subject = f"{kind}@{name}"
            yield finding(
                "consensus",
                subject,
                text,
                problem,
                "fdn doctor",
                node=name,
                sources=[name],
                hold_s=hold_s,
                causes=causes,
            )
    if not any(each.cluster_id for each in standings.values()):
        return
    voters = max(standings.values(), key=lambda it: (bool(it.voters), it.term)).voters
    lost = sorted(view.members[node].name if node in view.members else node for node in voters if node not in living)
    spare = len(voters) - len(lost) - (len(voters) // 2 + 1)
    reason, look = f"of {len(voters)} voters, these are gone: {', '.join(lost)}", "fdn raft status"
    if spare < 0:
        text = "consensus has no majority: writes, locks and elections fail"
        reason = reason if lost else why_no_leader or "no living member leads"
        yield finding("consensus", "majority", text, reason, look, hold_s=hold_s)
    elif lost and not spare:
        text, causes = "consensus fails if one more voter does", [f"node_gone:{name}" for name in lost]
        yield finding("consensus", "margin", text, reason, look, severity="warning", hold_s=hold_s, causes=causes)
