"""The connections of both planes: listeners, handshakes, sessions and outgoing links."""

__all__ = ()
