"""A member's vitals: its report of errors, latencies and resources to the node that builds the problem list.

These types travel on the wire. `fdn.services.alerts.vitals_tracker` computes their values.
"""

from collections.abc import Iterable, Mapping
from typing import Annotated

import msgspec

from fdn.services.alerts.trends import (
    BURN_WINDOWS_S,
)
from fdn.warnings.problems import Problem

__all__ = ("CallBatch", "ResourceExhaustion", "ServiceErrors", "Vitals", "callee_problem_ids", "error_age_s")

_Amount = Annotated[float, msgspec.Meta(ge=-1, le=1e20)]


class ServiceErrors(msgspec.Struct, omit_defaults=True):
    """The calls and casts of a service, or the events of a subject, as one member saw them.

    Attributes:
        direction: `in` at the handlers, `out` at the callers, or `event` for a subject.
        windows: Calls and errors in each of `BURN_WINDOWS_S`.
        present: Length, calls and errors of the last few seconds.
        covered_s: The age of the member's oldest sample, which may be less than a window.
        failing_s: How long the current errors have lasted.
        retries: Length, attempts and retries of the callers' last 10 s or more.
        stopped: Seconds since steady traffic stopped, and its calls per second.
        error: The name of the most frequent error in the latest sample that had errors.
        quiet: The result of `ErrorWindows.quiet`. None without an error.
        failed_s: Seconds since the last sample with a new error. 0 without an error.
        retried_s: Seconds since the last sample with a new retry; 0 without `retries`.
    """

    service: str
    direction: str
    windows: Annotated[list[tuple[_Amount, _Amount]], msgspec.Meta(min_length=len(BURN_WINDOWS_S))]
    present: tuple[_Amount, _Amount, _Amount]
    covered_s: _Amount = BURN_WINDOWS_S[-1]
    failing_s: _Amount = 0.0
    retries: tuple[_Amount, _Amount, _Amount] = (0.0, 0.0, 0.0)
    stopped: tuple[_Amount, _Amount] = (0.0, 0.0)
    error: str = ""
    quiet: tuple[_Amount, _Amount, list[_Amount]] | None = None
    failed_s: _Amount = 0.0
    retried_s: _Amount = 0.0


class CallBatch(msgspec.Struct):
    """A summary of the latest calls that one instance handled for one method.

    Attributes:
        usual_s: The method's baseline latency, if `median_s` is far above it; otherwise 0.
        age_s: Seconds since the batch ended.
        span_s: Seconds that the batch took.
        earlier_s: The median latency of the previous batch; 0 if there is none.
        spells: The method's latency segments, oldest first: the age of the start, the age of the end, and the median.
        key: The `key` that most of the service's in-flight calls have had lately, if there is one.
    """

    service: str
    calls: Annotated[int, msgspec.Meta(ge=1)]
    errors: _Amount
    median_s: _Amount
    usual_s: _Amount = 0.0
    age_s: _Amount = 0.0
    span_s: _Amount = 0.0
    earlier_s: _Amount = 0.0
    spells: list[tuple[_Amount, _Amount, _Amount]] = []
    key: str = ""

    @property
    def slow_age_s(self) -> float:
        """Seconds since the end of the last latency segment whose median was at least half of this batch's."""
        return min((end_s for _, end_s, median_s in self.spells if 2 * median_s >= self.median_s), default=self.age_s)


class ResourceExhaustion(msgspec.Struct):
    """A resource that is full, or will be in `left_s` seconds. Nodes that share it report the same `device`."""

    used: _Amount
    limit: Annotated[float, msgspec.Meta(ge=1, le=1e20)]
    left_s: _Amount
    device: str = ""
    is_growing: bool = True


class Vitals(msgspec.Struct, omit_defaults=True):
    """The reply to `fdn.alerts.vitals`.

    Attributes:
        errors: One report for each service and direction with recent calls.
        batches: The latest batch of calls, by method.
        resources: The resources that are full or forecast to be, by `memory`, `disk` or `descriptors`.
        callees: For each service of the member, the services that it has called.
        wanted: Services for which a call found no instance within the last minute.
        unknown: Targets that no known service has, and to which a call failed within the last minute.
        subjects: Subjects with recent events.
        problems: The problems that the member's parts report, and that its own records show.
        is_cold: Whether the member has just begun to sample, and so cannot date its errors yet.
        is_late: Whether the sample did not finish in time. Only `problems` is then valid.
        work: The work that has wedged the member's event loop, if it is known.
        dead_workers: From a witness only: the ids of the dead members that were stateless.
        dead_visitors: From a witness only: the ids of the dead members that were visitors without a vote.
        alert_settings: From a member that may notify: a digest of each setting of `alerts`, by name.
        age_s: Set by the requester: how long it has been reusing this reply for lack of a newer one.
    """

    errors: list[ServiceErrors] = []
    batches: dict[str, CallBatch] = {}
    resources: dict[str, ResourceExhaustion] = {}
    callees: dict[str, list[str]] = {}
    wanted: list[str] = []
    unknown: list[str] = []
    subjects: list[ServiceErrors] = []
    problems: list[Problem] = []
    is_cold: bool = False
    is_late: bool = False
    work: str = ""
    age_s: _Amount = 0.0
    dead_workers: list[str] = []
    dead_visitors: list[str] = []
    alert_settings: dict[str, str] = {}


def callee_problem_ids(
    service: str, vitals: Mapping[str, Vitals], kinds: Iterable[str] = ("service_gone", "error_budget")
) -> list[str]:
    """Return the ids that problems of a service's direct and indirect callees would have, as possible causes."""
    reached = [service]
    # breadth-first search: the list grows while it is iterated
    for name in reached:
        reached += sorted({it for each in vitals.values() for it in each.callees.get(name, ())}.difference(reached))
    return [f"{kind}:{name}" for name in reached[1:] for kind in kinds]


def error_age_s(reports: Iterable[ServiceErrors]) -> float:
    """Return the seconds since the last sample with a new error; 0 if that is unknown."""
    # `windows[2][1]` is the errors of the last 30 min
    return min((it.failed_s for it in reports if it.windows[2][1]), default=0.0)
