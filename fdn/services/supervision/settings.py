"""The `supervision` section of the settings."""

from dataclasses import dataclass

from fdn.settings.fields import Seconds, duration, within

__all__ = ("SupervisionSettings",)


@dataclass(frozen=True)
class SupervisionSettings:
    """`supervision`: limits and timings of supervision trees."""

    KEY = "supervision"

    # Children and supervisors of all trees together. A `spawn` beyond this number fails with `Overloaded`.
    children_max: int = within(10_000, 1, 100_000)
    # Deaths that a tree keeps for its monitors.
    deaths_max: int = within(1000, 1, 100_000)
    # Time for which a finished or stopped tree stays listed. A failed tree stays until it is stopped or spawned again.
    keep_s: Seconds = duration(3600.0, 1.0, 30 * 86_400.0)
    # Time without an answer from the trees' leader, after which a node stops its children.
    silence_s: Seconds = duration(12.0, 1.0, 86_400.0)
    # Time that a cancelled child has to end. After it, the supervisor goes on without waiting.
    stop_timeout_s: Seconds = duration(5.0, 0.1, 3600.0)
