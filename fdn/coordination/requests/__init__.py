"""Requests to consensus, from any node to the Raft leader or a log replica, and their replies.

A request travels from the user's loop over `ConsensusBridge` to the node's `Requester`, on the control plane's loop.
The requester sends it to the `Responder` of the leader. A log replica is any node that stores the Raft log: a voter or
a learner. It can serve local reads and watches.
"""

__all__ = ()
