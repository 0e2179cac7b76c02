"""Presents the cluster's problems on the dashboard's overview. It does no I/O.

It computes the level and reason of each row, the list "Needs you" of problems that need attention, and the headline.
The headline names the worst problem, and a recent change that may have caused it.

A *change* is a journal entry, as a dict. `fdn.runtime.diagnostics.journal` lists the values of its `event`. In a
`Problem`, `under` is the id of the root cause that explains it, and `look` is a command that shows more.

Only a problem of a service gets a possible cause. These changes are candidates:

- A configuration change (`set`) of a key that names this service, or names no service.
- For `service_gone`: the end of an instance, graceful (`gone`) or with its node (`lost`).
- For other problems: the start of an instance (`up`, `replaced`) with a new version, or on a node that has restarted
  with other code or settings. A plain restart is no candidate.

If the problem names a node, only that node's instances count.
"""

import collections
import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from fdn.registry.instance import Instance
from fdn.runtime.control.ask_all import MissingAnswer
from fdn.runtime.membership.view import Member, NodeState
from fdn.runtime.parts.trends import counted
from fdn.warnings.problems import Problem, ProblemList

__all__ = ("LEVELS", "ProblemMarks", "attention_items", "cluster_status", "lost_instances", "node_row", "service_row")

LEVELS: Final = ("bad", "warn", "ok", "gone")  # the worst first
_NEEDS_MAX: Final = 50
_BELOW_MAX: Final = 10
_CAUSE_BEFORE_S: Final = 120.0  # longest time between a change and a problem that it may have caused
_CAUSE_AFTER_S: Final = 10.0  # a problem's start is known only to within one sample
_REPAIR_S: Final = 2.0  # until all nodes have applied a repair, and their earlier errors are sampled
# a service's first known version counts as a change only if it came up less than this before the problem
_FIRST_START_S: Final = 60.0
_KINDS_BY_ENTITY: Final = {  # entity type -> prefixes of the problem kinds whose subject is such an entity
    "group": ("group_behind", "group_without_consumer", "dead_letters"),
    "stream": ("stream_copies", "stream_majority", "stream_diverged", "stream_rolled_back", "stream_limit_differs"),
    "queue": ("queue_backlog", "queue_failed_items"),
    "lock": ("lock_held",),
    "task": ("task_", "workflow_"),
    "actor": ("hot_key",),
    "tree": ("restart_storm", "tree_failed", "child_without_node", "child_loses_nodes"),
}
_VOTER_KINDS: Final = ("node_", "crash_loop", "consensus")
_ACTOR_KINDS: Final = ("actor_mailbox_", "actor_state_", "actor_alarm_")  # the actor's fault, not its node's
_SHOW_ACTOR: Final = "fdn actor show "
_Rows = Mapping[str, Mapping[str, Any]]
_Change = Mapping[str, Any]


class ProblemMarks:
    """The worst problem of each node, service, stream, group, queue, lock, task, actor and supervisor."""

    def __init__(self, problems: Iterable[Problem]) -> None:
        self._worst: dict[tuple[str, str], Problem] = {}
        # critical problems first, because the first problem of an entity is the one that is kept
        for problem in sorted(problems, key=lambda it: it.level != "critical"):
            entities = [
                (entity, problem.subject.removesuffix(f"@{problem.node}"))
                for entity, kinds in _KINDS_BY_ENTITY.items()
                if problem.kind.startswith(kinds) and not problem.of_rule
            ]
            # a group is named STREAM/GROUP, and its problem marks the stream too
            streams = [("stream", name.partition("/")[0]) for entity, name in entities if entity == "group"]
            entities += [("voter", problem.node)] * problem.kind.startswith(_VOTER_KINDS)
            if not problem.kind.startswith(_ACTOR_KINDS):
                entities.append(("node", problem.node))
            # the actor's name is taken from the problem's command
            elif problem.look.startswith(_SHOW_ACTOR):
                entities.append(("actor", problem.look.removeprefix(_SHOW_ACTOR)))
            for key in (("service", problem.service), *entities, *streams):
                self._worst.setdefault(key, problem)

    def of(self, entity: str, name: str) -> dict[str, str]:
        """Return the level and the reason of an entity's row, or an empty map if the entity has no problem.

        The reason is worded to follow the entity's name in a sentence.
        """
        if (problem := self._worst.get((entity, name))) is None:
            return {}
        # for a lost or unwell node, show the evidence in `reason`, unless the sentence names a blocked event loop
        is_evidence = problem.kind in ("node_gone", "node_unwell") and "event loop" not in problem.sentence
        reason = problem.reason if is_evidence else problem.sentence.removeprefix("service ").removeprefix(f"{name} ")
        return {"level": "bad" if problem.level == "critical" else "warn", "reason": reason}

    def others(self) -> dict[str, dict[str, str]]:
        """Return the levels, by type and name, of the entities other than nodes and services."""
        return {
            it: {name: self.of(it, name)["level"] for entity, name in self._worst if entity == it and name}
            for it in (*_KINDS_BY_ENTITY, "voter")
        }


def node_row(member: Member, missing: MissingAnswer | None, marks: ProblemMarks) -> dict[str, Any]:
    """Return a node's row, from its membership status, its reply in the last round and its worst problem."""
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
    role = member.raft_status.role if member.raft_status is not None and member.status == "alive" else ""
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
    # A "service" entry has the service in `subject`, and the node in `actor`. `lost` lists the nodes of unreplaced
    # instances.
    for change in (each for each in changes if each["kind"] == "service"):
        nodes, node = lost[change["subject"]], change["actor"]
        if change["event"] == "up" and nodes:
            nodes.remove(node if node in nodes else nodes[0])
        elif change["event"] == "lost" and node not in nodes:
            nodes.append(node)
        elif change["event"] == "gone":
            nodes.insert(0, node)  # usually the same node restarts it, which must not replace a lost instance
    return collections.Counter({name: sum(node in dead for node in nodes) for name, nodes in lost.items()})


