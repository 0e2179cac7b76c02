"""Merging, grouping by root cause, and ordering of the reported problems and the alerts into one list. Pure."""

from collections.abc import Collection, Iterable, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from fdn.services.alerts.alert_ledger import Alert, AlertSilence, absent_nodes_of, root_of
from fdn.warnings.problems import Problem

__all__ = ("AlertListReply", "build_list", "group_under_hot_keys", "merge_reports")

_LEVELS: Final = ("critical", "warning", "notice")
_FIRST: Final = ("partition", "crash_loop", "error_budget", "node_gone", "service_gone")  # listed first within a level
_CALLER_FACING: Final = ("error_budget", "service_slow")  # callers are affected now, so these rank high even as notices
# listed long after their event, so they rank lower with age
_PAST: Final = ("task_failures", "workflow_undo_skipped", "restart_loop")
_RECENT_S: Final = 60.0
_HOT_KEY_EFFECTS: Final = ("error_budget", "service_slow", "retry_storm", "backlog_filling", "actor_mailbox_full")
_SOURCES_MAX: Final = 10


class AlertListReply(msgspec.Struct):
    """The fields of the reply to `fdn.alerts.ls` that the list of problems needs.

    Attributes:
        closed: The ids of the alerts that an operator has closed.
        services: The last hosts of each service. None if no node evaluates alerts.
    """

    alerts: list[Alert] = []
    silences: list[AlertSilence] = []
    closed: list[str] = []
    services: dict[str, tuple[str, ...]] | None = None

    @property
    def gone_services(self) -> dict[str, str]:
        """For each service with an open `service_gone` alert, that alert's reason."""
        return {each.service: each.reason for each in self.alerts if each.name == "service_gone"}


def merge_reports(reports: Iterable[Problem]) -> list[Problem]:
    """Return one problem for each id: the worst report, with the earliest start and with all sources."""
    found: dict[str, Problem] = {}
    for report in reports:
        if (known := found.setdefault(report.id, report)) is not report:
            # the worst report has the highest level, and then the highest first figure in `numbers`
            worst = min(known, report, key=lambda it: (_LEVELS.index(it.level), -next(iter(it.numbers.values()), 0)))
            since = min(filter(None, (known.since, report.since)), default=0.0)
            sources = tuple(sorted({*known.sources, *report.sources})[:_SOURCES_MAX])
            found[report.id] = replace(worst, since=since, sources=sources)
    return list(found.values())


def group_under_hot_keys(problems: Sequence[Problem], actors: Collection[str]) -> list[Problem]:
    """Make a hot key the cause of its service's errors and slowness, and raise it to their worst level.

    `instance_worse` is dropped for the actor classes in `actors`. Their instances hold different keys, so they are not
    comparable.
    """
    hot = [it for it in problems if it.kind == "hot_key"]
    found, levels = [], {it.service: it.level for it in hot}
    for problem in problems:
        if problem.kind == "instance_worse" and problem.service in actors:
            continue
        keys = tuple(it.id for it in hot if it.service == problem.service and problem.kind in _HOT_KEY_EFFECTS)
        if keys:
            levels[problem.service] = min(levels[problem.service], problem.level, key=_LEVELS.index)
        found.append(replace(problem, causes=(*keys, *problem.causes)) if keys else problem)
    return [replace(it, level=levels[it.service]) if it.kind == "hot_key" else it for it in found]


def build_list(problems: Iterable[Problem], reply: AlertListReply, now: float = 0.0) -> list[Problem]:
    """Return the final list, the worst first, with each problem followed by the problems that it explains.

    The alerts of rules are added as problems. Each problem gets its alert's state, acknowledgement and silence. A
    problem whose alert was closed is left out.
    """
    alerts = {each.id: each for each in reply.alerts}
    # the alert "overflow" counts the alerts beyond `alerts.alerts_max`
    of_rules = [_problem_of(it) for it in reply.alerts if (it.is_rule or it.id == "overflow") and _is_shown(it)]
    found = {}
    for problem in (*of_rules, *problems):
        if problem.id not in reply.closed:
            alert = alerts.get(problem.id)
            # a stand-in that silences are matched against, since the problem may have no alert
            named = Alert(
                problem.id,
                problem.kind,
                problem.subject,
                node=problem.node,
                service=problem.service,
                absent_nodes=absent_nodes_of(problem),
            )
            marks = {"alert": alert.state, "acked_by": alert.acked_by} if alert else {}
            since = problem.since
            if alert and not alert.absent_since:  # an alert stays open through a gap, after which the cause may differ
                since = min(since, alert.returned_at or alert.since)
            silenced = named.is_silenced_by([each.match for each in reply.silences])
            found[problem.id] = replace(problem, since=since, silenced=silenced, **marks)
    roots = _roots(found)

    def order(problem: Problem) -> tuple[object, ...]:
        root = found[roots[problem.id]]
        # 0 is critical, 1 warning and 2 notice. An acknowledged problem ranks as a warning at most. The fractions below
        # sort between warnings and notices.
        level: float = max(_LEVELS.index(root.level), bool(root.acked_by))
        if root.level == "notice" and root.kind in _CALLER_FACING:
            level = 1.25
        elif root.level == "warning" and root.kind in _PAST and now - root.since > _RECENT_S:
            level = 1.5
        rank = _FIRST.index(root.kind) if root.kind in _FIRST else len(_FIRST)
        share = root.numbers.get("error_share", 0.0) if root.kind == "error_budget" else 0.0
        # All keys up to `root.id` are the root's, which keeps a group together. The root then comes first in it.
        return root.silenced, level, rank, -round(share, 1), root.since, root.id, root is not problem, problem.id

    ordered = sorted(found.values(), key=order)
    return [each if roots[each.id] == each.id else replace(each, under=roots[each.id]) for each in ordered]


def _roots(found: dict[str, Problem]) -> dict[str, str]:
    """Return the id of each problem's root cause.

    A cause is ignored if it would hide the problem: if it has a lower level, or is silenced and the problem is not.
    """
    parents: dict[str, str] = {}

    # In a cycle of causes, the oldest problem is visited last and becomes the root.
    for problem in sorted(found.values(), key=lambda it: (it.since, it.id), reverse=True):
        for cause in filter(None, map(found.get, problem.causes)):
            hides = (cause.silenced and not problem.silenced) or _LEVELS.index(cause.level) > _LEVELS.index(
                problem.level
            )
            if not hides and root_of(parents, cause.id) != problem.id:
                parents[problem.id] = cause.id
                break
    return {key: root_of(parents, key) for key in found}


def _is_shown(alert: Alert) -> bool:
    """Return whether a rule's alert is listed: its evidence is gone, or it fires and its condition still holds."""
    return alert.state == "unknown" or (alert.state == "firing" and not alert.absent_since)


def _problem_of(alert: Alert) -> Problem:
    """Convert the alert of a rule or a pattern into a problem."""
    is_unknown = alert.state == "unknown"
    return Problem(
        kind=alert.name,
        subject=alert.subject,
        level="critical" if alert.severity == "critical" and not is_unknown else "warning",
        sentence=f"the evidence for {alert.id} is gone" if is_unknown else alert.text,
        reason=f"its last report was: {alert.text}" if is_unknown else alert.reason,
        look=alert.look,
        numbers={} if is_unknown else alert.numbers,
        since=alert.since,
        node=alert.node,
        service=alert.service,
        sources=alert.sources,
        of_rule=True,
    )
