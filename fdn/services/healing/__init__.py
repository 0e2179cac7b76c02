"""Self-healing: one node turns the cluster's problems into a plan, and carries out the enabled remedies.

The *healer* is the node that decides, normally the Raft leader. A *step* is one proposed use of a remedy, and an
*action* is a step that was begun. The *ledger* is the stored list of actions. The *policy* says which remedies the
operators have enabled. For a disabled remedy, the healer does a *dry run*: it records the action without carrying it
out, and later checks whether it would have been right.
"""

__all__ = ()