def attention_items(problems: Iterable[Problem]) -> dict[str, dict[str, Any]]:
    """Return the items of "Needs you": the unsilenced root problems, each with its consequences under `below`."""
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


def cluster_status(found: ProblemList, nodes: _Rows, services: _Rows, changes: Sequence[_Change]) -> dict[str, Any]:
    """Return the cluster's level, and one sentence with its worst problem and a change that may have caused it."""
    roots = [each for each in found if not (each.silenced or each.under)]
    if not roots:
        if found:
            return {"level": "warn", "sentence": f"Silenced alerts cover {counted(len(found), 'fault')}."}
        if not found.collected_at:
            return {"level": "ok", "sentence": "The nodes are being asked for their figures."}
        if unreported := [name for name, why in found.missing.items() if why in ("silent", "late")]:
            who = (
                unreported[0]
                if len(unreported) == 1
                else f"{unreported[0]} and {counted(len(unreported) - 1, 'more node')}"
            )
            return {"level": "ok", "sentence": f"No problem is known; the report of {who} is outstanding."}
        healthy_nodes, healthy_services = (
            sum(row["level"] == "ok" for row in rows.values()) for rows in (nodes, services)
        )
        counts = f"{counted(healthy_nodes, 'node')}, {counted(healthy_services, 'service')}"
        return {"level": "ok", "sentence": f"All is well: {counts}."}
    worst, *others = roots
    headlined = [worst, *(each for each in others if each.kind == "retry_storm" and each.service == worst.service)]
    clauses = [_title(each).rstrip(".") for each in headlined]
    # the wall time of the problem's latest evidence
    seen_at = found.collected_at - worst.numbers.get("quiet_s", worst.evidence_age_s)
    if change := _possible_cause(worst, seen_at, changes, services):
        clauses.append(f"last change: {change['text']}")
    if more := len(roots) - len(headlined):
        clauses.append(f"{'at least ' * bool(found.omitted)}{counted(more, 'more problem')}")
    level = "bad" if worst.level == "critical" and not worst.acked_by else "warn"
    return {"level": level, "sentence": "; ".join(clauses) + "."}


def _title(problem: Problem) -> str:
    """Return a problem's title: the notification's words if its alert is firing, or else without a leading "node"."""
    return problem.sentence if problem.alert == "firing" else problem.sentence.removeprefix("node ")


def _possible_cause(
    problem: Problem, seen_at: float, changes: Sequence[_Change], services: Collection[str]
) -> _Change | None:
    """Return the last change that came shortly before a service's problem, and that is still in force.

    A repair is a change that undoes or overwrites a suspect change. A problem stays listed for a while after its
    repair. Another change is therefore blamed only if the latest evidence, from `seen_at`, is newer than the repair.
    That change may come after the repair, because two faults in quick succession count as one problem.

    For example, key A is set at 0 s and key B at 5 s, and errors begin at 6 s. B is blamed, and is undone at 30 s. If
    the errors then stop, nothing is blamed. If they still occur at 40 s, A is blamed.
    """
    suspects: list[_Change] = []
    repaired_at = -math.inf
    for change in _changes_of(problem, changes, services):
        at = change["at"]
        # a change of the same paths supersedes an earlier suspect
        remaining = [it for it in suspects if set(it["paths"]).isdisjoint(change["paths"])]
        if remaining != suspects and (at > problem.since + _CAUSE_AFTER_S or change["event"] == "undone"):
            repaired_at = at
        suspects = remaining
        is_before_start = -_CAUSE_AFTER_S <= problem.since - at <= _CAUSE_BEFORE_S
        is_after_repair = problem.since < repaired_at and at < min(seen_at, repaired_at + _CAUSE_BEFORE_S)
        if change["event"] != "undone" and (is_before_start or is_after_repair):
            suspects.append(change)
    return suspects[-1] if suspects and seen_at > repaired_at + _REPAIR_S else None


def _changes_of(problem: Problem, changes: Sequence[_Change], services: Collection[str]) -> Iterator[_Change]:
    """Yield the changes that affect a problem's service: its configuration, version, code and settings."""
    service = problem.service
    versions: set[str] = set()
    builds: dict[str, Mapping[str, str]] = {}  # the checksums of each node's code and settings
    # the nodes whose last start had other code or settings than the start before
    rebuilt: set[str] = set()
    for change in changes if service else ():
        event, subject = change["event"], change["subject"]
        if event == "started":
            build = change["versions"]
            (rebuilt.add if builds.get(subject, build) != build else rebuilt.discard)(subject)
            builds[subject] = build
        elif event in ("set", "undone"):
            if any(_may_affect(path, service, services) for path in change["paths"]):
                yield change
        elif subject != service or problem.node not in ("", change["actor"]):
            continue
        elif problem.kind == "service_gone":
            if event in ("gone", "lost"):
                yield change
        elif event in ("up", "replaced"):
            version = change["versions"].get("service", "")
            is_first_start = version and problem.since - change["at"] < _FIRST_START_S
            if change["actor"] in rebuilt or (version not in versions and (versions or is_first_start)):
                yield change
            versions.add(version)


def _may_affect(key: str, service: str, services: Collection[str]) -> bool:
    """Return whether a configuration key, `PATH` or `PATH@NODE`, names this service or names no service at all."""
    words = set(key.partition("@")[0].split("."))
    return service in words or words.isdisjoint(services)
