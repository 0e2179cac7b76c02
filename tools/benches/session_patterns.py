"""The event patterns of `tools eval`: derived from normal sessions alone, and matched by `fdn.Pattern`.

A session is a list of event types. It has an order and no times, so one window covers the whole session.
"""

import itertools
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import fdn

__all__ = ("alarms", "derive")

_SUPPORT_MIN: Final = 20  # normal sessions that must support a pattern of two event types
_WINDOW_S: Final = 86400


class _Event(NamedTuple):
    subject: str
    payload: dict[str, str]
    at: float


def derive(normal: Sequence[Sequence[str]]) -> dict[str, list[str]]:
    """Return the patterns that no normal session matches, by form and without their windows."""
    kinds = sorted({kind for session in normal for kind in session})
    is_unknown = " and ".join(f'kind != "{kind}"' for kind in kinds)
    counts = [f"log.{kind} {max(session.count(kind) for session in normal) + 1} times" for kind in kinds]
    found = {"count": [f"log.* where {is_unknown} 1 times", *counts], "sequence": [], "absence": []}
    for one, other in itertools.permutations(kinds, 2):
        with_one = [session for session in normal if one in session]
        with_both = [session for session in with_one if other in session]
        if len(with_both) < _SUPPORT_MIN:
            continue
        if not any(other in session[session.index(one) :] for session in with_both):
            found["sequence"].append(f"log.{one} then log.{other}")
        if all(other in session[::-1][: session[::-1].index(one)] for session in with_one):
            found["absence"].append(f"log.{one} without log.{other}")
    return found


def alarms(sentences: Mapping[str, Sequence[str]], sessions: Mapping[str, Sequence[str]]) -> dict[str, set[str]]:
    """Interleave the sessions, and return those that match a pattern of each form, and of `all` forms."""
    events = [
        _Event(f"log.{kind}", {"session": name, "kind": kind}, at)
        for name, session in sessions.items()
        for at, kind in enumerate(session)
    ]
    events.sort(key=lambda event: event.at)
    found: dict[str, set[str]] = {form: set() for form in sentences}
    for form, texts in sentences.items():
        for text in texts:
            pattern = fdn.Pattern(f"{text} within {_WINDOW_S}s by session")
            found[form] |= {match.key for match in pattern.scan(events, until=2 * _WINDOW_S)}
    return found | {"all": set().union(*found.values())}
