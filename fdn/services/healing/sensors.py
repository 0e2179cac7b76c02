"""Two sources of problems that only run for the healer: the drift of the configuration, and frozen processes."""

import math
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

from fdn.errors import Error
from fdn.problems import Problem
from fdn.runtime.parts.trends import rough_duration
from fdn.services.config.requests import ConfigDrift
from fdn.services.healing.planning import process_of
from fdn.services.healing.requests import ReportFrozen

if TYPE_CHECKING:
    from fdn.kernel import Kernel

__all__ = ("DriftSensor", "FrozenReports")

_DRIFT_EVERY_S: Final = 10.0
_MEMBERS_PER_S: Final = 10
_DRIFTS_MAX: Final = 50
_REPORT_LASTS_S: Final = 6.0


class DriftSensor:
    """Compares the members' configuration from time to time, in a cluster that uses live configuration."""

    def __init__(self, kernel: "Kernel") -> None:
        self._kernel = kernel
        self._found: list[Problem] = []
        self._due_at = -math.inf

    async def measure(self, *, at_once: bool = False) -> None:
        """Ask the members, if the last comparison is old."""
        kernel, now = self._kernel, self._kernel.host.loop.time()
        if kernel.started("config") is None or (now < self._due_at and not at_once):
            return
        self._due_at = now + max(_DRIFT_EVERY_S, len(kernel.control.last_view.members) / _MEMBERS_PER_S)
        try:
            report = await kernel.control.requests.answer_here(ConfigDrift.NAME, ConfigDrift().to_payload())
        except Error:
            return
        self._found = [_drift_problem(row) for row in report["drift"][:_DRIFTS_MAX]]

    def problems(self) -> list[Problem]:
        """Return the drift of the last comparison, unless that is outdated."""
        return self._found if self._kernel.host.loop.time() < self._due_at + _DRIFT_EVERY_S else []


def _drift_problem(row: Mapping[str, Any]) -> Problem:
    # A default that differs belongs to new code, and a setting waits for a restart.
    is_mendable = row.get("majority", True) and row.get("layer") != "default" and not row["path"].startswith("fdn.")
    return Problem(
        kind="config_drift",
        subject=f"{row['path']}@{row['node']}",
        level="notice",
        sentence=f"{row['node']} runs {row['path']} = {row['running']!r:.60}, and {row['expected']!r:.60} is expected",
        reason=row["reason"],
        look="fdn config drift",
        numbers={"mendable": int(is_mendable)},
        node=row["node"],
        hold_s=None,
    )


class FrozenReports:
    """The recent reports of supervisors whose child sends no heartbeat."""

    def __init__(self, kernel: "Kernel") -> None:
        self._kernel = kernel
        self._reports: dict[str, tuple[float, ReportFrozen]] = {}

    def take(self, report: ReportFrozen) -> None:
        """Note a report about the present process of a member."""
        if self._is_present(report):
            self._reports[report.name] = self._kernel.host.loop.time() + _REPORT_LASTS_S, report

    def problems(self) -> Iterator[Problem]:
        """Yield a problem for each process that is still reported."""
        now = self._kernel.host.loop.time()
        self._reports = {name: it for name, it in self._reports.items() if now < it[0] and self._is_present(it[1])}
        for name, (_, report) in self._reports.items():
            yield Problem(
                kind="node_frozen",
                subject=name,
                sentence=f"the process of {name} has stood still for {rough_duration(report.silent_s)}",
                reason="its supervisor gets no heartbeat: it is stopped, or C code holds the interpreter",
                look=f"fdn why {name}",
                numbers={"silent_s": round(report.silent_s, 1)},
                node=name,
                causes=(f"node_gone:{name}",),
                hold_s=None,
            )

    def _is_present(self, report: ReportFrozen) -> bool:
        member = self._kernel.control.last_view.named(report.name)
        return member is not None and member.status != "left" and process_of(member) == report.process
