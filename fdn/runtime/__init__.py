"""The runtime of a node: the control plane, the data plane and their links, which drive the pure cores."""

__all__ = ()
