"""The result of comparing a new build with the cluster."""

import msgspec

from fdn.services.code.requests import CodeCaller

__all__ = ("BuildBreak", "BuildReport")


class BuildBreak(msgspec.Struct, frozen=True):
    """One thing that a new build could not serve.

    Attributes:
        kind: `service`, `subscription`, `task`, `actor`, `python`, `stored events`, `waiting tasks`, `histories`,
            `schedules`, `actor states`, `alarms` or `children`.
        name: The target, pattern, task, actor or Python name.
        reasons: What does not fit.
        callers: The callers that the change affects.
        count: The number of stored values that do not fit.
        examples: The first of those values, each as a sequence number, id or key.
    """

    kind: str
    name: str
    reasons: list[str]
    callers: list[CodeCaller] = []
    count: int = 0
    examples: list[str] = []


class BuildReport(msgspec.Struct):
    """All findings about one build.

    Attributes:
        breaks: The findings that stop a rollout.
        unused: Incompatible changes without a known caller.
        allowed: The findings that `--allow` has selected.
        incomplete: Why the comparison could not see everything. These also stop a rollout.
        unchecked: The stored work that could not be judged. It stops a rollout only with `--strict`.
        notes: What was left out on purpose.
        checked: The number of handlers, modules and stored values that were compared.
    """

    breaks: list[BuildBreak] = []
    unused: list[BuildBreak] = []
    allowed: list[BuildBreak] = []
    incomplete: list[str] = []
    notes: list[str] = []
    checked: dict[str, int] = {}
    unchecked: list[str] = []
