"""Attempts of calls that have a retry left, abandoned early so that the retry still has time.

An attempt is abandoned when its node becomes suspect and another node can take the call, or when its connection is
replaced. Like `asyncio.timeout`, this cancels the calling task, which ends any wait for a link, for credit or for the
reply. A client's call that this node has switched has no task, and is not registered: `OpenAttempts.switched` finds it.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Protocol, Self

from fdn.errors import Error, Unreachable
from fdn.messages.route_directory import Route
from fdn.runtime.data.send_options import SendOptions
from fdn.runtime.membership.view import View

__all__ = ("Attempt", "OpenAttempt", "OpenAttempts", "abandoned_call")


class Attempt(Protocol):
    """An attempt that `OpenAttempts` may abandon."""

    @property
    def node(self) -> str: ...

    @property
    def target(self) -> str: ...

    @property
    def options(self) -> SendOptions | None: ...

    def abandon(self, why: str) -> None:
        """End the attempt, so that its caller retries."""


class OpenAttempt:
    """One attempt of the current task. As a context manager, it raises `Unreachable` when it is abandoned."""

    __slots__ = ("_cancelling", "_open", "_task", "_why", "node", "options", "target")

    def __init__(self, open_: "dict[OpenAttempt, None]", node: str, target: str, options: SendOptions | None) -> None:
        task = asyncio.current_task()
        assert task is not None
        self.node = node
        self.target = target
        self.options = options
        self._task = task
        # The task's pending cancellations at the start, so that `end` can tell those of other code from its own.
        self._cancelling = task.cancelling()
        self._why = ""
        self._open = open_
        open_[self] = None

    def abandon(self, why: str) -> None:
        """Cancel the calling task, and record the reason."""
        del self._open[self]
        self._why = why
        self._task.cancel()

    def end(self) -> str:
        """Stop watching the attempt.

        Returns:
            The reason why the attempt was abandoned, on the first call only. Empty if it was not abandoned, or if other
            code has also cancelled the task.
        """
        self._open.pop(self, None)
        why, self._why = self._why, ""
        return why if why and self._task.uncancel() <= self._cancelling else ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, *rest: object) -> None:
        if (why := self.end()) and kind is asyncio.CancelledError:
            raise abandoned_call(self, why) from None


class OpenAttempts:
    """The open attempts of one node.

    Args:
        route: Returns the nodes that can take a call.

    Attributes:
        switched: Returns the switched calls whose clients have a retry left.
    """

    def __init__(self, route: Callable[[str, SendOptions | None], Route]) -> None:
        self._route = route
        self._open: dict[OpenAttempt, None] = {}
        self.switched: Callable[[], Iterable[Attempt]] = tuple

    def begin(self, node: str, target: str, options: SendOptions | None) -> OpenAttempt:
        return OpenAttempt(self._open, node, target, options)

    def on_view(self, view: View) -> None:
        """Abandon the attempts on suspect nodes. The directory must have seen this view already."""
        suspects = {node for node, member in view.members.items() if member.status == "suspect"}
        for attempt in self._all() if suspects else ():
            if attempt.node in suspects and self._has_alternative(attempt, suspects):
                attempt.abandon("the node is suspect")

    def on_rerouted(self, node: str) -> None:
        """Abandon the attempts that may have been lost with a stalled connection to this node."""
        for attempt in [attempt for attempt in self._all() if attempt.node == node]:
            attempt.abandon("its connection was replaced")

    def _all(self) -> list[Attempt]:
        return [*self._open, *self.switched()]

    def _has_alternative(self, attempt: Attempt, suspects: set[str]) -> bool:
        try:
            return not suspects.issuperset(self._route(attempt.target, attempt.options).nodes)
        except Error:
            return False


def abandoned_call(attempt: Attempt, why: str) -> Unreachable:
    """Return the error of an abandoned attempt."""
    return Unreachable(
        f"the call of {attempt.target} on node {attempt.node} was abandoned: {why}",
        hint="the call may have been carried out; a retry goes to another node if there is one",
        maybe_carried_out=True,
        abandoned=True,
    )
