"""The parts of a node, one folder each. A part is a feature that plugs into the kernel; `fdn.parts` lists them."""

__all__ = ()
