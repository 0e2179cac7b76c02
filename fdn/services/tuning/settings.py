"""The `tuning` section of the settings."""

from dataclasses import dataclass

from fdn.settings.fields import Seconds, duration, within

__all__ = ("TuningSettings",)


@dataclass(frozen=True)
class TuningSettings:
    """`tuning`: self-tuning of fdn's own pools, windows and batches. Give every node the same values."""

    KEY = "tuning"

    # Whether self-tuning may change this node's limits. One of the enabled nodes decides for all.
    enabled: bool = False
    # Seconds of one sample. A measurement takes five samples. Raise it where calls or tasks take seconds.
    sample_s: Seconds = duration(2.0, 0.1, 3600.0)
    # Gain in throughput or latency from which a value is kept. A loss of the same size anywhere rejects the value.
    gain_min: float = within(0.1, 0.01, 10.0)
    # Seconds after which a rejected value may be tried again at the same kind of load.
    retry_s: Seconds = duration(86_400.0, 60.0, 365 * 86_400.0)
