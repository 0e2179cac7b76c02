"""Keeps the messages for *absent* members, which may live but take nothing: silent members, and wedged ones.

A *kept* copy stays in its stream, so it arrives in key order and causal order, and its receiver recognises a duplicate.
It takes no space in the sender's buffer, and no caller waits for it while its member is absent.

| The member | Its earlier copies | Its new copies | Another group member gets the copies |
|---|---|---|---|
| is silent | are kept | are kept | at once |
| is wedged | stay in the buffer, as back-pressure | are kept | when one of them would expire |
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable
from typing import Final

from fdn.events.delivery.message_copies import Destination, Message, destination_of
from fdn.events.delivery.redelivery import Redelivery
from fdn.events.delivery.sender import Sender
from fdn.events.delivery.transmitter import DeliveryTransmitter
from fdn.events.interests import SubjectRoute
from fdn.events.silent_members import SilentMembers
from fdn.runtime.data.send_options import node_of_key
from fdn.runtime.membership.view import EMPTY_VIEW, NodeState, View
from fdn.scopes.background import cancel

__all__ = ("Absences", "verdict_on")

_log = logging.getLogger(__name__)
_SWEEP_S: Final = 1.0  # between two checks for expired copies


class Absences:
    """Follows the beginning and the end of each absence. All methods belong to the data plane's loop.

    Args:
        wait_s: `delivery.member_wait_s`.
        living: The ids of the members that are alive or suspect. The owner keeps it current.
        on_gone: Called with the id of a silent member that turns out to be gone, and the reason.
        on_overdue: Called with the id of a member that has been silent for `wait_s`.
    """

    def __init__(
        self,
        silent: SilentMembers,
        sender: Sender,
        transmitter: DeliveryTransmitter,
        redelivery: Redelivery,
        wait_s: float,
        loop: asyncio.AbstractEventLoop,
        *,
        living: Collection[str],
        on_gone: Callable[[str, str], None],
        on_overdue: Callable[[str], None],
    ) -> None:
        self._silent = silent
        self._sender = sender
        self._transmitter = transmitter
        self._redelivery = redelivery
        self._wait_s = wait_s
        self._loop = loop
        self._living = living
        self._on_gone = on_gone
        self._on_overdue = on_overdue
        self._view = EMPTY_VIEW
        self._overdue_at: dict[str, float | None] = {}  # by silent member; None once the time has passed
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False
        silent.on_given_up.append(self._on_given_up)

    def on_view(self, view: View) -> None:
        """Apply a membership change, which `SilentMembers` has seen already."""
        former, self._view = self._view, view
        changed = view.changed_since(former)
        for node in dict.fromkeys((*self._overdue_at, *changed)):
            self._update(node)
        if self._overdue_at and _may_change_groups(former, view, changed):
            for node in self._overdue_at:
                self._redelivery.move_groups(node, verdict_on(node, view))
        self._set_timer()

    def copies(self, route: SubjectRoute, message: Message) -> list[tuple[Destination, str]]:
        """Return the copies for absent members: for plain subscribers, and for each group without another member."""
        copies: list[tuple[Destination, str]] = []
        for group, nodes in route.absent.items():
            if not group:
                copies += [(destination_of(node, message.kind), group) for node in nodes]
            elif all(each.name != group for each in route.groups):
                pinned = self._redelivery.pinned_destination(group, message.key) if message.key else None
                copies.append((pinned or destination_of(node_of_key(message.key, nodes), message.kind), group))
        return copies

    def close(self) -> None:
        self._closed = True
        cancel(self._timer)

    def _update(self, node: str, reason: str = "") -> None:
        absent = self._sender.absent
        if node in self._silent.by_node:
            if node not in self._overdue_at:
                absent.add(node)
                self._overdue_at[node] = self._loop.time() + self._wait_s
                self._redelivery.on_silent(node, verdict_on(node, self._view))
            return
        was_silent = node in self._overdue_at
        self._overdue_at.pop(node, None)
        if node not in self._living:
            absent.discard(node)
            if was_silent:
                self._on_gone(node, reason or verdict_on(node, self._view))
            return
        member = self._view.members[node]
        if member.state is NodeState.WEDGED and not member.me:
            absent.add(node)
        elif node in absent:
            absent.remove(node)
            self._redelivery.report_expired()
            self._transmitter.resume(node)
        if was_silent:
            self._redelivery.on_restart(node, member.generation)

    def _on_given_up(self, node: str, reason: str) -> None:
        if self._sender.has_stream(node):
            _log.warning("%s: this node keeps no further messages for it", reason, extra={"peer": node})
        self._update(node, reason)

    def _set_timer(self) -> None:
        if self._timer is None and self._sender.absent and not self._closed:
            self._timer = self._loop.call_later(_SWEEP_S, self._sweep)

    def _sweep(self) -> None:
        self._timer = None
        for node, overdue_at in list(self._overdue_at.items()):
            member = self._silent.by_node[node].member
            # The address of a member behind relays may always have refused this node.
            if not member.via and self._transmitter.is_refused(node):
                self._silent.give_up(node, f"{member.name} refuses connections")
            elif overdue_at is not None and overdue_at <= self._loop.time():
                self._overdue_at[node] = None
                self._redelivery.expire_unhandled(node)
                self._on_overdue(node)
        for node in sorted(self._sender.absent):
            self._redelivery.expire_kept(node)
        self._set_timer()


def verdict_on(node: str, view: View) -> str:
    """Return why a node is no living member."""
    member = view.members.get(node)
    return "it is forgotten" if member is None else f"{member.name} is {member.status}: {member.reason}"


def _may_change_groups(former: View, view: View, changed: Iterable[str]) -> bool:
    """Return whether a view may give a group another member. Most views only bring new round-trip times."""
    for node in changed:
        if (member := view.members.get(node)) is not None:
            before = former.members.get(node)
            if before is None or before.state is not member.state or former.offers.get(node) != view.offers.get(node):
                return True
    return False
