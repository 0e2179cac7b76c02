"""The `outbox` section of the settings."""

from dataclasses import dataclass

from fdn.settings.fields import Seconds, duration, within

__all__ = ("OutboxSettings",)


@dataclass(frozen=True)
class OutboxSettings:
    """`outbox`: how this node relays the tasks that wait in a database's table `fdn_outbox`."""

    KEY = "outbox"

    # Time between two polls of the table.
    interval_s: Seconds = duration(0.2, 0.01, 3600.0)
    # Number of rows of one task name that the relay hands over at once.
    batch_max: int = within(200, 1, 500)
    # Age of the oldest row, and duration of a query, above which the outbox is a problem.
    backlog_s: Seconds = duration(60.0, 1.0, 30 * 86_400.0)
