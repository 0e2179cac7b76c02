"""The transport layer: the wire format, ZeroMQ sockets, their in-memory twin, and the channels that separate traffic.

This package imports nothing from `fdn`, `topologies` or `consensus`, and knows nothing about membership.
"""

__all__ = ()

if __name__ == "transports":  # imported by its top-level alias
    from fdn._moved import forward_top_level

    forward_top_level(__name__)
