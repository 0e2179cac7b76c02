"""Settings of the client-server overlay, with their units and trade-offs."""

import msgspec

from fdn.topologies.range_check import check_positive

__all__ = ("ClientServerSettings",)


class ClientServerSettings(msgspec.Struct, frozen=True, kw_only=True):
    """How clients find their servers. All nodes of a cluster should agree.

    Attributes:
        server_tag: A member with this tag, whatever its value, is a server; all other members are clients.
        homes: Number of servers that a client attaches to. With two, the loss of one interrupts nothing. That costs a
            second link, and broadcasts arrive twice.
        clients_max: Most clients of one server. A further client is refused, and tries the next server.
        attach_timeout_s: Timeout for dialling a server and being admitted. The client then tries the next server.
        refresh_s: Interval at which a client renews each attachment, with one message. A server drops a client after
            three intervals of silence. This repairs the effect of a lost message.
        rebalance_s: Longest random delay before a client moves to a better-ranked server that has joined or come back.
            The delay keeps a new server from being overloaded.
        retry_min_s: First backoff from a server that failed or was full. It doubles up to `retry_max_s`.
        retry_max_s: Longest backoff.
        drain_timeout_s: Longest wait for the server to confirm a detachment, before the link is closed.
    """

    server_tag: str = "server"
    homes: int = 2
    clients_max: int = 4096
    attach_timeout_s: float = 5.0
    refresh_s: float = 10.0
    rebalance_s: float = 10.0
    retry_min_s: float = 1.0
    retry_max_s: float = 60.0
    drain_timeout_s: float = 2.0

    def __post_init__(self) -> None:
        if not self.server_tag:
            raise ValueError("server_tag is empty; it must name the tag that servers carry")
        check_positive(self, skipped=("server_tag",))
        if self.retry_min_s > self.retry_max_s:
            raise ValueError(
                f"retry_min_s is {self.retry_min_s}, retry_max_s {self.retry_max_s}; the minimum must not exceed the "
                "maximum"
            )
