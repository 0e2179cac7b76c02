"""The parts of a node, a folder for each. `fdn.parts` lists them."""

__all__ = ()
