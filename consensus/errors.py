"""The exceptions of the `consensus` package. Only message decoding and operators' requests raise them, never a core."""

__all__ = ("RecoveryRefused", "RemoteProtocolError")


class RecoveryRefused(Exception):
    """A group cannot, or need not, be founded anew on these survivors. The text says why."""


class RemoteProtocolError(Exception):
    """A peer sent bytes that are no message of the protocol. Count it, report it, drop it."""
