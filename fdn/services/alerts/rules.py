"""Alert rules over metrics, such as `p99(fdn_message_duration_seconds) > 250ms for 5m by service`."""

import collections
import shlex
from collections.abc import Callable, Iterable
from typing import Final, TypeVar

import msgspec

from fdn.errors import ConfigError
from fdn.events.patterns.files import NamedSentence, named_sentence, read_sentences
from fdn.events.patterns.pattern import Pattern
from fdn.events.patterns.sentences import AmbiguousSentence, SentenceReader
from fdn.metrics.distribution import Distribution
from fdn.metrics.query import MetricSeries, MetricsQuery
from fdn.services.alerts.ledger import AlertFinding, finding
from fdn.services.alerts.settings import BUILTIN, AlertSettings

__all__ = ("MetricRule", "load_rules")

_T = TypeVar("_T")
_QUANTILES: Final = {"p50": 0.5, "p90": 0.9, "p95": 0.95, "p99": 0.99, "p999": 0.999}
_FUNCTIONS: Final = ("rate", "increase", "min", "max", "mean", *_QUANTILES)
_WINDOW_S: Final = 60.0
_HINT: Final = (
    'write "METRIC > 100 for 5m" or "FUNCTION(METRIC) > 100 for 5m", then any of "over 1m", "where LABEL = VALUE" and '
    f'"by LABEL"; the functions are {", ".join(_FUNCTIONS)}'
)


class MetricRule:
    """One parsed rule.

    Attributes:
        query: Reads the rule's series, apart for each node.

    Raises:
        ConfigError: The sentence is not a rule.
    """

    def __init__(self, entry: NamedSentence) -> None:
        self.entry = entry
        reader = SentenceReader(entry.when, _HINT)
        self._function = reader.take(rf"(?:{'|'.join(_FUNCTIONS)})\s*\(").lower().rstrip("( \t")
        metric = reader.take(r"[a-z_:][\w:]*") or reader.fail("the name of a metric")
        if self._function and not reader.take(r"\)"):
            reader.fail(")")
        self._test = reader.test(f"{self._function}({metric})" if self._function else metric, is_number=True)
        if not isinstance(self._test.value, int | float):
            reader.fail(f"a number, not {self._test.written},")
        self._hold_s, self._by = 0.0, tuple[str, ...]()
        window_s, where = None if self._function in ("", "min", "max") else _WINDOW_S, {}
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
        self.query = MetricsQuery([metric], where, [*(self._by or ["*"]), "node"], window_s)

    @property
    def counts(self) -> bool:
        """Whether the rule reads what happened in a window, so that a series which is absent means zero."""
        return self.query.last_s is not None

    def unknown_labels(self, series: list[MetricSeries]) -> list[str]:
        """Return the labels after `by` that none of the series has. `cluster` merges all series on purpose."""
        return [it for it in self._by if it != "cluster" and series and not any(it in each.labels for each in series)]

    def judge(self, series: Iterable[MetricSeries]) -> tuple[list[AlertFinding], set[str]]:
        """Return the findings, and the ids of all alerts whose series exist.

        Raises:
            ConfigError: The function does not fit the kind of the metric.
        """
        groups = collections.defaultdict(list)
        for each in series:
            groups[tuple(sorted(it for it in each.labels.items() if not self._by or it[0] in self._by))].append(each)
        entry, found, seen = self.entry, [], set()
        for labels, members in groups.items():
            value, subject = self._value(members), ",".join(map("=".join, labels))
            stated = f"{self._test.field} is {value or 0:.6g}"
            filters = (f"--where={name}={it}" for name, it in (self.query.where | dict(labels)).items())
            one = finding(
                entry.name,
                subject,
                f"{entry.text or stated} ({subject or 'cluster'})",
                f"{stated}; the rule is {entry.when}",
                entry.look or shlex.join(["fdn", "metrics", "query", *self.query.names, *filters]),
                severity=entry.severity,
                node=dict(labels).get("node", ""),
                service=dict(labels).get("service", ""),
                sources={each.labels.get("node", "") for each in members},
                hold_s=self._hold_s,
            )
            seen.add(one.alert.id)
            if value is not None and self._test.passes(value):
                found.append(one)
        return found, seen

    def _value(self, series: list[MetricSeries]) -> float | None:
        function, kind = self._function, series[0].kind
        if (not function and kind != "histogram") or (function == "increase" and kind != "gauge"):
            return sum(each.value for each in series)
        if function == "rate" and kind != "gauge":
            return sum(each.rate or 0.0 for each in series)
        if function in ("min", "max") and kind == "gauge":
            return min(it.min or 0 for it in series) if function == "min" else max(it.max or 0 for it in series)
        if function in ("mean", *_QUANTILES) and kind == "histogram":
            merged = Distribution()
            for each in series:
                merged.merge(each.distribution or Distribution())
            return merged.mean if function == "mean" else merged.quantile(_QUANTILES[function])
        raise ConfigError(f"{self._test.field} does not fit a {kind}; choose another function")


def load_rules(
    settings: AlertSettings, on_ambiguous: Callable[[str, AmbiguousSentence], None] | None = None
) -> tuple[list[MetricRule], list[tuple[NamedSentence, Pattern]]]:
    """Return the rules and the patterns of the settings and of `rules_file`.

    Args:
        on_ambiguous: Takes the name and the refusal of an entry with two readings, so that a stored rule cannot keep
            a node from starting. The entry runs in its fallback reading, or is left out. None refuses such an entry.

    Raises:
        ConfigError: An entry is invalid, or its name is taken.
    """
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
