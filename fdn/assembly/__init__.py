"""Builds a node: its kernel, its access control, and the checks and lifespans of its apps.

`builder` creates the components and connects them. `kernel` is the view of those components that a part gets.
"""

__all__ = ()
