"""The control plane: its links, its system requests, and its broadcasts. It never runs user code."""

__all__ = ()
