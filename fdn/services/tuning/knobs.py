"""The settings that self-tuning may change, and their bounds.

Lanes, stripes and the links' credit are absent on purpose: each link adapts those itself, and no quantity has two
tuners.
"""

from typing import Final, NamedTuple

from fdn.settings import Settings, value_of

__all__ = ("KNOBS", "STEP", "Knob")

STEP: Final = 4  # the factor between two values


class Knob(NamedTuple):
    """One tunable setting, with its default and bounds."""

    setting: str
    default: int
    low: int
    high: int

    @property
    def field(self) -> str:
        """The setting's field name in the live configuration."""
        return self.setting.replace(".", "_")


def _knob(setting: str, steps_down: int, steps_up: int) -> Knob:
    default = int(value_of(Settings(), setting))
    return Knob(setting, default, default // STEP**steps_down, default * STEP**steps_up)


KNOBS: Final = {
    knob.setting: knob
    for knob in (
        _knob("calls.concurrency", 0, 2),
        _knob("tasks.slots", 0, 2),
        _knob("tasks.threads", 0, 2),
        _knob("calls.stream_window_bytes", 0, 2),
        _knob("calls.stream_window_items", 0, 2),
        _knob("data.sends_per_pass_max", 2, 1),
    )
}
