"""Holds back a moving client's new messages while its earlier ones still wait at the former node.

Otherwise the new messages would overtake the earlier ones. Wire format: `docs/spec/0001-wire.md`, section 6.4.
"""

from fdn.client.signals import Signal
from fdn.messages.subject_matching import PatternTrie, is_pattern

__all__ = ("Fence",)


class Fence:
    """The receivers on one channel for which a former node still has messages. At first that may be any receiver.

    Args:
        are_patterns: Whether receivers are named by subject patterns, and not by exact targets.
        is_pause: Whether the fence belongs to a `fdn.client.restart_pause.RestartPause`, and not to a former node.

    Attributes:
        progress: Rises whenever fewer messages wait.
        changed: Fires with each report.
    """

    def __init__(self, *, are_patterns: bool, is_pause: bool = False) -> None:
        self.is_pause = is_pause
        self.progress = 0
        self.changed = Signal()
        self._are_patterns = are_patterns
        self._waiting: dict[str, int] | None = None
        self._patterns: PatternTrie[str] = PatternTrie()

    @property
    def is_lifted(self) -> bool:
        """Whether all earlier messages have arrived."""
        return self._waiting == {}

    def holds(self, target: str) -> bool:
        """Return whether a message for a target or subject must wait."""
        if self._waiting is None:
            return True
        return (
            bool(self._patterns.matching(target)) if self._are_patterns else target.partition("@")[0] in self._waiting
        )

    def on_report(self, report: object) -> None:
        """Apply the former node's map of waiting messages by receiver. Any other value means any receiver."""
        waiting = None
        if isinstance(report, dict):
            waiting = {name: count for name, count in report.items() if type(name) is str and type(count) is int}
            self.progress += self._waiting is None or sum(waiting.values()) < sum(self._waiting.values())
        self._waiting = waiting
        self._patterns = PatternTrie()
        for pattern in filter(is_pattern, waiting or ()) if self._are_patterns else ():
            self._patterns.add(pattern, pattern)
        self.changed.fire()
