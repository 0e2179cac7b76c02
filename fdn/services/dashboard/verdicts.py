"""Shows the list of problems on the overview: the marks of rows, "Needs you", and the headline. Pure."""

import collections
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Final

from fdn.problems import Problem, ProblemList
from fdn.registry.instance import Instance
from fdn.runtime.control.ask_all import MissingAnswer
from fdn.runtime.membership.view import Member, NodeState
from fdn.runtime.parts.trends import counted

__all__ = ("LEVELS", "ProblemMarks", "lost_instances", "needs_of", "node_row", "service_row", "status_of")

LEVELS: Final = ("bad", "warn", "ok", "gone")  # the worst first
_NEEDS_MAX: Final = 50
_BELOW_MAX: Final = 10
_CAUSE_BEFORE_S: Final = 120.0  # between a change and the start of a problem that it may have caused
_CAUSE_AFTER_S: Final = 10.0  # the start of a problem is known only to one sample
_FIRST_START_S: Final = 60.0
_THINGS: Final = {  # what the subject of a problem names, by the start of its kind
    "group": ("group_behind", "group_without_consumer", "dead_letters"),
    "stream": ("stream_copies", "stream_majority", "stream_diverged", "stream_rolled_back"),
    "queue": ("queue_backlog", "queue_failed_items"),
    "lock": ("lock_held",),
    "task": ("task_", "workflow_"),
    "actor": ("hot_key",),
    "tree": ("restart_storm", "tree_failed", "child_without_node"),
}
_OF_VOTER: Final = ("node_", "crash_loop", "consensus")
_OF_ONE_ACTOR: Final = ("actor_mailbox_", "actor_state_", "actor_alarm_")  # no fault of the node that holds the actor
_SHOW_ACTOR: Final = "fdn actor show "
_Rows = Mapping[str, Mapping[str, Any]]
_Change = Mapping[str, Any]


class ProblemMarks:
    """The worst problem of each node, service, stream, group, queue, lock, task, actor and supervisor."""

    def __init__(self, problems: Iterable[Problem]) -> None:
        self._worst: dict[tuple[str, str], Problem] = {}
        for problem in sorted(problems, key=lambda it: it.level != "critical"):
            things = [
                (thing, problem.subject.removesuffix(f"@{problem.node}"))
                for thing, kinds in _THINGS.items()
                if problem.kind.startswith(kinds) and not problem.of_rule
            ]
            streams = [("stream", name.partition("/")[0]) for thing, name in things if thing == "group"]
            things += [("voter", problem.node)] * problem.kind.startswith(_OF_VOTER)
            if not problem.kind.startswith(_OF_ONE_ACTOR):
                things.append(("node", problem.node))
            elif problem.look.startswith(_SHOW_ACTOR):
                things.append(("actor", problem.look.removeprefix(_SHOW_ACTOR)))
            for key in (("service", problem.service), *things, *streams):
                self._worst.setdefault(key, problem)

    def of(self, thing: str, name: str) -> dict[str, str]:
        """Return the level and the reason of a row, or nothing. The reason continues a sentence after the name."""
        if (problem := self._worst.get((thing, name))) is None:
            return {}
        is_evidence = problem.kind in ("node_gone", "node_unwell") and "event loop" not in problem.sentence
        reason = problem.reason if is_evidence else problem.sentence.removeprefix("service ").removeprefix(f"{name} ")
        return {"level": "bad" if problem.level == "critical" else "warn", "reason": reason}

    def others(self) -> dict[str, dict[str, str]]:
        """Return the levels of the things that have pages of their own."""
        return {
            it: {name: self.of(it, name)["level"] for thing, name in self._worst if thing == it and name}
            for it in (*_THINGS, "voter")
        }


def node_row(member: Member, missing: MissingAnswer | None, marks: ProblemMarks) -> dict[str, Any]:
    """Describe a node by membership, by its answer in the last round, and by its worst problem."""
    status, reason = member.status, ""
    if status != "alive":
        reason = member.reason
    elif not member.reachable and member.state is not NodeState.WEDGED:
        status = "unreachable"
    elif member.state is NodeState.DRAINING:
        reason = "it drains"
    elif missing is not None:
        status, reason = "silent" if missing.reason == "silent" else status, f"it sent no figures: {missing.detail}"
    address = member.endpoints.get("coordination", "").partition("://")[2]
    role = member.standing.role if member.standing is not None and member.status == "alive" else ""
    return {
        "level": "gone" if status in ("dead", "left") else "ok",
        "status": status,
        "reason": reason,
        "host": address.rpartition(":")[0] or address,
        "zone": member.tags.get("zone"),
        "role": role or None,
    } | marks.of("node", member.name)


def service_row(
    name: str, instances: Sequence[Instance], lost: int, figures: Mapping[str, Any], marks: ProblemMarks
) -> dict[str, Any]:
    """Describe a service by its instances, its figures and its worst problem. `lost` instances ran on dead nodes."""
    return {
        "level": "ok" if instances else "gone",
        "reason": "" if instances else "has no instance",
        "up": sum(each.is_well for each in instances),
        "instances": len(instances) + lost,
        "versions": sorted({each.version for each in instances} - {""}),
        **figures,
        **marks.of("service", name),
    }


