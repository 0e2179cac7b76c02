"""The `debug` section of the settings."""

from dataclasses import dataclass

from fdn.settings.fields import Seconds, duration, within
from fdn.settings.section import Section

__all__ = ("DebugSettings",)


@dataclass(frozen=True, eq=False, repr=False)
class DebugSettings(Section):
    """`debug`: the log ring, live calls and the black box."""

    KEY = "debug"

    # Number of recent log lines that the process holds for `fdn logs`. 0 holds none.
    log_lines_max: int = within(1000, 0, 100_000)
    # Whether `fdn debug trace` may read arguments and results on this node.
    values: bool = True
    # Interval at which the node updates its black box. 0 sends no black box.
    blackbox_interval_s: Seconds = duration(2.0, 0.0, 3600.0)
    # Size of one black box, sent or held.
    blackbox_bytes_max: int = within(16_384, 2048, 60_000)
    # Number of other nodes' black boxes that the node holds.
    blackboxes_max: int = within(32, 1, 1000)
