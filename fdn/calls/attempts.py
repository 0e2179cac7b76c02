"""Attempts of calls that have a retry left, abandoned early so that the retry still has time.

An attempt is abandoned when its node becomes suspect and another node can take the call, or when its connection is
replaced. Like `asyncio.timeout`, this cancels the calling task, which ends any wait for a link, for credit or for the
reply.
"""

import asyncio
from collections.abc import Callable
from typing import Self

from fdn.errors import Error, Unreachable
from fdn.messages.route_directory import Route
from fdn.runtime.data.send_options import SendOptions
from fdn.runtime.membership.view import View

__all__ = ("OpenAttempt", "OpenAttempts")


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
            raise Unreachable(
                f"the call of {self.target} on node {self.node} was abandoned: {why}",
                hint="the call may have been carried out; a retry goes to another node if there is one",
                maybe_carried_out=True,
                abandoned=True,
            ) from None


class OpenAttempts:
    """The open attempts of one node.

    Args:
        route: Returns the nodes that can take a call.
    """

    def __init__(self, route: Callable[[str, SendOptions | None], Route]) -> None:
        self._route = route
        self._open: dict[OpenAttempt, None] = {}

    def begin(self, node: str, target: str, options: SendOptions | None) -> OpenAttempt:
        """Watch an attempt of the current task."""
        return OpenAttempt(self._open, node, target, options)

    def on_view(self, view: View) -> None:
        """Abandon the attempts on suspect nodes. The directory must have seen this view already."""
        if not self._open:
            return
        suspects = {node for node, member in view.members.items() if member.status == "suspect"}
        for attempt in list(self._open) if suspects else ():
            if attempt.node in suspects and self._has_alternative(attempt, suspects):
                attempt.abandon("the node is suspect")

    def on_rerouted(self, node: str) -> None:
        """Abandon the attempts that may have been lost with a stalled connection to this node."""
        for attempt in [attempt for attempt in self._open if attempt.node == node]:
            attempt.abandon("its connection was replaced")

    def _has_alternative(self, attempt: OpenAttempt, suspects: set[str]) -> bool:
        try:
            return not suspects.issuperset(self._route(attempt.target, attempt.options).nodes)
        except Error:
            return False
