"""The mapping from a client's event to the flow queues in which it may wait at the client's node.

A *flow* is the ordered traffic from one sender to one receiver: see `fdn.calls.flow_queues`. An event has one flow for
each other node, and one for each subscription on this node. On another node, the receivers are the subscribed patterns.
So one subscription gets a client's events in order, whatever their subjects are.
"""

import functools
from typing import Any, NamedTuple

from fdn.calls.flow_queues import FlowKeys, FlowQueues
from fdn.errors import BadRequest
from fdn.events.interests import Interests
from fdn.events.local_subscriptions import LocalSubscriptions
from fdn.events.subscriptions import Subscription
from fdn.messages.node_allowances import NodeAllowances
from fdn.messages.subject_matching import valid_subject
from fdn.runtime.data.data_plane import Ticket
from fdn.runtime.links.sessions import Session

__all__ = ("ClientSender", "EventFlows")


class ClientSender(NamedTuple):
    """The client on whose behalf a node publishes one event, and the ticket of that event."""

    queues: FlowQueues
    session: Session
    ticket: Ticket


class EventFlows:
    """Computes the `FlowKeys` of a subject's events. All methods belong to the data plane's loop.

    Args:
        interests: The routing table with the subscriptions of all members.
        allowances: The send limits that full subscriptions on other nodes have set.
    """

    def __init__(self, node: str, local: LocalSubscriptions, interests: Interests, allowances: NodeAllowances) -> None:
        self._node = node
        self._local = local
        self._interests = interests
        self._allowances = allowances

    def to_node(self, node: str, subject: str) -> FlowKeys:
        """Return the flow of a subject's events to another node."""
        receivers = tuple((node, pattern) for pattern in self._interests.patterns_of(subject).get(node, (subject,)))
        return FlowKeys((node,), receivers, functools.partial(self._is_blocked, node, subject), node)

    def to_subscription(self, subscription: Subscription[Any]) -> FlowKeys:
        """Return the flow to a subscription on this node. No link lies on its path, so it has one stage."""
        return FlowKeys((subscription,), node=self._node)

    def of(self, subject: str) -> list[FlowKeys]:
        """Return all flows that a subject's events may take."""
        remote = [self.to_node(node, subject) for node in self._interests.patterns_of(subject) if node != self._node]
        return remote + [self.to_subscription(it) for it in self._local.matching(subject)]

    def patterns_of(self, subject: str) -> set[str]:
        """Return the subscribed patterns that match a subject, in the whole cluster."""
        try:
            return {it for patterns in self._interests.patterns_of(valid_subject(subject)).values() for it in patterns}
        except BadRequest:
            return set()

    def nodes_of(self, subject: str) -> list[str]:
        """Return the nodes that subscribe to a subject."""
        return list(self._interests.patterns_of(valid_subject(subject)))

    def is_blocked(self, subject: str) -> bool:
        """Return whether any receiver of a subject is full."""
        is_full_here = any(subscription.full for subscription in self._local.matching(subject))
        return is_full_here or any(self._is_blocked(node, subject) for node in list(self._allowances.by_node))

    def receiver_of(self, queues: FlowQueues, session: Session, subject: str) -> str:
        """Return the pattern of a subscription for which a session's events wait, or else their subject."""
        for subscription in self._local.matching(subject):
            if subscription.full or queues.must_wait(session, self.to_subscription(subscription)):
                return subscription.pattern
        remote = self._interests.patterns_of(subject).items() if session in queues.backlogs else ()
        for node, patterns in remote:
            for pattern in patterns:
                if queues.must_wait(session, FlowKeys(((node, pattern),))):
                    return pattern
        return next((patterns[0] for node, patterns in remote if queues.must_wait(session, FlowKeys((node,)))), subject)

    def _is_blocked(self, node: str, subject: str) -> bool:
        return bool(self._allowances.blocker(node, subject))
