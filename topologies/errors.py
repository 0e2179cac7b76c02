"""The exceptions of the `topologies` package. Only the decoding of messages raises them, never a core."""

__all__ = ("RemoteProtocolError",)


class RemoteProtocolError(Exception):
    """A peer sent bytes that are not a message of the protocol. The driver counts, reports and drops them."""
