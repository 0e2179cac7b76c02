"""The result of comparing a new build with the cluster."""

import msgspec

from fdn.services.code.requests import CodeCaller

__all__ = ("BuildBreak", "BuildReport")


class BuildBreak(msgspec.Struct, frozen=True):
    """One incompatibility between a new build and the cluster's callers or stored values.

    Attributes:
        kind: `service`, `subscription`, `task`, `actor`, `event`, `python`, `stored events`, `waiting tasks`,
            `histories`, `schedules`, `actor states`, `alarms` or `children`.
        name: The target, pattern, task, actor or Python name.
        reasons: A sentence for each incompatible detail.
        callers: The callers that the change affects.
        count: The number of stored values that the new build cannot read.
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
        incomplete: The reasons why the comparison could not see everything. These also stop a rollout.
        unchecked: The stored work that could not be checked. It stops a rollout only with `--strict`.
        notes: Remarks, such as on code that was left out on purpose.
        checked: The number of handlers, modules and stored values that were compared.
    """

    breaks: list[BuildBreak] = []
    unused: list[BuildBreak] = []
    allowed: list[BuildBreak] = []
    incomplete: list[str] = []
    notes: list[str] = []
    checked: dict[str, int] = {}
    unchecked: list[str] = []
