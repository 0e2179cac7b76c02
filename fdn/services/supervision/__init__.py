"""Supervision trees: long-running children on any node, restarted by the rules of Erlang's OTP.

`tree` decides, `ledger` stores the trees in a partition, and `host` runs the children of one node.
"""

__all__ = ()
