"""Alert rules over metrics, such as `p99(fdn_message_duration_seconds) > 250ms for 5m by service`."""

import collections
import math
import shlex
from collections.abc import Callable, Iterable
from typing import Final, TypeVar

import msgspec

from fdn.errors import ConfigError
from fdn.events.patterns.pattern import Pattern
from fdn.events.patterns.pattern_file import NamedSentence, named_sentence, read_sentences
from fdn.events.patterns.sentences import AmbiguousSentence, SentenceReader
from fdn.metrics.query import MetricSeries, MetricsQuery
from fdn.metrics.readings import Labels
from fdn.services.alerts.alert_ledger import AlertFinding, finding
from fdn.services.alerts.rule_terms import FUNCTIONS, read_term
from fdn.services.alerts.settings import BUILTIN, AlertSettings
from fdn.values.units import format_duration

__all__ = ("MetricRule", "load_rules")

_T = TypeVar("_T")
_WINDOW_S: Final = 60.0
_SLOPE_WINDOW_S: Final = 300.0
_ABSENT_HOLD_S: Final = 60.0  # a cluster that is starting has no series yet
_STEP_S: Final = 10.0  # resolution of the metrics history
_PER_S: Final = {"second": 1, "minute": 60, "hour": 3600, "day": 86400}
# the leader reports these only while the queue or lock is in use
_ZERO_WHEN_ABSENT: Final = ("fdn_queue_", "fdn_lock_")
_HINT: Final = (
    'write "METRIC > 100", "FUNCTION(METRIC) > 100", "rate(A) / rate(B) > 5%" or "absent(METRIC)", then any of '
    f'"for 5m", "over 1m", "where LABEL = VALUE" and "by LABEL"; the functions are {", ".join(FUNCTIONS)}'
)


