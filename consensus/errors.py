"""The exceptions of the `consensus` package. Only message decoding and operators' requests raise them, never a core."""

__all__ = ("RecoveryRefused", "RemoteProtocolError")


class RecoveryRefused(Exception):
    """Recovery cannot, or need not, bootstrap a new group from these survivors. The message says why."""


class RemoteProtocolError(Exception):
    """A peer sent bytes that are not a valid message. The receiver should count, report and drop them."""
