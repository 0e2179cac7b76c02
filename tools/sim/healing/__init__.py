"""`sim healing`: real nodes with the healer on, among guilty faults and their innocent look-alikes."""

__all__ = ()
