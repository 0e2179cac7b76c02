"""The `consumers` section of the settings."""

from dataclasses import dataclass
from typing import ClassVar

from fdn.settings.fields import within

__all__ = ("ConsumerSettings",)


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsumerSettings:
    """`consumers`: the limits of durable subscriptions. The settings of a stream's leader apply."""

    KEY: ClassVar[str] = "consumers"

    # Silence after which a consumer's events go to other consumers. A member's death releases them at once.
    timeout_s: float = within(15.0, 1.0, 3600.0)

    # The longest pause before a failed event is delivered again.
    backoff_max_s: float = within(300.0, 0.0, 86_400.0)

    # Consumers that may vanish while they hold one event. The event then becomes a dead letter.
    crashes_max: int = within(5, 3, 1_000_000)

    # Events of one group that are running, pausing, or waiting for their key. Later events wait on disk.
    unacked_max: int = within(10_000, 1, 1_000_000)

    # Payload bytes of one group's unacknowledged events, which the leader keeps in memory.
    unacked_bytes_max: int = within(16 * 2**20, 1, 2**36)

    # Bytes of one stream's dead letters. Beyond the limit, a failed event is retried every `backoff_max_s`.
    dead_bytes_max: int = within(16 * 2**20, 0, 2**36)

    # Durable groups of one stream.
    groups_max: int = within(10_000, 1, 1_000_000)

    # Consumers in one group.
    group_consumers_max: int = within(10_000, 1, 1_000_000)
