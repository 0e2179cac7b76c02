"""The bootstrap of exactly one Raft group per cluster: the rule, its inputs, and the report of a second group.

Settings and messages call the bootstrap "founding", and the bootstrapper the "founder".
"""

__all__ = ()