class MetricRule:
    """One parsed alert rule over metrics.

    Attributes:
        query: The query for the rule's series, which keeps each node's series separate.

    Raises:
        ConfigError: The text is not a valid rule.
    """

    def __init__(self, entry: NamedSentence) -> None:
        self.entry = entry
        reader = SentenceReader(entry.when, _HINT)
        self._terms = terms = [read_term(reader)]
        if reader.take("/"):
            terms.append(read_term(reader))
        functions = {term.function for term in terms}
        # `_test` is the comparison; None for an `absent` rule. `_per` is the time unit of a slope, such as "minute".
        self._test, self._per = None, ""
        if "absent" not in functions:
            self._test = reader.test(" / ".join(map(str, terms)), is_number=True)
            if not isinstance(self._test.value, int | float):
                reader.fail(f"a number, not {self._test.written},")
            if len(terms) == 1 and "slope" in functions and reader.word("per"):
                self._per = reader.word("|".join(_PER_S)) or reader.fail(f"one of {', '.join(_PER_S)}")
        elif len(terms) > 1:
            reader.fail("no ratio with absent")
        # `_hold_s` is the clause `for`: how long the condition must hold. `_by` has the labels of the clause `by`.
        self._hold_s, self._by, where = 0.0 if self._test else _ABSENT_HOLD_S, tuple[str, ...](), {}
        # "" is a bare metric, without a function. These terms have a window only if `over` gives one.
        window_s = None if functions <= {"", "min", "max", "absent"} else _WINDOW_S
        window_s = _SLOPE_WINDOW_S if "slope" in functions else window_s
        # the start and end position of each clause read so far, by keyword
        clauses, start = dict[str, tuple[int, int]](), reader.position
        while keyword := reader.word("for|over|where|by"):
            if keyword in clauses and keyword != "where":
                reader.refuse_ambiguous(f'the clause "{keyword}" stands twice; write it once', clauses[keyword])
            if keyword == "for":
                self._hold_s = 0.0 if reader.word("0[sm]?") else reader.duration()
            elif keyword == "over":
                window_s = reader.duration()
            elif keyword == "by":
                self._by = reader.fields()
            else:
                for test in reader.tests():
                    where[test.field] = test.written if test.sign[0] == "=" else reader.fail(f"=, not {test.sign},")
            clauses[keyword], start = (start, reader.position), reader.position
        reader.end()
        # a slope is fitted to at most about 60 points, whose step is a multiple of the history's resolution
        step_s = _STEP_S * math.ceil((window_s or 0) / 60 / _STEP_S) if "slope" in functions else None
        if step_s and (window_s or 0) < 3 * _STEP_S:
            reader.fail(f"a window of at least {3 * _STEP_S:g}s for slope")
        names = list(dict.fromkeys(term.metric for term in terms))
        # "*" keeps all labels; `_groups` merges the series later
        by = [*(self._by or ["*"]), "node", *(label for term in terms for label in term.labels)]
        self.query = MetricsQuery(names, where, by, window_s, step_s=step_s)
        self._is_leader_metric = all(name.startswith(_ZERO_WHEN_ABSENT) for name in names)

    @property
    def is_zero_if_absent(self) -> bool:
        """Whether an absent series means zero: true for counts over a window, and for queue and lock metrics."""
        return self._is_leader_metric or (
            len(self._terms) == 1 and self._terms[0].function not in ("", "min", "max", "slope")
        )

    def unknown_labels(self, series: list[MetricSeries]) -> list[str]:
        """Return the labels after `by` that no series has. `cluster` is exempt: it merges all series on purpose."""
        return [it for it in self._by if it != "cluster" and series and not any(it in each.labels for each in series)]

    def evaluate(self, series: Iterable[MetricSeries]) -> tuple[list[AlertFinding], set[str]]:
        """Return the findings, and the ids of all alerts for which there is evidence.

        The set of ids is empty only if no series matches. To ensure that, it may contain the empty string.

        Raises:
            ConfigError: The function does not fit the kind of the metric.
        """
        found, seen = [], set[str]()
        for labels, members in self._groups(list(series)).items():
            holds, stated, value = self._evaluate_group(members)
            one = self._finding(dict(labels), stated, value, members)
            seen.add("" if holds is None else one.alert.id)
            if holds:
                found.append(one)
        return found, seen | ({""} if self._is_leader_metric else set())

    def _groups(self, series: list[MetricSeries]) -> dict[Labels, list[MetricSeries]]:
        """Group the series by the labels of `by`.

        Without `by`, a ratio groups by the labels that both sides have and that neither side selects on.
        """
        series = [each for each in series if any(term.selects(each) for term in self._terms)]
        if self._test is None and not (series and self._by):
            return {(): series}
        dropped = {"node"} if self._is_leader_metric else set()
        if len(self._terms) > 1:
            sides = [{label for each in series if term.selects(each) for label in each.labels} for term in self._terms]
            dropped |= {label for term in self._terms for label in term.labels}
            # the labels that only one side of the ratio has
            dropped |= sides[0] ^ sides[1] if all(sides) else set()
        groups = collections.defaultdict(list)
        for each in series:
            kept = (it for it in each.labels.items() if (it[0] in self._by if self._by else it[0] not in dropped))
            groups[tuple(sorted(kept))].append(each)
        return groups

    def _evaluate_group(self, series: list[MetricSeries]) -> tuple[bool | None, str, float]:
        """Evaluate the rule for one group of series.

        Returns:
            Whether the condition holds, or None without evidence; a sentence that states the value; and the value, or
            NaN.
        """
        window_s = self.query.last_s or 0.0
        period = f" in the last {format_duration(window_s)}" if window_s else ""
        if self._test is None:
            present = (
                not math.isnan(it.value) if it.kind == "gauge" or not window_s else it.value > 0 for it in series
            )
            lack = "has not grown" if window_s and any(it.kind != "gauge" for it in series) else "has no value"
            return not any(present), f"{self._terms[0]._replace(function='')} {lack}{period}", math.nan
        sides = [[each for each in series if term.selects(each)] for term in self._terms]
        # A term without series is 0 if it counts events, and otherwise NaN, which means missing evidence.
        value, *divisor = (
            term.value(side, window_s) if side else 0.0 if term.function in ("rate", "increase") else math.nan
            for term, side in zip(self._terms, sides, strict=True)
        )
        if divisor:
            value = value / divisor[0] if value is not None and divisor[0] else math.nan
        # None means a histogram without samples: the condition does not hold, but no evidence is missing.
        if value is None:
            return False, "", math.nan
        value *= _PER_S.get(self._per, 1)
        per = f" per {self._per or 'second'}" if not divisor and self._terms[0].function == "slope" else ""
        figure = f"{100 * value:.4g}%" if self._test.written.endswith("%") else f"{value:.6g}"
        is_instantaneous = all(not term.function for term in self._terms) and all(it.kind == "gauge" for it in series)
        stated = f"{self._test.field} is {figure}{per}{'' if is_instantaneous else period}"
        if not math.isnan(value) and self._test.passes(value):
            return True, stated, value
        # The test has failed. If any series lacks a value, that is missing evidence rather than a recovery.
        return None if any(map(math.isnan, (value, *(each.value for each in series)))) else False, stated, value

    def _finding(self, labels: dict[str, str], stated: str, value: float, series: list[MetricSeries]) -> AlertFinding:
        entry, subject = self.entry, ",".join(map("=".join, labels.items()))
        filters = (f"--where={name}={it}" for name, it in (self.query.where | labels).items())
        found = finding(
            entry.name,
            subject,
            f"{entry.text or stated} ({subject or 'cluster'})",
            f"{stated}; the rule is {entry.when}",
            entry.look or shlex.join(["fdn", "metrics", "query", *self.query.names, *filters]),
            severity=entry.severity,
            node=labels.get("node", ""),
            service=labels.get("service", ""),
            sources=()
            if self._is_leader_metric or self._test is None
            else {each.labels.get("node", "") for each in series},
            hold_s=self._hold_s,
        )
        is_whole = found.alert.subject == subject  # labels are kept only if they fit the subject's size limit
        figures = {"value": value, "window_s": self.query.last_s or math.nan}
        numbers = {name: float(it) for name, it in figures.items() if math.isfinite(it)}
        alert = msgspec.structs.replace(found.alert, labels=labels if is_whole else {}, numbers=numbers)
        return found._replace(alert=alert)


