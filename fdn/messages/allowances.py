"""The sending half of per-receiver flow control. Pure. Wire format: `docs/spec/0001-wire.md`, section 6.2.

A *receiver* is a call's target, or a subscription's pattern. A node sends a *notice* that names its full receivers,
each with an *allowance*: the number of further messages that it accepts. Only senders to those receivers wait. They
wait before they queue their message, so the messages of one task keep their order.
"""

import itertools
from collections.abc import Callable
from typing import Any, Final

from fdn.messages.subject_matching import PatternTrie, is_pattern

__all__ = ("Allowances",)

_VALID_S: Final = 10.0  # a node repeats its notice each second, so an older notice is void
_TARGETS_MAX: Final = 4096  # targets whose full receivers are cached

Wake = Callable[[], object]


class Allowances:
    """The allowances from one node on one channel.

    Args:
        are_patterns: Whether receivers are named by subject patterns, and not by exact targets.

    Attributes:
        left: The messages that may still be sent, by full receiver. Empty while no receiver is full.
        expires_at: The time at which the last notice expires.
    """

    def __init__(self, *, are_patterns: bool) -> None:
        self._are_patterns = are_patterns
        self._patterns: PatternTrie[str] = PatternTrie()
        self._receivers: dict[str, tuple[str, ...]] = {}  # the full receivers, by target
        self._waiting: dict[str, dict[Wake, None]] = {}  # by receiver, oldest first
        # The woken senders, for each of which one message is set aside. A running sender would otherwise take them all.
        self._woken: set[Wake] = set()
        self.left: dict[str, int] = {}
        self.expires_at = 0.0

    def on_notice(self, notice: Any, now: float) -> None:
        """Replace all allowances, and wake as many senders as they admit. An unreadable notice lifts all limits."""
        items = notice.items() if isinstance(notice, dict) else ()
        left = {name: count for name, count in items if type(name) is str and type(count) is int}
        if left.keys() != self.left.keys():
            self._receivers = {}
            self._patterns = PatternTrie()
            for name in filter(is_pattern, left) if self._are_patterns else ():
                self._patterns.add(name, name)
        self.left = left
        self._woken.clear()
        self.expires_at = now + _VALID_S
        for receiver, waiting in list(self._waiting.items()):
            for wake in list(itertools.islice(waiting, max(0, left.get(receiver, len(waiting))))):
                self.stop_waiting(receiver, wake)
                if receiver in left:
                    left[receiver] -= 1
                    self._woken.add(wake)
                wake()

    def clear(self) -> None:
        """Lift all limits, and wake all senders."""
        self.on_notice(None, 0.0)

    def full_receivers(self, target: str) -> tuple[str, ...]:
        """Return the full receivers of a target's messages."""
        receivers = self._receivers.get(target)
        if receivers is None:
            if len(self._receivers) >= _TARGETS_MAX:
                self._receivers.clear()
            exact = (target,) if target in self.left else ()
            receivers = self._receivers[target] = tuple(self._patterns.matching(target)) or exact
        return receivers

    def blocker(self, target: str, now: float) -> str:
        """Return a receiver that takes no message for `target` now, or an empty string."""
        for receiver in self.full_receivers(target):
            if self.left[receiver] <= 0:
                if now < self.expires_at:
                    return receiver
                self.clear()
                break
        return ""

    def spend(self, target: str) -> None:
        """Count one message for `target`."""
        for receiver in self.full_receivers(target):
            self.left[receiver] -= 1

    def wait(self, receiver: str, wake: Wake) -> None:
        """Call `wake` once, when `receiver` takes a message again."""
        self._waiting.setdefault(receiver, {})[wake] = None

    def is_waiting(self, receiver: str, wake: Wake) -> bool:
        """Return whether `wake` has yet to be called."""
        return wake in self._waiting.get(receiver, ())

    def stop_waiting(self, receiver: str, wake: Wake) -> None:
        """Undo `wait`, and free the message that is set aside for a woken sender. Idempotent."""
        if wake in self._woken:
            self._woken.remove(wake)
            self.left[receiver] += 1
        if (waiting := self._waiting.get(receiver)) is not None:
            waiting.pop(wake, None)
            if not waiting:
                del self._waiting[receiver]
