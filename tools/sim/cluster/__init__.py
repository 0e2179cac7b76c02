"""`sim cluster`: real nodes with drawn features, shapes and faults, judged through their public interfaces."""

__all__ = ()
