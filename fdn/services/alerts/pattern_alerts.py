"""Alerts from event patterns: turns a pattern's live matches into findings.

This code runs on the user's loop, because events arrive there.
"""

import asyncio
import collections
import itertools
import logging
import shlex
from collections.abc import Callable
from typing import Any

from fdn.errors import Error
from fdn.events.patterns.grammar import parse_pattern
from fdn.events.patterns.pattern import Pattern
from fdn.events.patterns.pattern_file import NamedSentence
from fdn.events.patterns.watch import PatternWatch
from fdn.services.alerts.alert_ledger import Alert, AlertFinding, finding
from fdn.services.alerts.settings import AlertSettings

__all__ = ("PatternAlerts",)

_log = logging.getLogger(__name__)


class PatternAlerts:
    """The alerts of one pattern, one for each key."""

    def __init__(self, entry: NamedSentence, pattern: Pattern, settings: AlertSettings) -> None:
        self.entry = entry
        self._pattern = pattern
        # A lasting pattern has a state, and fires while that holds. Any other fires for `match_s` after each match.
        self._is_lasting = parse_pattern(entry.when).is_lasting
        self._settings = settings
        self._watch: PatternWatch | None = None
        self._began_at = 0.0
        # the loop time of each key's last match, the oldest first
        self._recent: collections.OrderedDict[str, float] = collections.OrderedDict()
        self.problem = ""  # why the pattern cannot match, as of the last `evaluate`

    async def run(self, node: Any, on_new_key: Callable[[], None]) -> None:
        """Record the pattern's matches until cancelled, or until the node stops.

        Args:
            on_new_key: Called when a key matches that has no recent match.
        """
        self._began_at = asyncio.get_running_loop().time()
        try:
            async with self._pattern.watch(node) as self._watch:
                async for match in self._watch:
                    if self._recent.pop(match.key, None) is None:
                        on_new_key()
                    self._recent[match.key] = asyncio.get_running_loop().time()
                    if len(self._recent) > self._settings.pattern_state_max:
                        self._recent.popitem(last=False)
        except Error as error:
            _log.error("pattern %s raises no alerts: %s", self.entry.name, error)
        finally:
            self._watch = None

    async def evaluate(self) -> tuple[list[AlertFinding], Callable[[Alert], bool]]:
        """Return the findings, and a predicate: whether an alert of this pattern without a finding is `unknown`."""
        entry, watch = self.entry, self._watch
        if watch is None:
            return [], lambda alert: True
        oldest = asyncio.get_running_loop().time() - self._settings.match_s
        while self._recent and next(iter(self._recent.values())) < oldest:
            self._recent.popitem(last=False)
        states, unknown = watch.states(), watch._unknown_fields()
        self.problem = f"no event has had the field {', '.join(unknown)}" if unknown else ""
        keys = (key for key, matches in states.items() if matches) if self._is_lasting else iter(self._recent)
        found = [
            finding(
                entry.name,
                key,
                (entry.text or f"the pattern {entry.name} matches") + (f" ({key})" if key else ""),
                entry.when,
                entry.look or shlex.join(["fdn", "sub", self._pattern.subjects[0]]),
                severity=entry.severity,
            )
            for key in itertools.islice(keys, 10 * self._settings.alerts_max)
        ]
        is_new = self._began_at > oldest  # a previous notifier may have seen matches that still count
        return found, lambda alert: states.get(alert.subject, True) if self._is_lasting else is_new
