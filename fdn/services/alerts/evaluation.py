"""Alert evaluation: turns the problems, metric rules and event patterns into findings for the ledger.

A *finding* is a condition that holds right now. The *ledger* holds the alerts and their states. *Vitals* are the health
figures that each member reports. The notifier calls `collect`, which does the I/O, and then `apply`.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, cast

import msgspec

from fdn.errors import Error
from fdn.events.patterns.sentences import AmbiguousSentence
from fdn.runtime.loops.loop_call import run_on
from fdn.runtime.parts.part import Part
from fdn.services.alerts import outages
from fdn.services.alerts.alert_ledger import Alert, AlertFinding, AlertLedger, finding_of
from fdn.services.alerts.pattern_alerts import PatternAlerts
from fdn.services.alerts.problem_collector import ProblemCollector
from fdn.services.alerts.requests import HEALING_ACTION
from fdn.services.alerts.rules import MetricRule, load_rules
from fdn.services.alerts.settings import KINDS, AlertSettings
from fdn.services.alerts.settings_drift import settings_digests
from fdn.services.metrics.part import MetricsPart
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.services.alerts.part import AlertsPart

__all__ = ("AlertEvaluator",)

_log = logging.getLogger(__name__)
_TIMEOUT_S: Final = 2.0
_QUERIES_MAX: Final = 8  # concurrent metric queries
_MEASURED: Final = ("error_budget", "service_slow")  # only the members that reported these can show that they ended
# a rule's findings, and a function that returns whether the evidence for one of its alerts is missing
_RuleResult = tuple[list[AlertFinding], Callable[[Alert], bool]]


class AlertEvaluator:
    """Evaluates the alert conditions of the whole cluster. It runs on the control plane's loop.

    Attributes:
        problems: The rules and patterns that the last evaluation could not apply, each with the reason.
        digests: A digest of each setting that the candidates for notifier must share.

    Raises:
        ConfigError: A rule or a pattern is invalid.
    """

    def __init__(self, part: Part, settings: AlertSettings) -> None:
        self.collector: ProblemCollector = cast("AlertsPart", part).collector
        self._kernel = part.kernel
        self._settings = settings
        self.problems: dict[str, str] = {}
        self.refused: list[Problem] = []  # one for each configured rule that is too ambiguous to run
        self._rules, patterns = load_rules(settings, self._on_ambiguous)
        self.patterns = [PatternAlerts(entry, pattern, settings) for entry, pattern in patterns]
        self.digests = settings_digests(settings, (it.entry for it in self._rules), (it for it, _ in patterns))
        self._queries = asyncio.Semaphore(_QUERIES_MAX)
        # The latest result of each rule and pattern, by name.
        self._results: dict[str, _RuleResult] = {}

    async def collect(self, ledger: AlertLedger) -> None:
        """Read the vitals, the rules' metrics and the patterns' matches."""
        # an on-demand evaluator has not seen earlier services
        if not ledger.services and not self._settings.may_notify:
            ledger.services = self.collector.services_from_journal()
        self.collector.remember_services(ledger.services, _gone_services(ledger))
        vitals = self.collector.read_vitals(list(ledger.services))
        await asyncio.gather(vitals, *map(self._read_rule, self._rules), *map(self._read_pattern, self.patterns))

    def apply(self, ledger: AlertLedger) -> float:
        """Update the ledger from what was collected. Return the seconds until the next evaluation is due."""
        settings, view, now = self._settings, self._kernel.control.last_view, self._kernel.wall()
        members = outages.members_by_name(view)
        gone_s = settings.gone_s if settings.may_notify else 0.0  # on demand, an operator is waiting for the result
        problems = self.collector.find_problems(ledger.services, _gone_services(ledger), gone_s)
        found = [
            finding_of(each, settings.worse_s if each.hold_s is None else each.hold_s)
            for each in problems
            if settings.alerts_for(each.kind, each.level)
        ]
        found += [each for findings, _ in self._results.values() for each in findings]
        ids = {each.id for each in problems}

        def is_unknown(alert: Alert) -> bool:
            """Return whether the evidence is missing for an alert without a finding, so that it must not resolve."""
            sources = tuple(name for name in alert.sources if name not in members or members[name].status != "left")
            # All members that reported the condition have left gracefully. The alert may resolve, unless its service is
            # gone.
            if alert.sources and not sources:
                return f"service_gone:{alert.service}" in ids
            if alert.is_rule and alert.name in self._results:
                return self._results[alert.name][1](msgspec.structs.replace(alert, sources=sources))
            if alert.is_rule and alert.name not in KINDS:  # this node lacks the rule, but the next notifier may have it
                return True
            if alert.name == "node_gone":
                return alert.node not in members
            # a lost majority hides the lesser problem, here and for replicas (`*_copies`) below
            if alert.id == "consensus:margin":
                return "consensus:majority" in ids
            if alert.name.endswith("_copies") and alert.id.replace("_copies:", "_majority:", 1) in ids:
                return True
            if alert.name not in _MEASURED:  # another member takes over the reports of a dead leader or witness
                sources = tuple(
                    it for it in sources if it == alert.node or self.collector.missing.get(it, "dead") != "dead"
                )
            return f"service_gone:{alert.service}" in ids or not self.collector.vitals.keys() >= set(sources)

        ledger.update(found, is_unknown, now, settings)
        for action in self.collector.healing_actions if HEALING_ACTION not in settings.quiet else ():
            ledger.notify_once(finding_of(action, 0.0).alert, action.since, now, settings.history_max)
        waits = (ledger.alerts[it.alert.id].since + it.hold_s - now for it in found if it.alert.id in ledger.alerts)
        # Evaluate again just after the earliest pending alert has held for long enough.
        return min([settings.interval_s, *(wait_s + 0.01 for wait_s in waits if wait_s > 0)])

    async def _read_rule(self, rule: MetricRule) -> None:
        try:
            async with self._queries:
                result = await (await self._kernel.load(MetricsPart)).query(rule.query)
            found, seen = rule.evaluate(result.series)
        except Error as error:
            # No findings, and the evidence of every alert is missing, so that none of the rule's alerts resolves.
            self._store_result(rule.entry.name, ([], lambda alert: True), error.message)
            return

        def is_unknown(alert: Alert) -> bool:
            return not (set(alert.sources) <= set(result.answered) and (alert.id in seen or rule.is_zero_if_absent))

        metric, labels = rule.query.names[0], ", ".join(rule.unknown_labels(list(result.series)))
        problem = labels and f"no series of {metric} has the label {labels}"
        self._store_result(rule.entry.name, (found, is_unknown), problem if seen else f"no series of {metric} matches")

    async def _read_pattern(self, pattern: PatternAlerts) -> None:
        try:
            self._store_result(
                pattern.entry.name, await run_on(self._kernel.loop, pattern.evaluate, _TIMEOUT_S), pattern.problem
            )
        except TimeoutError, RuntimeError:
            self._store_result(pattern.entry.name, ([], lambda alert: True), "the notifier's event loop is blocked")

    def _on_ambiguous(self, name: str, error: AmbiguousSentence) -> None:
        """Log an ambiguous rule or pattern. If it has no fallback reading, also report it as a problem."""
        if error.fallback:
            _log.warning('the alert %s runs as "%s": %s', name, error.fallback.strip(), error, extra={"alert": name})
        else:
            _log.error("the alert %s cannot fire: %s", name, error, extra={"alert": name})
            self.problems[name] = error.message
            sentence, look = f"The alert {name} cannot fire", "fdn config validate"
            self.refused.append(
                Problem(kind="rule_refused", subject=name, sentence=sentence, reason=error.message, look=look)
            )

    def _store_result(self, name: str, result: _RuleResult, problem: str) -> None:
        """Store the result of a rule or pattern. `problem` is the reason why it cannot fire, or empty."""
        self._results[name] = result
        if self.problems.pop(name, "") != problem and problem:
            _log.warning("the alert %s cannot fire: %s", name, problem, extra={"alert": name})
        if problem:
            self.problems[name] = problem


def _gone_services(ledger: AlertLedger) -> dict[str, str]:
    """Return the reason of each `service_gone` alert in the ledger, by service."""
    return {each.service: each.reason for each in ledger.alerts.values() if each.name == "service_gone"}
