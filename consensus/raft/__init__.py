"""The Raft consensus algorithm: one replicated log. Start with `fdn.consensus.raft.raft`."""

__all__ = ()
