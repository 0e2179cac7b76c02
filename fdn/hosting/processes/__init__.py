"""Nodes as child processes that one parent starts, supervises and stops: for `fdn up`, `fdn run` and `fdn bench`."""

__all__ = ()
