"""One evaluation: asks the members, and applies the built-in alerts, the rules and the patterns to their answers."""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from typing import Final

import msgspec

from fdn.errors import Error
from fdn.events.patterns.sentences import AmbiguousSentence
from fdn.runtime.loop_call import run_on
from fdn.runtime.part import Part
from fdn.services.alerts import outages
from fdn.services.alerts.ledger import Alert, AlertFinding, AlertLedger
from fdn.services.alerts.matches import PatternAlerts
from fdn.services.alerts.rules import MetricRule, load_rules
from fdn.services.alerts.settings import BUILTIN, AlertSettings
from fdn.services.alerts.symptoms import symptoms
from fdn.services.alerts.vitals import Vitals

__all__ = ("AlertEvaluator",)

_log = logging.getLogger(__name__)
_TIMEOUT_S: Final = 2.0
_QUERIES_MAX: Final = 8  # under way at once
_Judgement = tuple[list[AlertFinding], Callable[[Alert], bool]]


class AlertEvaluator:
    """Evaluates for the cluster, on the control plane's loop.

    Attributes:
        missing: The members without vitals in the last evaluation, each with the reason.
        problems: The rules and patterns that the last evaluation could not apply, each with the reason.

    Raises:
        ConfigError: A rule or a pattern is invalid.
    """

    def __init__(self, part: Part, settings: AlertSettings) -> None:
        self._part = part
        self._kernel = part.kernel
        self._settings = settings
        self.problems: dict[str, str] = {}
        self._rules, patterns = load_rules(settings, self._on_ambiguous)
        self.patterns = [PatternAlerts(entry, pattern, settings) for entry, pattern in patterns]
        self._queries = asyncio.Semaphore(_QUERIES_MAX)
        self._vitals: dict[str, Vitals] = {}
        self._judged: dict[str, _Judgement] = {}
        self.missing: dict[str, str] = {}

    async def collect(self, ledger: AlertLedger) -> None:
        """Read the vitals, the rules' metrics and the patterns' matches."""
        instances = outages.instances_in(self._kernel.control.last_view)
        outages.remember_services(ledger, instances)
        vitals = self._read_vitals(sorted({*instances, *ledger.services}))
        await asyncio.gather(vitals, *map(self._read_rule, self._rules), *map(self._read_pattern, self.patterns))

    def apply(self, ledger: AlertLedger) -> float:
        """Update the ledger from what was collected. Return the seconds until the next evaluation is due."""
        settings, view, now = self._settings, self._kernel.control.last_view, self._kernel.wall()
        members, consensus = outages.members_by_name(view), self._kernel.consensus.awake
        instances = outages.instances_in(view)
        gone_s = settings.gone_s if settings.may_notify else 0.0  # an operator who is looking wants to know at once
        builtin = (
            *outages.consensus_dangers(view, consensus.why_not() if consensus else "", settings.gone_s),
            *outages.gone_services(ledger, members, instances, self._vitals, gone_s),
            *symptoms(self._vitals, settings),
            *outages.gone_nodes(members, gone_s),
        )
        found = [each for each in builtin if each.alert.name in settings.builtin]
        found += [each for findings, _ in self._judged.values() for each in findings]
        ids = {each.alert.id for each in builtin}

        def is_unknown(alert: Alert) -> bool:
            sources = tuple(name for name in alert.sources if name not in members or members[name].status != "left")
            if alert.sources and not sources:
                return f"service_gone:{alert.service}" in ids
            if alert.name in self._judged:
                return self._judged[alert.name][1](msgspec.structs.replace(alert, sources=sources))
            if alert.name not in BUILTIN:  # this node has no such rule, and the next notifier may have it
                return alert.name != "overflow"
            if alert.name == "node_gone":
                return alert.node not in members
            if alert.id == "consensus:margin":
                return "consensus:majority" in ids
            return f"service_gone:{alert.service}" in ids or not self._vitals.keys() >= set(sources)

        ledger.update(found, is_unknown, now, settings)
        waits = (ledger.alerts[it.alert.id].since + it.hold_s - now for it in found if it.alert.id in ledger.alerts)
        return min([settings.interval_s, *(wait_s + 0.01 for wait_s in waits if wait_s > 0)])

    async def _read_vitals(self, services: list[str]) -> None:
        asked = await self._part.ask_all("fdn.alerts.vitals", {"services": services}, timeout_s=_TIMEOUT_S)
        self._vitals = {}
        for name, answer in asked.answers.items():
            with contextlib.suppress(msgspec.ValidationError):
                self._vitals[name] = msgspec.convert(answer, Vitals)
        self.missing = {name: why.reason for name, why in asked.missing.items() if why.reason != "left"}
        self.missing |= {name: "failed" for name in asked.answers if name not in self._vitals}

    async def _read_rule(self, rule: MetricRule) -> None:
        try:
            async with self._queries:
                result = await (await self._kernel.load("metrics")).query(rule.query)
            found, seen = rule.judge(result.series)
        except Error as error:
            self._note(rule.entry.name, ([], lambda alert: True), error.message)
            return

        def is_unknown(alert: Alert) -> bool:
            return not (set(alert.sources) <= set(result.answered) and (alert.id in seen or rule.counts))

        metric, labels = rule.query.names[0], ", ".join(rule.unknown_labels(list(result.series)))
        problem = labels and f"no series of {metric} has the label {labels}"
        self._note(rule.entry.name, (found, is_unknown), problem if seen else f"no series of {metric} matches")

    async def _read_pattern(self, pattern: PatternAlerts) -> None:
        try:
            self._note(pattern.entry.name, await run_on(self._kernel.loop, pattern.judge, _TIMEOUT_S), pattern.problem)
        except (TimeoutError, RuntimeError):
            self._note(pattern.entry.name, ([], lambda alert: True), "the notifier's event loop is blocked")

    def _on_ambiguous(self, name: str, error: AmbiguousSentence) -> None:
        if error.fallback:
            _log.warning('the alert %s runs as "%s": %s', name, error.fallback.strip(), error, extra={"alert": name})
        else:
            _log.error("the alert %s cannot fire: %s", name, error, extra={"alert": name})
            self.problems[name] = error.message

    def _note(self, name: str, judgement: _Judgement, problem: str) -> None:
        self._judged[name] = judgement
        if self.problems.pop(name, "") != problem and problem:
            _log.warning("the alert %s cannot fire: %s", name, problem, extra={"alert": name})
        if problem:
            self.problems[name] = problem
