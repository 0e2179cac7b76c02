"""Partitions: replicated tables on disk, which store tasks and actors. See `docs/explanation/partitions.md`.

Each partition is a replicated log (`fdn.services.log`) whose batches change the rows of a table. A *tenant* is a part
that stores its rows there under its own key prefix, and runs its logic on each partition's leader. Start with
`fdn.services.partitions.tenant` (the interface) and `fdn.services.partitions.part`.
"""

__all__ = ()