def load_rules(
    settings: AlertSettings, on_ambiguous: Callable[[str, AmbiguousSentence], None] | None = None
) -> tuple[list[MetricRule], list[tuple[NamedSentence, Pattern]]]:
    """Parse the rules and the patterns of the settings and of `rules_file`.

    Args:
        on_ambiguous: Called with the name and the error of each ambiguous entry, so that an existing rule cannot keep a
            node from starting. The entry then runs in its fallback reading, or is left out if it has none. With None,
            an ambiguous entry raises.

    Raises:
        ConfigError: An entry is invalid, or its name is taken.
    """
    # fdn's own alerts also use "overflow" (beyond `alerts_max`) and "test" (`fdn alerts test`)
    taken = {*BUILTIN, "overflow", "test"}

    def section(key: str, lines: Iterable[str], parse: Callable[[NamedSentence], _T]) -> list[_T]:
        def checked(entry: NamedSentence) -> _T | None:
            if entry.name in taken:
                raise ConfigError(f"another alert has the name {entry.name}", hint="choose another name")
            taken.add(entry.name)
            while True:
                try:
                    return parse(entry)
                except AmbiguousSentence as error:
                    if on_ambiguous is None:
                        raise
                    on_ambiguous(entry.name, error)
                    if not error.fallback:
                        return None
                    entry = msgspec.structs.replace(entry, when=error.fallback)

        parsed = []
        for line in lines:
            name, colon, text = line.partition(":")
            try:
                if not colon:
                    raise ConfigError(f'"{line}" has no name', hint=f'write "name: {line}"')
                parsed.append(checked(named_sentence(name.strip(), text.strip())))
            except ConfigError as error:
                raise ConfigError(f"alerts.{key}: {error.message}", hint=error.hint, key=f"alerts.{key}") from None
        parsed += read_sentences(settings.rules_file, key, checked) if settings.rules_file else []
        return [each for each in parsed if each is not None]

    def pattern(entry: NamedSentence) -> tuple[NamedSentence, Pattern]:
        return entry, Pattern(entry.when, name=entry.name, state_max=settings.pattern_state_max)

    return section("rules", settings.rules, MetricRule), section("patterns", settings.patterns, pattern)
