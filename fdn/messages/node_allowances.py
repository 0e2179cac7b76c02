"""A member's allowances from all nodes on one channel, and the wait for an allowance.

An allowance is the number of further messages that a full receiver accepts; see `fdn.messages.allowances`.
"""

import asyncio
import contextlib
import functools
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from fdn.errors import DeadlineExceeded, Overloaded
from fdn.messages.allowances import Allowances
from fdn.messages.route_directory import Route
from fdn.runtime.data.data_plane import Origin, Ticket
from fdn.runtime.diagnostics.facts import Fact, LinkCongested, LinkRelieved
from fdn.scopes.background import settle
from fdn.transports.channel import Channel
from fdn.transports.wire.envelope import Envelope

__all__ = ("NodeAllowances",)

_notices = msgspec.msgpack.Decoder(dict[str, int])
_SLOW_SERVICE: Final = "the receiver's handlers cannot keep up: slow down, or add nodes that serve it"
_SLOW_SUBSCRIBER: Final = (
    "a subscriber cannot keep up: publish less, add members to its consumer group, or give it a policy that drops. "
    "The other nodes received the event"
)


class NodeAllowances:
    """The allowances that other nodes have granted on one channel. Call all methods on the data plane's loop.

    Args:
        of_events: Whether the channel carries events, and not calls and casts.

    Attributes:
        by_node: The allowances of the nodes that have a full receiver. It is usually empty, so test it first.
        publish: Called with a fact when a node begins or ceases to send allowances.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, *, of_events: bool) -> None:
        self._loop = loop
        self._of_events = of_events
        self.by_node: dict[str, Allowances] = {}
        self.publish: Callable[[Fact], None] = lambda fact: None

    def on_notice(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Apply the allowances in a member's CORE message. Ignore a client's."""
        if not origin.is_client:
            with contextlib.suppress(ValueError, RecursionError):  # the sender resends its notice
                self.put(origin.peer, _notices.decode(envelope.body))

    def put(self, node: str, notice: dict[str, int]) -> None:
        """Replace the allowances from one node."""
        now, channel = self._loop.time(), Channel.EVENTS if self._of_events else Channel.DATA
        if notice and node not in self.by_node:
            reason = f"a window of the receiver's work waits for {next(iter(notice))[:200]!r}"
            self.publish(LinkCongested(now, node, channel.value, 0, reason))
        elif node in self.by_node and not notice:
            self.publish(LinkRelieved(now, node, channel.value, 0))
        allowances = self.by_node.pop(node, None) or Allowances(are_patterns=self._of_events)
        if notice:
            self.by_node[node] = allowances
        allowances.on_notice(notice, now)

    def limits(self, node: str, target: str) -> bool:
        """Return whether a message for `target` needs an allowance from `node`."""
        allowances = self.by_node.get(node)
        return allowances is not None and bool(allowances.full_receivers(target))

    def blocker(self, node: str, target: str) -> str:
        """Return the receiver on `node` that takes no message for `target` now, or an empty string."""
        allowances = self.by_node.get(node)
        return "" if allowances is None else allowances.blocker(target, self._loop.time())

    def choose(self, route: Route, node: str, avoid: Sequence[str]) -> str:
        """Return `node`, or another instance outside `avoid` if that is less full."""
        # Prefer a node without a limit, and then a node whose allowance is not used up.
        for is_full in (self.limits, self.blocker):
            if not is_full(node, route.to):
                break
            unfit = [each for each in route.nodes if each in avoid or is_full(each, route.to)]
            if len(unfit) < len(route.nodes):
                return route.next_but(unfit)
        return node

    def try_spend(self, node: str, target: str) -> bool:
        """Use an allowance, if the message needs one. Return False if there is none."""
        if self.blocker(node, target):
            return False
        if (allowances := self.by_node.get(node)) is not None:
            allowances.spend(target)
        return True

    async def spend(self, node: str, target: str, deadline_at: float, *, refuses: bool = False) -> None:
        """Wait for an allowance, if the message needs one, and use it.

        Raises:
            DeadlineExceeded: The receiver took no message in time.
            Overloaded: The receiver is full, and `refuses` is set.
        """
        while not self.try_spend(node, target):
            allowances, receiver = self.by_node[node], self.blocker(node, target)
            hint = _SLOW_SUBSCRIBER if self._of_events else _SLOW_SERVICE
            if refuses:
                raise Overloaded(f"the queue to node {node} is full for {receiver!r}", hint=hint, node=node)
            if self._loop.time() >= deadline_at:
                late = f"node {node} granted no credit before the deadline, because {receiver!r} is full"
                raise DeadlineExceeded(late, hint=hint, node=node)
            woken: asyncio.Future[None] = self._loop.create_future()
            wake = functools.partial(settle, woken)
            timer = self._loop.call_at(min(deadline_at, allowances.expires_at), wake)
            allowances.wait(receiver, wake)
            try:
                await woken
            finally:
                timer.cancel()
                allowances.stop_waiting(receiver, wake)
