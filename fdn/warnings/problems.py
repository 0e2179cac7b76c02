"""`Problem` and `ProblemList`: what is wrong in the cluster now.

Parts report problems, and every view of the cluster's health shows them. `docs/reference/problems.md` lists the kinds.
"""

from collections.abc import Iterator
from typing import Final, Literal

import msgspec

__all__ = ("CODE_WARNING", "Problem", "ProblemList")

CODE_WARNING: Final = "code_warning"  # the kind of the notices in which a member of 0.6.0 reports its warnings


class Problem(msgspec.Struct, frozen=True, kw_only=True):
    """One entry of the list of problems. It stays in the list only while its condition holds.

    Attributes:
        kind: The condition, such as `group_behind`. It is also the name of the alert.
        subject: What has the condition, such as `orders/billing` or `memory@n1`. Reports with equal kind and subject
            are one problem, whichever members send them.
        level: `critical` and `warning` raise an alert. A `notice` is shown, and notifies nobody.
        sentence: The condition with its present figure and window, without a full stop.
        reason: The evidence, or the remedy.
        look: A command that shows more.
        numbers: The figures of the sentence and the reason. Each name ends with its unit, such as `lag_events`.
        since: The start of the condition, in seconds since 1970. A part may leave 0: the node then notes the time.
        node: The name of the member that the problem is about, if there is one.
        service: The name of the service that the problem is about, if there is one.
        causes: The ids of problems that would explain this one, the best first.
        hold_s: Seconds that the condition must last before its alert fires. None means `alerts.worse_s`.
        unready: Whether the reporting node cannot do its own work. Only such a problem fails `/readyz`.
        sources: The names of the members that show the condition. The cluster's list fills it in.
        under: The id of the present problem that explains this one. The cluster's list fills it in.
        of_rule: Whether a rule or a pattern of the settings has found the condition. `kind` is then its name.
        alert: The state of the problem's alert: `pending`, `firing`, `unknown`, or empty without an open alert.
        acked_by: The operator who has acknowledged the alert.
        silenced: Whether a silence selects the problem.
        evidence_age_s: Seconds since the last error, retry or slow call, where a window of the past shows the
            condition. Beyond 5 s, the alert neither fires nor notifies until new evidence comes.
    """

    kind: str
    subject: str = ""
    level: Literal["critical", "warning", "notice"] = "warning"
    sentence: str
    reason: str = ""
    look: str = ""
    numbers: dict[str, float] = {}
    since: float = 0.0
    node: str = ""
    service: str = ""
    causes: tuple[str, ...] = ()
    hold_s: float | None = 0.0
    unready: bool = False
    sources: tuple[str, ...] = ()
    under: str = ""
    of_rule: bool = False
    alert: str = ""
    acked_by: str = ""
    silenced: bool = False
    evidence_age_s: float = 0.0

    _columns = ("level", "id", "sentence", "look")

    @property
    def id(self) -> str:
        """`kind:subject`, which is also the id of the problem's alert."""
        return f"{self.kind}:{self.subject}" if self.subject else self.kind


class ProblemList(msgspec.Struct, frozen=True):
    """The cluster's problems at one moment. It iterates like a list, and is false while nothing is wrong.

    A notice of the kind `code_warning` does not make the list true, so that a warning fails no check of health.

    Attributes:
        problems: The worst first. Each problem is followed by the problems that it explains.
        omitted: The number of further problems, which the list has no room for.
        missing: The members whose own problems are unknown, each with `late` or a reason of `fdn.MissingAnswer`.
        collected_at: When the members last answered, in seconds since 1970; 0 before their first answer.
    """

    problems: list[Problem] = []
    omitted: int = 0
    missing: dict[str, str] = {}
    collected_at: float = 0.0

    def __iter__(self) -> Iterator[Problem]:
        return iter(self.problems)

    def __len__(self) -> int:
        return len(self.problems)

    def __bool__(self) -> bool:
        return any(problem.kind != CODE_WARNING for problem in self.problems)
