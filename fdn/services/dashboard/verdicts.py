"""Judges nodes and services, lists what needs a person, and words the overview's sentence. Pure."""

import collections
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from fdn.registry.instance import Health, Instance, why_not
from fdn.runtime.ask_all import MissingAnswer
from fdn.runtime.view import Member, NodeState

__all__ = ("LEVELS", "needs_of", "node_row", "service_row", "status_of")

LEVELS: Final = ("bad", "warn", "ok", "gone")  # the worst first
_ERRORS_WARN: Final = 0.01
_ERRORS_BAD: Final = 0.05
_NEEDS_MAX: Final = 50
_RECENT_S: Final = 300.0
_Rows = Mapping[str, Mapping[str, Any]]


def node_row(member: Member, missing: MissingAnswer | None) -> dict[str, Any]:
    """Judge a node by membership and by its answer in the last round."""
    level, status, reason = "ok", member.status, ""
    if status != "alive":
        level, reason = {"dead": "bad", "left": "gone"}.get(status, "warn"), member.reason
    elif member.state in (NodeState.STALLED, NodeState.WEDGED):
        level, reason = "bad" if member.state is NodeState.WEDGED else "warn", "its event loop is blocked"
    elif not member.reachable:
        level, status, reason = "warn", "unreachable", "the link to it is closed"
    elif missing is not None and missing.reason == "silent":
        level, status, reason = "warn", "silent", missing.detail
    elif member.standing is not None and member.standing.problems:
        level, reason = "warn", "; ".join(member.standing.problems.values())
    elif member.state is NodeState.DRAINING:
        reason = "it drains"
    elif missing is not None:
        reason = f"it sent no figures: {missing.detail}"
    address = member.endpoints.get("coordination", "").partition("://")[2]
    role = member.standing.role if member.standing is not None and member.status == "alive" else ""
    return {
        "level": level,
        "status": status,
        "reason": reason,
        "host": address.rpartition(":")[0] or address,
        "zone": member.tags.get("zone"),
        "role": role or None,
    }


def service_row(instances: Sequence[Instance], figures: Mapping[str, Any]) -> dict[str, Any]:
    """Judge a service by its instances and its error share. The reason continues a sentence after the name."""
    up, errors = sum(each.is_well for each in instances), figures["errors"]
    ill = next((each for each in instances if not each.is_well or each.health is not Health.PASSING), None)
    level, reason = "ok", ""
    if not instances:
        level, reason = ("bad", "is called, and has no instance") if errors else ("gone", "has no instance")
    elif not up:
        level, reason = "bad", "has no healthy instance"
    elif errors >= _ERRORS_WARN:
        level, reason = "bad" if errors >= _ERRORS_BAD else "warn", f"fails {100 * errors:.3g} % of calls"
    elif ill is not None:
        level, reason = "warn", f"is impaired on {ill.node_name}: {ill.note or why_not(ill) or 'a check warns'}"
    versions = sorted({each.version for each in instances} - {""})
    return {"level": level, "reason": reason, "up": up, "instances": len(instances), "versions": versions, **figures}


