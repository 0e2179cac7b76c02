"""Rolling restarts for `fdn upgrade`.

They run in the operator's command, not on a node, and use requests that every release of fdn serves.
"""

__all__ = ()
