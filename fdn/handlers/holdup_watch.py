"""Detects stuck handlers, on a node and in its clients, and reports them in the log and as problems.

A *holdup* is a running handler that blocks queued messages. The watch polls for holdups, and reports each one that has
lasted `LASTING_S`. It likewise reports a *bottleneck*: a client's subscription that makes progress, but paces the
publishers of other subscribers.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from fdn.messages.holdups import LASTING_S, Holdup, HoldupClock, describe
from fdn.warnings.problems import Problem

__all__ = ("Bottleneck", "HoldupWatch", "WatchedReceiver", "holdup_problem")

_log = logging.getLogger(__name__)
_POLL_S: Final = 5.0


class WatchedReceiver(NamedTuple):
    """A subscription or a service whose handler is watched.

    Attributes:
        owner: The object that identifies the receiver across polls.
        name: The name of the service, or the pattern of the subscription.
        client: The id of its client, or empty for this node.
    """

    owner: object
    name: str
    is_service: bool
    client: str = ""
    client_name: str = ""

    def place(self, node: str) -> str:
        """Name the receiver's client with the node named `node`, or else that node."""
        return f"client {self.client} ({self.client_name}) of {node}" if self.client else node


class Bottleneck(NamedTuple):
    """A client's full subscription, for which the publishers of `subject` wait."""

    receiver: WatchedReceiver
    subject: str
    waiting: int


class HoldupWatch:
    """Polls all receivers for holdups. It runs on the user's loop, because it reads the handlers' await chains.

    Attributes:
        sources: Each yields the receivers that have a holdup now.
        bottlenecks: Yields the subscriptions that pace other subscribers now.
        on_polled: Called after each poll with `is_stuck`.
    """

    def __init__(self, node_name: str, loop: asyncio.AbstractEventLoop) -> None:
        self.sources: list[Callable[[], Iterable[tuple[WatchedReceiver, Holdup]]]] = []
        self.bottlenecks: Callable[[], Iterable[Bottleneck]] = tuple
        self.on_polled: Callable[[Callable[[object], bool]], None] = lambda is_stuck: None
        self._node = node_name
        self._loop = loop
        self._clocks: dict[WatchedReceiver, HoldupClock] = {}
        self._problems: dict[str, Problem] = {}
        self._stuck: set[object] = set()
        self._slow_since: dict[WatchedReceiver, float] = {}
        self._slow: dict[WatchedReceiver, Problem] = {}
        self._timer = loop.call_later(_POLL_S, self._poll)

    def problems(self) -> Iterator[Problem]:
        """Return the lasting holdups and bottlenecks that the last poll has found."""
        return iter((*self._problems.values(), *self._slow.values()))

    def is_stuck(self, owner: object) -> bool:
        """Return whether the last poll has found a lasting holdup at the receiver with this `owner`."""
        return owner in self._stuck

    async def close(self) -> None:
        self._timer.cancel()

    def _poll(self) -> None:
        self._timer = self._loop.call_later(_POLL_S, self._poll)
        now = self._loop.time()
        clocks, self._clocks = self._clocks, {}
        earlier, self._problems = self._problems, {}
        self._stuck.clear()
        for receiver, holdup in (found for source in self.sources for found in source()):
            clock = self._clocks[receiver] = clocks.get(receiver) or HoldupClock()
            if (held_s := clock.measure(holdup, now)) >= LASTING_S:
                self._stuck.add(receiver.owner)
                problem = holdup_problem(receiver, holdup, held_s, self._node)
                self._problems[problem.subject] = problem
                if clock.should_log(held_s):
                    _log.warning("%s", problem.sentence)
        for subject in sorted(earlier.keys() - self._problems.keys()):
            _log.info("the handler of %s holds up no messages any more", subject)
        self._poll_bottlenecks(now)
        self.on_polled(self.is_stuck)

    def _poll_bottlenecks(self, now: float) -> None:
        since, self._slow_since = self._slow_since, {}
        earlier, self._slow = self._slow, {}
        for found in self.bottlenecks():
            began_at = self._slow_since[found.receiver] = since.get(found.receiver, now)
            if now - began_at >= LASTING_S and found.receiver.owner not in self._stuck:
                problem = self._slow[found.receiver] = _bottleneck_problem(found, now - began_at, self._node)
                if found.receiver not in earlier:
                    _log.warning("%s; %s", problem.sentence, problem.reason)


def _bottleneck_problem(found: Bottleneck, held_s: float, node: str) -> Problem:
    name, client = found.receiver.name, found.receiver.client
    return Problem(
        kind="subscriber_slow",
        subject=f"{name}@{client}",
        sentence=f"the subscription to {name} on {found.receiver.place(node)} makes the publishers of {found.subject} "
        f"wait, and so slows the other subscribers, with {found.waiting:,} events queued at the node",
        reason="at-least-once events wait for their slowest subscriber; close it, narrow its pattern, or raise "
        "concurrency=",
        look=f"fdn logs {node}",
        numbers={"waiting_messages": found.waiting, "held_s": round(held_s, 1)},
        node=node,
    )


def holdup_problem(receiver: WatchedReceiver, holdup: Holdup, held_s: float, node: str) -> Problem:
    """Return the problem for a lasting holdup on the node named `node`, or in one of its clients."""
    what = f"service {receiver.name}" if receiver.is_service else f"the subscription to {receiver.name}"
    return Problem(
        kind="handler_stuck",
        subject=f"{receiver.name}@{receiver.client or node}",
        sentence=describe(f"{what} on {receiver.place(node)}", holdup.waiting, held_s, holdup.locate()),
        reason="fdn does not cancel a long run; limit it with handler_timeout=, or raise concurrency=",
        look=f"fdn logs {node}" if receiver.client else f"fdn debug stacks {node}",
        numbers={"waiting_messages": holdup.waiting, "held_s": round(held_s, 1)},
        node=node,
        service=receiver.name if receiver.is_service else "",
    )
