"""The drivers of membership: a node's identity, joining, the overlay, and the view of the cluster."""

__all__ = ()
