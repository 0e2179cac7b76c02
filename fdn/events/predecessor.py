"""Recognises the messages that members have addressed to this node's *predecessor*, its former process.

A node with a data directory keeps its id across a restart. If it returns before it is declared dead, the members still
send it the messages for the predecessor's subscriptions and services. The new process leaves those unacknowledged while
their handlers may still appear. Afterwards it refuses them, and the senders log them.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from fdn.messages.subject_matching import PatternTrie
from fdn.scopes.background import cancel

__all__ = ("Predecessor",)

_AFTER_START_S: Final = 2.0  # for a program's first `subscribe` and `serve`, and for the return of the node's clients
_PATTERNS_MAX: Final = 4096  # the ended subscriptions that are remembered


class Predecessor:
    """The progress of a restart, on the user's loop. It has no effect on a node's first process.

    Attributes:
        is_joining: Whether the node has not joined yet, so that no handler could use it.
        expects_handlers: Whether a message without a handler should wait for one.
        on_change: Called when the waiting messages should be offered again.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._exists = False
        self._is_starting = False
        self.is_joining = False
        self.expects_handlers = False
        self._timer: asyncio.TimerHandle | None = None
        self.on_change: Callable[[], None] = lambda: None
        self._ended: dict[str, None] = {}  # the patterns of this process's ended subscriptions, the oldest first
        self._ended_by_subject: PatternTrie[str] = PatternTrie()

    def on_restart(self, wait_s: float) -> None:
        """Note that this node has run before. No message waits longer than `wait_s` for the end of the start."""
        self._exists = self._is_starting = self.is_joining = True
        self._wait_for(wait_s)

    def on_started(self) -> None:
        """Note that the node has added its apps' handlers."""
        self._is_starting = False
        if self.expects_handlers:
            self._wait_for(_AFTER_START_S)
            self.on_handler()

    def on_handler(self) -> None:
        """Note a new subscription or service. One of a lifespan must not take the waiting events from the apps."""
        if self.expects_handlers and not self._is_starting:
            self._loop.call_soon(self.on_change)

    def on_unsubscribed(self, pattern: str) -> None:
        """Remember an ended subscription, whose late events are not the predecessor's."""
        if not self._exists:
            return
        if pattern in self._ended:
            del self._ended[pattern]
        else:
            self._ended_by_subject.add(pattern, pattern)
        self._ended[pattern] = None
        if len(self._ended) > _PATTERNS_MAX:
            del self._ended[oldest := next(iter(self._ended))]
            self._ended_by_subject.discard(oldest, oldest)

    def has_subscribed(self, subject: str) -> bool:
        """Return whether an event that matches no subscription is the predecessor's.

        A member sends only the subjects that a node has announced, and this process has not announced this one.
        """
        return self._exists and not self._ended_by_subject.matching(subject)

    def close(self) -> None:
        """Stop the timer. The senders of the waiting messages learn from membership that this node has left."""
        cancel(self._timer)

    def _wait_for(self, seconds: float) -> None:
        cancel(self._timer)
        self.expects_handlers = True
        self._timer = self._loop.call_later(seconds, self._give_up)

    def _give_up(self) -> None:
        self.expects_handlers = False
        self.on_change()
