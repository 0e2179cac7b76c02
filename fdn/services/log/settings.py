"""The `streaming` section of the settings."""

from dataclasses import dataclass

from fdn.settings.fields import Seconds, duration, within

__all__ = ("StreamingSettings",)

_MIB = 1024 * 1024
_REPAIR_AFTER_UNSET_S = float("30")  # a separate object, so that `is` tells it from a 30.0 that the user has set


@dataclass(frozen=True)
class StreamingSettings:
    """`streaming`: this node's limits for all durable streams."""

    KEY = "streaming"

    # Whether the node stores copies of streams. Storing also needs a `data_dir`.
    stores: bool = True
    # Free disk space below which the node takes no new events. The reserve keeps consensus and consumers working.
    reserve_bytes: int = within(64 * _MIB, 0, 2**60)
    # Size of the stream store above which the node takes no new events. 0 sets no limit.
    # The store of tasks and actors has the same limit, and counts by itself.
    disk_bytes_max: int = within(0, 0, 2**60)
    # Time for which a copy may be unavailable before the leader replaces it on another node. If this is not set,
    # the copies of a dead node move as soon as another member has taken its vote.
    repair_after_s: Seconds = duration(_REPAIR_AFTER_UNSET_S, 0.1, 30 * 86_400.0)
    # Time without a finished read or write, after which the disk counts as hanging and other copies take over.
    hang_after_s: Seconds = duration(6.0, 1.0, 3600.0)
    # Time of each write from which a disk counts as slow. Its leaderships move if most other copies are far faster.
    slow_after_s: Seconds = duration(0.25, 0.01, 3600.0)
    # Time for which a leader may leave the other copies without an answer before they replace it.
    silent_after_s: Seconds = duration(4.0, 1.0, 3600.0)
    # Size of one stored event.
    event_bytes_max: int = within(8 * _MIB, 1024, 256 * _MIB)
    # Size of the events that may wait for one stream, at a publisher and at the leader.
    pending_bytes_max: int = within(64 * _MIB, 1024, 4096 * _MIB)
    # Number of event ids that a stream remembers. Above it, the oldest leave the window early, with a warning.
    ids_max: int = within(1_000_000, 1, 20_000_000)
    # Size of one stream's subscription positions and dead letters.
    state_bytes_max: int = within(32 * _MIB, 1024, 512 * _MIB)
    # Size of the latest replies that a stream or a partition keeps, so that a retried idempotent request acts once.
    answer_bytes: int = within(_MIB, 1024, 256 * _MIB)
    # Number of requests from other members that the node works on at once.
    requests_max: int = within(65_536, 1, 10_000_000)
    # Number of streams above which this node refuses to create another.
    streams_max: int = within(20_000, 1, 1_000_000)

    @property
    def follows_votes(self) -> bool:
        """Whether a dead node's copies move with its vote, because `repair_after_s` is not set."""
        return self.repair_after_s is _REPAIR_AFTER_UNSET_S
