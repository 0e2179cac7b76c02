"""The `partitions` section of the settings."""

from dataclasses import dataclass

from fdn.settings.fields import Seconds, duration, within

__all__ = ("PartitionSettings",)


@dataclass(frozen=True)
class PartitionSettings:
    """`partitions`: the storage of tasks and actors. The limits of `streaming` for disks and repairs apply too."""

    KEY = "partitions"

    # Number of nodes that store each partition, if this node creates the partitions. 0 uses up to three nodes.
    copies: int = within(0, 0, 7)
    # Size of the recent changes that each copy keeps. A copy that has missed more gets all rows again.
    log_bytes: int = within(8 * 1024 * 1024, 0, 2**40)
    # Time for which a node must be healthy before other leaders hand partitions to it.
    balance_after_s: Seconds = duration(10.0, 0.1, 30 * 86_400.0)
