"""One node's journal of changes, for operators. The part `journal` stores it, and merges those of all members.

An entry's `text` is for people. Code reads only `event`, `paths` and `versions`. So the wording can change, and a value
that it quotes cannot mislead a parser. A stored entry may have no event.

    kind        event            meaning
    config      set              An operator's values at `paths` take effect: a release, a trial or an override.
    config      undone           The values at `paths` are reverted permanently. A healing experiment has no event.
    deployment  started          A node starts. `versions` has `fdn`, and the checksums `code` and `settings`.
    member      left, restarts   A member stops gracefully.
    member      restart_ordered  Self-healing requests a restart, which explains the member's return.
    service     up, replaced     An instance starts, or changes its version. `versions` has `service`.
    service     gone, lost       An instance ends gracefully, or with the death of its node.
"""

import collections
import itertools
import threading
from collections.abc import Callable, Iterable, Mapping
from typing import Annotated, Final

import msgspec

from fdn.runtime.clocks.hybrid_clock import HybridClock
from fdn.values.redaction import redacted

__all__ = ("AFTER_CRASH", "AFTER_SILENCE", "Journal", "JournalEntry")

# The causes of a member's return. The list of problems counts them.
AFTER_CRASH: Final = "it restarted without having left"
AFTER_SILENCE: Final = "it had been declared dead"

_TEXT_MAX: Final = 300
_PATHS_MAX: Final = 32


class JournalEntry(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """One change. `at` is in seconds since 1970, and `hlc` is the hybrid logical time. See `Journal.write`."""

    at: Annotated[float, msgspec.Meta(ge=-1e9, le=1e11)]
    hlc: int
    kind: str
    subject: str
    text: str
    cause: str = ""
    actor: str = ""
    level: str = "info"
    key: str = ""
    event: str = ""
    paths: tuple[str, ...] = ()
    versions: dict[str, str] = {}


class Journal:
    """A ring buffer of entries for each kind, so that a flood of one kind evicts no other. Any thread may use it.

    Attributes:
        on_written: Called after each new entry, on the writer's thread.
    """

    def __init__(self, entries_per_kind: int, wall: Callable[[], float]) -> None:
        self._wall = wall
        self._clock = HybridClock()
        self._lock = threading.Lock()
        self._rings: dict[str, collections.deque[JournalEntry]] = collections.defaultdict(
            lambda: collections.deque(maxlen=entries_per_kind)
        )
        # The newest entry by kind and subject, against which `write` detects a repeated key.
        self._last: dict[tuple[str, str], JournalEntry] = {}
        self.on_written: Callable[[], object] = lambda: None

    def write(
        self,
        kind: str,
        subject: str,
        text: str,
        *,
        cause: str = "",
        actor: str = "",
        key: str = "",
        level: str = "info",
        age_s: float = 0.0,
        event: str = "",
        paths: Iterable[str] = (),
        versions: Mapping[str, str] | None = None,
    ) -> None:
        """Record a change without waiting.

        Args:
            kind: One constant word, such as `member` or `config`.
            subject: The name of the node, service or release that changed.
            text: One short sentence.
            cause: Why the change happened.
            actor: The node or client that made or declared the change.
            key: Equal on all nodes that record this change. A repeat of the subject's last key is ignored.
            level: `info`, `warning` or `error`.
            age_s: How long ago the change happened.
            event: One constant word for code that reads the entry.
            paths: The changed keys of the configuration. The entry keeps the first 32.
            versions: What the subject runs from this change on.
        """
        entry = JournalEntry(
            at=self._wall() - age_s,
            hlc=0,
            kind=kind,
            subject=_truncated(subject),
            text=_truncated(redacted(text)),
            cause=_truncated(redacted(cause)),
            actor=_truncated(actor),
            level=level,
            key=_truncated(redacted(key)),
            event=event,
            paths=tuple(map(_truncated, itertools.islice(paths, _PATHS_MAX))),
            versions={name: _truncated(version) for name, version in (versions or {}).items()},
        )
        with self._lock:
            entry = msgspec.structs.replace(entry, hlc=self._clock.tick(int(entry.at * 1000)))
            last = self._last.get((kind, entry.subject))
            if key and last is not None and last.key == entry.key:
                return
            self._append(entry)
        self.on_written()

    def forget_key(self, kind: str, subject: str) -> None:
        """Record the subject's next entry even if it repeats the last key."""
        with self._lock:
            if (last := self._last.get((kind, subject))) is not None:
                self._last[kind, subject] = msgspec.structs.replace(last, key="")

    def entries(self, after_hlc: int = 0) -> list[JournalEntry]:
        """Return the entries after a hybrid logical time, oldest first."""
        found: list[JournalEntry] = []
        with self._lock:
            for ring in self._rings.values():
                found += itertools.takewhile(lambda entry: entry.hlc > after_hlc, reversed(ring))
        return sorted(found, key=lambda entry: entry.hlc)

    def recent(self, kinds: Iterable[str], since: float) -> list[JournalEntry]:
        """Return the entries of some kinds from a wall time on, oldest first."""
        with self._lock:
            found = [entry for kind in kinds for entry in self._rings.get(kind, ()) if entry.at >= since]
        return sorted(found, key=lambda entry: entry.hlc)

    def restore(self, stored: Iterable[JournalEntry]) -> None:
        """Put the entries of earlier runs before those of this run, even if the wall clock went back."""
        with self._lock:
            recent = sorted(itertools.chain(*self._rings.values()), key=lambda entry: entry.hlc)
            self._rings.clear()
            self._last.clear()
            for entry in stored:
                self._clock.observe(entry.hlc)
                self._append(entry)
            for entry in recent:
                # `tick(0)` ignores the wall clock, and returns the next time after all that the clock has seen.
                self._append(msgspec.structs.replace(entry, hlc=self._clock.tick(0)))

    def synchronise(self, hlc: int = 0) -> int:
        """Merge another member's hybrid logical time into the journal's clock, and return a later time."""
        with self._lock:
            self._clock.observe(hlc)
            return self._clock.tick(int(self._wall() * 1000))

    def _append(self, entry: JournalEntry) -> None:
        ring = self._rings[entry.kind]
        self._last[entry.kind, entry.subject] = entry
        # The append evicts the oldest entry, so drop it from `_last` too. A ring of size 0 evicts the new entry itself.
        if len(ring) == ring.maxlen:
            oldest = ring[0] if ring else entry
            if self._last[oldest.kind, oldest.subject].hlc == oldest.hlc:
                del self._last[oldest.kind, oldest.subject]
        ring.append(entry)


def _truncated(text: str) -> str:
    """Truncate a text, and replace the lone surrogates that MessagePack cannot encode."""
    return text[:_TEXT_MAX] if text.isascii() else text[:_TEXT_MAX].encode(errors="replace").decode()
