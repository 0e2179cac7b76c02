"""The `metrics` section of the settings."""

from dataclasses import dataclass
from typing import ClassVar

from fdn.settings.fields import Seconds, duration, within
from fdn.settings.section import Section

__all__ = ("MetricsSettings",)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class MetricsSettings(Section):
    """`metrics`: what a node measures, and how much of it the node keeps."""

    KEY: ClassVar[str] = "metrics"

    # Whether the node records calls, casts, events and stream items by method and subject.
    messages: bool = True

    # Methods or subjects recorded by name, for each kind of message and direction. Further ones count as "(other)".
    # Subjects that differ only in an id count as one.
    targets_max: int = within(500, 1, 100_000)

    # Metrics that the program may declare through `node.metrics`.
    names_max: int = within(1000, 1, 100_000)

    # Label combinations of one declared metric. A further combination is refused.
    series_max: int = within(1000, 1, 1_000_000)

    # Bytes of history. A node with more data than fits stores wider histogram buckets. 0 keeps no history.
    history_bytes_max: int = within(64 * 2**20, 0, 2**36)

    # How far back the history reaches. Its last hour has intervals of 10 s, and the rest has intervals of 30 minutes.
    history_s: Seconds = duration(30 * 86_400.0, 1800.0, 366 * 86_400.0)

    # Whether a node with a key serves /metrics on an address that other machines reach. HTTP checks no key.
    public: bool = False
