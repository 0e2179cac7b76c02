"""The last minutes of each node, held by two neighbours."""

__all__ = ()
