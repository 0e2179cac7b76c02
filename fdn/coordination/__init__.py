"""Coordination on a node: the key-value store, locks, job queues and leaderless replicated data.

`raft_group` drives the pure Raft core of `fdn.consensus`, and `founding` bootstraps the group. `requests` carries
operations to the Raft leader. `key_value`, `locks` and `job_queue` build the user's API on those requests. `leaderless`
holds the CRDTs and quorum registers, which do not use the Raft log.
"""

__all__ = ()
