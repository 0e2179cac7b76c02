"""The `capacity` section of the settings."""

from dataclasses import dataclass

from fdn.settings.fields import Seconds, duration, within

__all__ = ("CapacitySettings",)


@dataclass(frozen=True)
class CapacitySettings:
    """`capacity`: how many instances a service needs. Give every node the same values."""

    KEY = "capacity"

    # Whether this node exports `fdn_capacity_instances_needed` for the services that it offers.
    export: bool = False
    # Seconds between two updates of the exported metrics.
    interval_s: Seconds = duration(60.0, 1.0, 86_400.0)
    # Share of its knee at which an instance should run at the peak. Lower leaves more room for bursts and failures.
    utilization: float = within(0.7, 0.05, 1.0)
