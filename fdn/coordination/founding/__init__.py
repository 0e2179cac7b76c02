"""How a cluster gets exactly one consensus group: the founding rule, its inputs, and the report of a second group."""

__all__ = ()
