"""Finds the settings of `alerts` that differ between the nodes that may notify. Pure.

Only the notifier's settings apply, so an output or a rule that another node adds does nothing until a failover.
"""

import collections
import dataclasses
import hashlib
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Final

import msgspec

from fdn.services.alerts.settings import AlertSettings
from fdn.services.alerts.vitals import Vitals
from fdn.values.text import first_names
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.events.patterns.pattern_file import NamedSentence

__all__ = ("differing_settings", "settings_digests")

_PER_NODE: Final = ("notify", "memory_bytes_max", "rules_file")
_DIGEST_BYTES: Final = 2  # too few to confirm a guess at the secret in a URL
_NAMES_MAX: Final = 3


def settings_digests(
    settings: AlertSettings, rules: Iterable["NamedSentence"], patterns: Iterable["NamedSentence"]
) -> dict[str, str]:
    """Return a digest of each setting that the candidates must share. `rules` and `patterns` include `rules_file`."""
    values = {it.name: getattr(settings, it.name) for it in dataclasses.fields(settings) if it.name not in _PER_NODE}
    values |= {"rules": list(rules), "patterns": list(patterns)}
    return {key: _digest(value) for key, value in values.items()}


def differing_settings(vitals: Mapping[str, Vitals]) -> Iterator[Problem]:
    """Yield `alert_settings_differ` for each setting with several values among the members that report it."""
    holders: dict[str, dict[str, list[str]]] = collections.defaultdict(dict)  # member names, by setting and digest
    for name in sorted(vitals):
        for key, digest in vitals[name].alert_settings.items():
            holders[key].setdefault(digest, []).append(name)
    for key, groups in holders.items():
        if len(groups) > 1:
            first, second, *_ = (first_names(names, _NAMES_MAX) for names in groups.values())
            yield Problem(
                kind="alert_settings_differ",
                subject=key,
                level="notice",  # a change of the settings, one node at a time, must page nobody
                sentence=f"alerts.{key} on {second} differs from that on {first}",
                reason="only the notifier's value applies; give one [alerts] section to all nodes that may notify",
                look="fdn alerts ls",
                hold_s=None,
            )


def _digest(value: object) -> str:
    """Return a digest that ignores the order of a list, and whether a number is an integer."""
    if isinstance(value, list | tuple):
        value = sorted(map(msgspec.json.encode, value))
    elif isinstance(value, int | float):
        value = float(value)
    return hashlib.blake2b(msgspec.json.encode(value), digest_size=_DIGEST_BYTES).hexdigest()
