"""Tells a silent member from one that is gone, and remembers the silent member's offers.

A member is *silent* if only the failure detector's verdict says that it is dead. It may be cut off or paused, and
return with all its subscriptions. A member is *gone* if it has left, its port refuses, or a successor has its name.
"""

import asyncio
from collections.abc import Callable
from typing import Final, NamedTuple

from fdn.runtime.membership.view import EMPTY_VIEW, Member, View
from fdn.scopes.background import cancel
from fdn.topologies.swim.mass_failure import REFUSED

__all__ = ("Silence", "SilentMembers")

# How long a silence may outlast `delivery.member_wait_s`. Each host that has vanished costs a copy of every event.
_OVERDUE_S_MAX: Final = 900.0


class Silence(NamedTuple):
    """A silent member and its encoded offers, as they were before the verdict, and the timer that ends the silence."""

    member: Member
    offers: bytes
    timer: asyncio.TimerHandle


class SilentMembers:
    """The silent members that one node has known alive. All methods belong to the data plane's loop.

    Attributes:
        by_node: The silences by node id.
        on_given_up: Callbacks for `give_up`, with the node id and the reason.
    """

    def __init__(self, member_wait_s: float, loop: asyncio.AbstractEventLoop) -> None:
        self._silence_s_max = member_wait_s + _OVERDUE_S_MAX
        self._loop = loop
        self._view = EMPTY_VIEW
        self._closed = False
        self.by_node: dict[str, Silence] = {}
        self.on_given_up: list[Callable[[str, str], None]] = []

    def on_view(self, view: View) -> None:
        """Apply a membership change."""
        former, self._view = self._view, view
        for node in view.changed_since(former):
            member = view.members.get(node)
            if member is None or _is_gone(member):
                self._end(node)
            elif member.status != "dead":
                if member.version:  # the member's record has arrived, so its subscriptions are known again
                    self._end(node)
            elif node in former.offers and node in former.members and node not in self.by_node and not self._closed:
                reason = f"{member.name} has been silent for {self._silence_s_max:g} s"
                timer = self._loop.call_later(self._silence_s_max, self.give_up, node, reason)
                self.by_node[node] = Silence(former.members[node], former.offers[node], timer)
        if self.by_node:
            owners = {it.name: it.node for it in view.members.values() if it.status in ("alive", "suspect")}
            for node, silence in list(self.by_node.items()):
                if owners.get(silence.member.name, node) != node:
                    self._end(node)

    def give_up(self, node: str, reason: str) -> None:
        """Take a silent member for gone, on evidence that no view shows."""
        self._end(node)
        for callback in self.on_given_up:
            callback(node, reason)

    def close(self) -> None:
        """Stop the timers."""
        self._closed = True
        cancel(*(silence.timer for silence in self.by_node.values()))

    def _end(self, node: str) -> None:
        if (silence := self.by_node.pop(node, None)) is not None:
            silence.timer.cancel()


def _is_gone(member: Member) -> bool:
    return member.status == "left" or (member.status == "dead" and member.reason.startswith(REFUSED))
