"""The messages whose node is chosen, and that still wait for a link, for credit or for an acknowledgement."""

from collections.abc import Collection

from fdn.transports.channel import Channel

__all__ = ("ANY_TARGET", "Unsent", "WaitingSenders")

ANY_TARGET = ""  # the `to` of a call or cast that waits for a whole connection, whatever its receiver


class Unsent:
    """One such message. As a context manager, it is listed in `WaitingSenders` while its sender waits.

    Args:
        key: Identifies the message until it has left.
        nodes: The ids of the nodes to which it may go.
        to: Its target or subject.
        client: The id of the client that keeps a copy of it, if any.
    """

    __slots__ = ("channel", "client", "key", "nodes", "senders", "to")

    senders: "WaitingSenders"

    def __init__(self, key: object, channel: Channel, nodes: Collection[str], to: str, client: str = "") -> None:
        self.client = client
        self.key = key
        self.channel = channel
        self.nodes = nodes
        self.to = to

    def __enter__(self) -> None:
        self.senders.add(self)

    def __exit__(self, *exception: object) -> None:
        self.senders.discard(self)


class WaitingSenders(set[Unsent]):
    """The messages of the tasks that wait inside a send."""

    def waiting(self, channel: Channel, nodes: Collection[str], to: str) -> Unsent:
        """Return a context manager that lists a message while its sender waits."""
        unsent = Unsent(object(), channel, nodes, to)
        unsent.senders = self
        return unsent
