"""Frames between processes: the wire format, ZeroMQ sockets and their in-memory twin, the channels they keep apart.

Nothing in this room imports `fdn`, `topologies` or `consensus`, or knows who is alive.
"""

__all__ = ()

if __name__ == "transports":  # imported by its top-level alias
    from fdn._moved import forward_top_level

    forward_top_level(__name__)
