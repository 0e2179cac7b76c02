"""The checks of `fdn doctor --all`, which every member runs on its own machine, and the bundle for a maintainer."""

__all__ = ()
