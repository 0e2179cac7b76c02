"""`SendTarget`: one receiving node of an event on the general path, with the subscribers that the event is for."""

from collections.abc import Callable, Sequence
from typing import Any, Final

from fdn.errors import DeadlineExceeded
from fdn.events.queue_groups import QueueGroup
from fdn.events.subscriptions import Subscription
from fdn.messages.delivery_receipt import Receipt
from fdn.runtime.data.send_options import SendOptions
from fdn.transports.wire.envelope import Envelope, MetaKey

__all__ = ("PLAIN_GROUP", "IssueReceipt", "SendTarget", "too_slow")

PLAIN_GROUP: Final = ""  # in an envelope's list of groups, the name for the subscribers without a queue group
# Makes a receipt from an envelope, its queue group and its expiry time.
IssueReceipt = Callable[[Envelope, str, float], Receipt]


class SendTarget:
    """One receiving node of an event, and the subscriptions on that node that the event is for.

    Attributes:
        node: The node's id.
        plain: Whether the event is for the subscriptions without a queue group.
        groups: The queue groups for which this node was picked.
        here: The selected subscriptions, if the node is this one.
        issue: Makes the event's receipt, if it needs one.
        receipt: The receipt that all subscriptions without a queue group share, or None.
        options: The event's send options, or None.
    """

    __slots__ = ("groups", "here", "is_acknowledged", "issue", "node", "options", "plain", "receipt")

    def __init__(
        self, node: str, plain: bool = True, groups: Sequence[QueueGroup] = (), options: SendOptions | None = None
    ) -> None:
        self.node = node
        self.plain = plain
        self.groups = groups
        self.options = options
        self.here: Sequence[Subscription[Any]] = ()
        self.issue: IssueReceipt | None = None
        self.receipt: Receipt | None = None
        self.is_acknowledged = False

    def only_for(self, subscription: Subscription[Any]) -> "SendTarget":
        """Return a copy of a local target that is restricted to one subscription."""
        part = SendTarget(self.node, self.plain, self.groups, self.options)
        part.here = (subscription,)
        part.issue = self.issue
        part.receipt = self.receipt
        part.is_acknowledged = self.is_acknowledged
        return part

    def meta(self, common: dict[int, Any] | None) -> dict[int, Any] | None:
        """Return the envelope's meta: `common`, plus the names of the groups for which this node was picked."""
        if not self.groups:
            return common
        return {**(common or {}), int(MetaKey.GROUPS): self.group_names()}

    def group_names(self) -> list[str]:
        """Return the names of the groups that the event is for, with `PLAIN_GROUP` for the plain subscribers."""
        names = [group.name for group in self.groups]
        return [PLAIN_GROUP, *names] if self.plain else names


def too_slow(what: str, target: SendTarget, event: Envelope) -> DeadlineExceeded:
    """Return the error of a publisher whose receiver has stayed full."""
    return DeadlineExceeded(
        f"{what} before the deadline, for an event of {event.to!r}",
        hint="a subscriber cannot keep up: publish less, add members to its consumer group, or give it a "
        "policy that drops. The other nodes received the event",
        node=target.node,
    )
