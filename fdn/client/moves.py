"""Decides when a client leaves a live node, and polls for the members to which it could go. No I/O.

The client leaves a live node in three ways:

- If the node drains, or refuses a service or subscription, the client *moves*: it connects to the next node, and keeps
  the former connection until that has finished its work. See `fdn.client.former_node`.
- If a network partition has cut the node off, `fdn.client.partition_failover` decides on the move.
- If the node's event loop is wedged, `fdn.client.wedge_failover` decides.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from fdn.client.bodies import plain_or_none
from fdn.client.codec import encode
from fdn.client.connection import Phase
from fdn.client.next_node import usable_endpoint
from fdn.client.pending import Pending

if TYPE_CHECKING:
    from fdn.client.core import Core
    from fdn.client.restart_pause import RestartPause
    from fdn.client.wedge_failover import WedgeFailover

__all__ = ("ClientMoves",)

_MEMBERS: Final = "fdn.node.members"
_MEMBERS_EVERY_S: Final = 30.0
_STAMPS_S: Final = 600.0  # an idle subscription remembers its stamps for at least this time
_MEMBERS_TIMEOUT_S: Final = 5.0
_ALONE_EVERY_S: Final = 0.5  # the first interval between two polls for the members, while the node has no peers
_ALONE_GROWTH: Final = 1.1  # the factor by which that interval grows
_WEDGED_EVERY_S: Final = 1.0  # between two polls for the members, while the node is wedged
_REFUSED_EVERY_S: Final = 2.0  # between two polls for the members, while a refused subscription waits
_NEWCOMER_EVERY_S: Final = 30.0  # a flapping member ends the backoff of refused subscriptions once in this time
_FORMERS_MAX: Final = 4  # former nodes whose connections are still open
_STAY_S: Final = 4.0  # after a move, a drain notice of the same node is ignored for this time


class ClientMoves:
    """The polls for the members, and the pending move, of one client.

    Attributes:
        members_request: The last request for the members.
        polls_at: The time at which the core must call `poll`; 0 without a connection.
        node_drains: Whether any node has announced its drain since this client was created.
        reason: Why the client moves at the next `tick`, if it knows another node; empty without a pending move.
        wedged_members: A wedged node's latest member list, until the next `tick`.
        pause: The pause after the last announced stop of a node, or None.
    """

    def __init__(self, core: "Core", rand: Callable[[], float]) -> None:
        self._core = core
        self._rand = rand
        self.members_request: Pending | None = None
        self.polls_at = 0.0
        self._alone_every_s = _ALONE_EVERY_S
        self.node_drains = False
        self.reason = ""
        self._must_move = False  # whether the node stops, so that the client leaves it even without another node
        self._left_node = ""  # the id of the node that the client has left last
        self._left_at = 0.0
        self._forgets_at = 0.0  # the earliest time for `Inbox.forget_old_stamps`
        self._usable: dict[str, str] = {}  # the endpoints in the last member list, by node id
        self._newcomer = ""  # the id of the member that has become usable last
        self._tried_at: dict[str, float] = {}  # by endpoint, when a newcomer has ended the backoff
        self._wedge: WedgeFailover | None = None
        self.wedged_members: list[Any] = []
        self.pause: RestartPause | None = None

    def tick(self, now: float) -> None:
        """Begin the pending move, if the members are known or the node stops. Then decide on a wedged node."""
        if self.reason and (self._must_move or self.members_request is None or self.members_request.over):
            self.begin(now, self.reason)
        if self.wedged_members:
            self._leave_wedged_node(now)

    def poll(self, now: float) -> None:
        """Request the members. Long after a move, also forget the stamps that reveal repeated events."""
        self._request_members(now)
        receivers = self._core.receivers
        if not receivers.held and now >= self._forgets_at:
            self._forgets_at = now + _STAMPS_S
            for inbox in receivers.inboxes.values():
                inbox.forget_old_stamps()

    def poll_soon(self, now: float) -> None:
        """Look for a new member, which has space for a refused subscription."""
        self.polls_at = min(self.polls_at, now + _REFUSED_EVERY_S)

    def on_connected(self, now: float) -> None:
        """Forget the previous node, and ask the new one for the members."""
        self._wedge = None
        self._forgets_at = now + _STAMPS_S
        if self._core.reconnects:
            self._request_members(now)
        self._cancel_move()

    def on_disconnected(self) -> None:
        """Stop the polls and the pause, and forget the pending move."""
        if self.pause is not None:
            self.pause.lift()
        self.polls_at = 0.0
        self._cancel_move()

    def on_wedge_notice(self, now: float) -> None:
        """Request the members, whose list says whether the node is still wedged."""
        self._wedge = None
        self._request_members(now)

    def on_drain_notice(self, body: Any, now: float) -> None:
        """Prepare the move. Fetch the members first, because a successor may have joined since the last poll."""
        self.node_drains = True
        notice = body if isinstance(body, dict) else {}
        self._must_move = notice.get("stopping") is True
        has_returned = self._left_node == self._core.connection.node.get("node") and now < self._left_at + _STAY_S
        if self._core.reconnects and self._must_move:
            from fdn.client.restart_pause import RestartPause  # imported late, because most clients never pause

            self.reason = "is stopping"
            if self.pause is not None:
                self.pause.lift()
            self.pause = RestartPause(self._core.connection)
        elif self._core.reconnects and not has_returned and not self.reason:
            self.reason = "drains"
            self._request_members(now)

    def begin(self, now: float, reason: str) -> bool:
        """Begin to move to another node. Return False if none is known, and the client stays."""
        from fdn.client.former_node import FormerNode  # imported late, because most clients never move

        connection, drains, must_move = self._core.connection, bool(self.reason), self._must_move
        if connection.phase is not Phase.READY:
            return False
        self._cancel_move()
        if not must_move and not connection.addresses.has_other_than(connection.endpoint):
            return False
        if len(self._core.formers) >= _FORMERS_MAX:
            self._core.formers.pop(0).close(now)
        self._left_node = str(connection.node.get("node"))
        self._left_at = now
        self.polls_at = 0.0
        self._core.failover.reset()
        why = f"the node at {connection.endpoint} {reason}"
        former = FormerNode(self._core, why, now, drains=drains, is_warning=must_move)
        self._core.formers.append(former)
        return True

    def _cancel_move(self) -> None:
        self.reason = ""
        self._must_move = False

    def _leave_wedged_node(self, now: float) -> None:
        from fdn.client.wedge_failover import WedgeFailover  # imported late, because most nodes never wedge

        members, self.wedged_members = self.wedged_members, []
        if self._core.connection.phase is not Phase.READY:
            return
        self.polls_at = now + _WEDGED_EVERY_S
        self._wedge = self._wedge or WedgeFailover(
            self._core, next(filter(_is_wedged_self, members)).get("lag_ms"), now
        )
        match self._wedge.decide(members, now):
            case "move":
                self.begin(now, "is wedged")
            case "abandon":
                self._core.connection.switch_node(
                    f"the node at {self._core.connection.endpoint} is wedged", now, is_warning=True
                )

    def _request_members(self, now: float) -> None:
        """Request the member list, which gives the addresses for a failover, and schedule the next poll."""
        if self.members_request is not None:
            self._core.forget(self.members_request)
        request = Pending(_MEMBERS, "coordination", self._core.new_number(), now + _MEMBERS_TIMEOUT_S)
        request.signal.add(lambda: self._on_members(request, now))
        self._core.call(request, encode(None))
        self.members_request = request
        self.polls_at = now + _MEMBERS_EVERY_S * (0.5 + self._rand())

    def _on_members(self, request: Pending, now: float) -> None:
        if request.over and request.error is None:
            members = plain_or_none(request.result())
            connection = self._core.connection
            connection.addresses.on_members(members)
            if isinstance(members, list):
                connection.known_cluster.on_members(members)
                self._retry_at_newcomer(members, now)
            # The cluster may be starting, so poll again soon.
            if len(connection.addresses.remembered) == 1:
                self.polls_at = min(self.polls_at, now + self._alone_every_s)
                self._alone_every_s = min(self._alone_every_s * _ALONE_GROWTH, _MEMBERS_EVERY_S)
            if isinstance(members, list) and request.link is None and any(map(_is_wedged_self, members)):
                self.wedged_members = members
            else:
                self._wedge = None
            # A client that connects during a partition has missed the node's notice.
            if not self._core.failover.due_at and isinstance(members, list) and any(map(_is_lost, members)):
                self._core.failover.on_notice(now)

    def _retry_at_newcomer(self, members: list[Any], now: float) -> None:
        """End the backoff of the refused subscriptions if a member has joined or returned, and move there first."""
        connection, receivers = self._core.connection, self._core.receivers
        known = self._usable
        self._usable = {str(it.get("node")): endpoint for it in members if (endpoint := usable_endpoint(it))}
        self._newcomer = next((node for node in self._usable if known and node not in known), self._newcomer)
        if not receivers.subscribe_retry_at:
            return
        self.poll_soon(now)
        endpoint = self._usable.get(self._newcomer, "")
        self._tried_at = {tried: at for tried, at in self._tried_at.items() if now < at + _NEWCOMER_EVERY_S}
        is_untried = endpoint not in self._tried_at and self._newcomer != connection.node.get("node")
        if is_untried and endpoint in connection.addresses.remembered:
            self._tried_at[endpoint] = now
            connection.addresses.prefer(endpoint)
            receivers.subscribe_retry_at = now
        self._newcomer = ""


def _is_lost(member: Any) -> bool:
    return isinstance(member, dict) and member.get("status") in ("suspect", "dead")


def _is_wedged_self(member: Any) -> bool:
    return isinstance(member, dict) and member.get("me") is True and member.get("state") == "wedged"
