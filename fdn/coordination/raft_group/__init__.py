"""This node's member of the Raft group: its log, its vote, and its recovery."""

__all__ = ()