def lost_instances(changes: Iterable[_Change], dead: Collection[str]) -> collections.Counter[str]:
    """Count the instances of each service that ended with one of the `dead` nodes, and that no new one has replaced."""
    lost: dict[str, list[str]] = collections.defaultdict(list)
    for change in (each for each in changes if each["kind"] == "service"):
        nodes, node = lost[change["subject"]], change["actor"]
        if " is gone from " not in change["text"]:
            if nodes and not change["cause"]:
                nodes.remove(node if node in nodes else nodes[0])
        elif change["cause"] == "its node is dead" and node not in nodes:
            nodes.append(node)
        elif change["cause"] != "its node is dead":
            nodes.insert(0, node)  # the same node usually brings it back, which replaces no other instance
    return collections.Counter({name: sum(node in dead for node in nodes) for name, nodes in lost.items()})


def needs_of(problems: Iterable[Problem]) -> dict[str, dict[str, Any]]:
    """Return the problems that no other one explains and that are not silenced, in the order of the list."""
    needs: dict[str, dict[str, Any]] = {}
    for problem in (each for each in problems if not each.silenced):
        if problem.under in needs:
            needs[problem.under]["below"].append(problem.sentence)
        elif len(needs) < _NEEDS_MAX:
            shared = ("kind", "subject", "reason", "look", "numbers", "since", "node", "service", "acked_by")
            needs[problem.id] = {
                "order": len(needs),
                "level": "bad" if problem.level == "critical" and not problem.acked_by else "warn",
                "title": _title(problem),
                "below": [],
                **{key: getattr(problem, key) for key in shared},
                **({"alert": problem.id} if problem.alert else {}),
            }
    for below in (need["below"] for need in needs.values() if len(need["below"]) > _BELOW_MAX):
        below[_BELOW_MAX:] = [f"and {len(below) - _BELOW_MAX} more"]
    return needs


def status_of(found: ProblemList, nodes: _Rows, services: _Rows, changes: Sequence[_Change]) -> dict[str, Any]:
    """Return the cluster's level, and one sentence with its worst problem and a change that may have caused it."""
    roots = [each for each in found if not (each.silenced or each.under)]
    if not roots:
        if found:
            return {"level": "warn", "sentence": f"Silenced alerts cover {counted(len(found), 'fault')}."}
        if not found.collected_at:
            return {"level": "ok", "sentence": "The nodes are being asked for their figures."}
        if unheard := [name for name, why in found.missing.items() if why in ("silent", "late")]:
            who = unheard[0] if len(unheard) == 1 else f"{unheard[0]} and {counted(len(unheard) - 1, 'more node')}"
            return {"level": "ok", "sentence": f"No problem is known; the report of {who} is outstanding."}
        well_nodes, well_services = (sum(row["level"] == "ok" for row in rows.values()) for rows in (nodes, services))
        counts = f"{counted(well_nodes, 'node')}, {counted(well_services, 'service')}"
        return {"level": "ok", "sentence": f"All is well: {counts}."}
    worst, *others = roots
    told = [worst, *(each for each in others if each.kind == "retry_storm" and each.service == worst.service)]
    clauses = [_title(each).rstrip(".") for each in told]
    if change := _possible_cause(worst, changes, services):
        clauses.append(f"last change: {change['text']}")
    if more := len(roots) - len(told):
        clauses.append(f"{'at least ' * bool(found.omitted)}{counted(more, 'more problem')}")
    level = "bad" if worst.level == "critical" and not worst.acked_by else "warn"
    return {"level": level, "sentence": "; ".join(clauses) + "."}


def _title(problem: Problem) -> str:
    """Return a notified problem in the words of its notification. Otherwise a node's name comes first."""
    return problem.sentence if problem.alert == "firing" else problem.sentence.removeprefix("node ")


def _possible_cause(problem: Problem, changes: Sequence[_Change], services: Collection[str]) -> _Change | None:
    """Return the last change that came shortly before a service's problem, and that changed what the service runs."""
    service, found = problem.service, None
    versions: set[str] = set()
    builds: dict[str, str] = {}  # the checksums of each node's code and settings
    rebuilt: set[str] = set()
    for change in changes if service else ():
        text, age_s, is_cause = change["text"], problem.since - change["at"], False
        if change["kind"] == "deployment" and " started: " in text:
            build, node = text.partition(" started: ")[2], change["subject"]
            (rebuilt.add if builds.get(node, build) != build else rebuilt.discard)(node)
            builds[node] = build
        elif change["kind"] == "config":
            is_cause = _may_affect(change, service, services)
        elif (change["kind"], change["subject"]) == ("service", service) and problem.node in ("", change["actor"]):
            if " is gone from " in text:
                is_cause = problem.kind == "service_gone"
            else:
                version = text.partition(" is up on ")[0].removeprefix(service)
                is_new = version not in versions and (bool(versions) or (bool(version) and age_s < _FIRST_START_S))
                is_cause = problem.kind != "service_gone" and (is_new or change["actor"] in rebuilt)
                versions.add(version)
        if is_cause and -_CAUSE_AFTER_S <= age_s <= _CAUSE_BEFORE_S:
            found = change
        elif found is not None and found["kind"] == change["kind"] == "config" and _is_undoing(change):
            found = None
    return found


def _may_affect(change: _Change, service: str, services: Collection[str]) -> bool:
    """Whether a change of the configuration sets a value that is not another service's alone."""
    paths = [set(path.split(".")) for path in re.findall(r"([\w.-]+) = ", change["text"])]
    return not _is_undoing(change) and any(service in path or not path.intersection(services) for path in paths)


def _is_undoing(change: _Change) -> bool:
    return " is reverted: " in change["text"] or change["cause"].startswith("rollback to release")
