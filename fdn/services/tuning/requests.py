"""The `fdn.tuning.*` requests, and the stored state that they report."""

from typing import Annotated, Literal

import msgspec

from fdn.parts import Permission
from fdn.system_requests.typed import Request, request

__all__ = (
    "GetTuning",
    "KnownLoad",
    "NodeActivity",
    "SampleActivity",
    "SwitchTuning",
    "TunedSetting",
    "TuningAttempt",
    "TuningState",
    "TuningStatus",
)

_READ = Permission("admin", "tuning.read")


class TuningAttempt(msgspec.Struct, frozen=True):
    """One value that self-tuning has tried.

    Attributes:
        at: The end of the attempt, in seconds since 1970.
        setting: The setting's key.
        before: The value in force before the attempt.
        tried: The value that was tried.
        kept: Whether the value stayed.
        evidence: The measurement behind the decision.
    """

    at: float
    setting: str
    before: int
    tried: int
    kept: bool
    evidence: str


class KnownLoad(msgspec.Struct):
    """A kind of load, and what self-tuning has learned of it.

    Attributes:
        name: The load's main kinds of work, for people.
        mix: The share of each kind of work.
        values: The kept value of each setting that differs from its default.
        gain: The measured gain of `values` over the defaults; 0.5 means 50 %.
        attempts: The latest attempts, oldest first.
    """

    name: str
    mix: dict[str, float]
    values: dict[str, int] = {}
    gain: float = 0.0
    attempts: list[TuningAttempt] = []


class TuningState(msgspec.Struct):
    """The tuner's stored state: the metadata record `fdn.tuning/state`.

    Attributes:
        loads: The known loads. The first is the one whose values are in force.
        values: The values that the cluster runs between attempts.
        is_changing: Whether the tuner itself may have made the live configuration differ from `values`.
        stopped: The reason why the tuner is stopped, or empty.
        summary: What the tuner does now, as a sentence.
        switches: The number of recent switches of `values` from one load's to another's.
        switched_at: The time of the last such switch.
    """

    loads: list[KnownLoad] = []
    values: dict[str, int] = {}
    is_changing: bool = False
    stopped: str = ""
    summary: str = ""
    switches: int = 0
    switched_at: float = 0.0


class TunedSetting(msgspec.Struct, frozen=True):
    """One setting that self-tuning may change.

    Attributes:
        setting: The setting's key.
        default: The setting's default.
        value: The value that self-tuning has chosen.
        low: The lowest value that self-tuning tries.
        high: The highest value that self-tuning tries.
    """

    setting: str
    default: int
    value: int
    low: int
    high: int


class TuningStatus(msgspec.Struct, frozen=True):
    """The state of self-tuning.

    Attributes:
        state: `off`, `trying` (a value is being measured) or `watching`.
        summary: What self-tuning does now, and why, as a sentence.
        decider: The name of the node that decides, or empty.
        settings: The settings that self-tuning may change.
        loads: The known kinds of load, the present one first.
    """

    state: Literal["off", "trying", "watching"]
    summary: str
    decider: str
    settings: list[TunedSetting]
    loads: list[KnownLoad]


class NodeActivity(msgspec.Struct, frozen=True):
    """A node's work in the `seconds` since its last sample.

    Attributes:
        work: For each kind of work, the count, the failures, and the seconds that callers waited.
        pressed: The settings that may be holding this node back.
    """

    seconds: float
    work: dict[str, tuple[int, int, float]]
    pressed: list[str]


@request("fdn.tuning.status", _READ, "read")
class GetTuning(Request[TuningStatus]):
    """Requests the state of self-tuning."""


@request("fdn.tuning.switch", Permission("admin", "tuning.switch"), "never", audited=True)
class SwitchTuning(Request[TuningStatus]):
    """Resumes self-tuning, stops it and returns to the defaults, or makes it forget all loads."""

    to: Literal["on", "off", "reset"] = "on"
    author: Annotated[str, msgspec.Meta(max_length=256)] = ""


@request("fdn.tuning.sample", _READ, "never")
class SampleActivity(Request[NodeActivity]):
    """Requests a member's work since the last such request."""