def needs_of(me: str, nodes: _Rows, services: _Rows, alerts: Iterable[Mapping[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return the alerts, and the faults that no alert covers yet, the worst first."""
    needs: dict[str, dict[str, Any]] = {}
    lost = {name: row for name, row in nodes.items() if row["status"] not in ("alive", "left")}
    # The host of a process that has ended refuses connections. A partition answers nothing.
    cut_off = [name for name, row in lost.items() if "refused" not in row["reason"] and "closed" not in row["reason"]]
    if len(cut_off) > 1:
        needs["partition"] = {
            "level": "bad" if any(lost[name]["status"] == "dead" for name in cut_off) else "warn",
            "title": f"{me} cannot reach {_listed(cut_off)}: a partition, or their hosts stand still",
            "reason": "These nodes neither answer nor refuse connections.",
            "look": f"fdn why {cut_off[0]}",
        }
    covered = {("node", name) for name in cut_off if needs}
    for alert in (each for each in alerts if each["state"] != "pending"):
        covered.add(("service", alert["service"]) if alert["service"] else ("node", alert["node"]))
        if alert["under"] in needs:
            needs[alert["under"]]["below"].append(alert["text"])
        elif not alert["silenced"]:
            is_critical = alert["severity"] == "critical" or services.get(alert["service"], {}).get("level") == "bad"
            level = "bad" if is_critical and not alert["acked_by"] else "warn"
            shared = {key: alert[key] for key in ("reason", "look", "since", "node", "service", "acked_by")}
            needs[alert["id"]] = {"level": level, "title": alert["text"], "alert": alert["id"], "below": [], **shared}
    for kind, rows in (("node", nodes), ("service", services)):
        for name, row in rows.items():
            if row["level"] in ("bad", "warn") and (kind, name) not in covered:
                needs[f"{kind} {name}"] = {"level": row["level"], kind: name, **_worded(kind, name, row)}

    def rank(key: str) -> tuple[int, bool, float]:
        """Within a level, a partition explains the most, and failed calls matter more than a lost node."""
        errors = services.get(needs[key].get("service", ""), {}).get("errors", 0.0)
        return LEVELS.index(needs[key]["level"]), key != "partition", -errors

    return {key: needs[key] for key in sorted(needs, key=rank)[:_NEEDS_MAX]}


def status_of(
    needs: _Rows, nodes: _Rows, services: _Rows, changes: Sequence[Mapping[str, Any]], now: float
) -> dict[str, Any]:
    """Return the cluster's level, and one sentence with its worst fault and a recent change that may explain it."""
    if not needs:
        node_levels, service_levels = (
            collections.Counter(row["level"] for row in rows.values()) for rows in (nodes, services)
        )
        if faults := sum((node_levels + service_levels)[level] for level in ("bad", "warn")):
            return {"level": "warn", "sentence": f"Silenced alerts cover {_counted(faults, 'fault')}."}
        counts = f"{_counted(node_levels['ok'], 'node')}, {_counted(service_levels['ok'], 'service')}"
        return {"level": "ok", "sentence": f"All is well: {counts}."}
    worst = next(iter(needs.values()))
    clauses = [worst["title"].rstrip(".")]
    related = [
        change
        for change in (changes if worst.get("service") else ())
        if now - change["at"] < _RECENT_S
        and (change["kind"] == "config" or (change["kind"], change["subject"]) == ("service", worst["service"]))
    ]
    if services.get(worst.get("service", ""), {}).get("up"):  # a rollout ends with the old instance's departure
        related = [change for change in related if " is gone from " not in change["text"]] or related
    if related:
        clauses.append(f"last change: {related[-1]['text']}")
    if len(needs) > 1:
        clauses.append(f"{'at least ' * (len(needs) == _NEEDS_MAX)}{_counted(len(needs) - 1, 'more problem')}")
    return {"level": worst["level"], "sentence": "; ".join(clauses) + "."}


def _worded(kind: str, name: str, row: Mapping[str, Any]) -> dict[str, str]:
    if kind == "service":
        return {
            "title": f"{name} {row['reason']}",
            "reason": f"{row['up']} of {row['instances']} instances pass their checks.",
            "look": f"fdn {'errors' if row['errors'] else 'why'} {name}",
        }
    title = f"{name}: {row['reason']}" if row["status"] == "alive" else f"{name} is {row['status']}"
    return {"title": title, "reason": row["reason"], "look": f"fdn why {name}"}


def _listed(names: Sequence[str]) -> str:
    last = names[-1] if len(names) <= 4 else f"{len(names) - 3} more nodes"
    return f"{', '.join(names[:-1][:3])} and {last}"


def _counted(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'s' * (count != 1)}"
