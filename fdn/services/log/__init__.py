"""The replicated log beneath durable streams and partitions. `docs/explanation/streams.md` describes the design.

A log has one leader and a few replicas, and a batch is committed when a majority has it on disk. The logs hold no
elections: Raft stores one *metadata record* per log (`LogMetadata`), which names its epoch, leader and replicas. A
failover raises the epoch and *seals* a majority of the replicas, which then refuse the former leader.

Start with `fdn.services.log.replication` (the pure protocol), `fdn.services.log.replica_driver` (its driver) and
`fdn.services.log.part` (its place in a node). Where this package says "stream", a partition is usually meant too.
"""

__all__ = ()
