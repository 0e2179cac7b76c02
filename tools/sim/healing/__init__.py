"""`sim healing`: tests the healer on real nodes, with faults that it must remedy and look-alikes that it must not."""

__all__ = ()
