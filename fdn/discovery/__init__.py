"""Finding other nodes: where to look is a setting (`fdn.values.sources`), how is a strategy, a file each."""

__all__ = ()
