"""The warning log of one node or client: `port.warnings` for a handle, `kernel.warnings` for a part.

A warning is no fix. A wrong result, a loss or a leak under default settings must be fixed or refused, and gets no new
warning. These rules hold for the warnings that exist:

- A warning is a line of the logger `fdn.warnings`, and not a Python warning, because programs run with `-W error`. The
  line has the form `PLACE: DETAIL; REMEDY [fdn warning ID]`.
- A node also lists it as a problem of the level "notice", which changes no exit status, readiness, alert or upgrade.
- It fires when the harm happens or is certain, and it contains no value from a payload.
- The setting `strict` only refuses new input before any effect. It never selects a different behaviour.
"""

import logging
import threading
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Final, NamedTuple

from fdn.errors import BadRequest, Error
from fdn.values.monotonic_clock import monotonic
from fdn.values.text import indented
from fdn.warnings.kinds import WarningKind

if TYPE_CHECKING:
    from fdn.warnings.problems import Problem

__all__ = ("NOTICES_MAX", "NOTICE_S", "PLACES_MAX", "WarningLog")

PLACES_MAX: Final = 100  # for each kind, so that generated names cannot crowd out the other kinds
NOTICES_MAX: Final = 20  # a node's report holds 100 problems, and the other problems matter more
NOTICE_S: Final = 3600.0
_FURTHER_PLACES: Final = "further places"
_CHARACTERS_MAX: Final = 400

_log = logging.getLogger("fdn.warnings")


class _Occurrence(NamedTuple):
    """The latest occurrence of one kind of warning at one place, and the count of its occurrences."""

    at: float
    times: int
    sentence: str


class WarningLog:
    """Logs each warning once for each place, and counts its further occurrences. Any thread may use it.

    Args:
        is_strict: Whether `warn_or_refuse` raises for the kinds that allow it.
        off: The ids that cause neither a warning nor a refusal.
        clock: Returns the current time in seconds, for the age of a notice.
        write: Takes each line in place of the logger.
    """

    def __init__(
        self,
        *,
        is_strict: bool = False,
        off: Collection[str] = (),
        clock: Callable[[], float] = monotonic,
        write: Callable[[str], object] | None = None,
    ) -> None:
        self._is_strict = is_strict
        self._off = frozenset(off)
        self._clock = clock
        self._write = write or (lambda line: _log.warning("%s", line))
        self._lock = threading.RLock()  # a finaliser may warn while its thread holds the lock
        self._seen: dict[WarningKind, dict[str, _Occurrence]] = {}

    def is_on(self, kind: WarningKind) -> bool:
        """Return whether `warn` reports this kind."""
        return kind.id not in self._off

    def refuses(self, kind: WarningKind) -> bool:
        """Return whether `warn_or_refuse` raises for this kind."""
        return self._is_strict and kind.is_refused and kind.id not in self._off

    def warn_or_refuse(self, kind: WarningKind, place: str, detail: str, error: type[Error] = BadRequest) -> None:
        """Raise `error` under `strict`, and warn otherwise. Call it only for new input that has had no effect yet."""
        if self.refuses(kind):
            message = f"{_sentence(place, detail)} [strict refuses {kind.id}]"
            raise error(message, hint=kind.remedy, warning=kind.id)
        self.warn(kind, place, detail)

    def warn(self, kind: WarningKind, place: str, detail: str) -> None:
        """Report a warning.

        Args:
            place: The user's function, option or line, such as `task ship`. It must not contain the id of a single
                request.
            detail: The harm at this place, in lower case and without a full stop.
        """
        if kind.id in self._off:
            return
        sentence = _sentence(place, detail)
        place = _sanitised(place)
        with self._lock:
            # one key for a kind, whether or not this occurrence could be refused
            places = self._seen.setdefault(kind.never_refused, {})
            if place not in places and len(places) >= PLACES_MAX:
                place = _FURTHER_PLACES
                sentence += f" (this warning has over {PLACES_MAX} places, and the log omits the others)"
            times = places[place].times + 1 if place in places else 1
            places[place] = _Occurrence(self._clock(), times, sentence)
        if times == 1:
            self._write(kind.line(sentence))

    def problems(self) -> "list[Problem]":
        """Return a notice for each of the newest warnings of the last hour."""
        # imported lazily, because a client has no notices and must start fast
        from fdn.warnings.problems import CODE_WARNING, Problem

        with self._lock:
            seen = [(last, kind, place) for kind, places in self._seen.items() for place, last in places.items()]
        return [
            Problem(
                kind=CODE_WARNING,
                subject=f"{kind.id}/{place}",
                level="notice",
                sentence=last.sentence,
                reason=f"{kind.remedy}; to accept this behaviour, add {kind.id} to warnings_off",
                numbers={"times": last.times},
            )
            for last, kind, place in sorted(seen, reverse=True)[:NOTICES_MAX]
            if self._clock() - last.at < NOTICE_S
        ]


def _sentence(place: str, detail: str) -> str:
    return f"{_sanitised(place)}: {_sanitised(detail)}"


def _sanitised(text: str) -> str:
    """Truncate and sanitise a text that a peer may have chosen, so that it is harmless in a log or terminal."""
    return indented(text[:_CHARACTERS_MAX])
