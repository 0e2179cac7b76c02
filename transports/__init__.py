"""The transport layer: the wire format, ZeroMQ sockets, their in-memory twin, and the channels that separate traffic.

This package imports nothing from `fdn`, `topologies` or `consensus`, and knows nothing about membership.
"""

__all__ = ()
