"""The base class of parts, their host, and the hooks that parts implement.

A *part* is a feature that plugs into a node's kernel, such as consensus or timers. It is loaded at its first use.
"""

__all__ = ()
