"""The healer's own measurements: calls, configuration drift, frozen processes, and readers of config paths."""

import asyncio
import contextlib
import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from fdn.errors import Error
from fdn.runtime.loops.loop_call import run_on
from fdn.runtime.parts.trends import rough_duration
from fdn.scopes.background import cancel
from fdn.services.config.canary_analysis import CallSample, Samples, pooled
from fdn.services.config.requests import ConfigDrift
from fdn.services.healing.planning import process_of
from fdn.services.healing.requests import ComparedCalls, ReportFrozen
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = (
    "DriftSensor",
    "FrozenReports",
    "PathReaders",
    "callers_of",
    "calls_of",
    "config_tree",
    "handled_calls",
)

_DRIFT_EVERY_S: Final = 10.0
_MEMBERS_PER_S: Final = 10
_DRIFTS_MAX: Final = 50
_REPORT_TTL_S: Final = 6.0
_START_TTL_S: Final = 15.0  # a machine that starts slowly also reports slowly
_WATCH_READS_S: Final = 10.0
_STATS_S: Final = 1.0


def config_tree(kernel: "Kernel") -> Any:
    """Return this node's `ConfigTree`, or None if it uses no live configuration."""
    return None if kernel.started("config") is None else kernel.node._config_holder().tree


def callers_of(kernel: "Kernel", service: str) -> list[str]:
    """Return this node's services that have called `service`."""
    return [
        name for name, called in kernel.dispatcher.callees().items() if any(_is_target_of(it, service) for it in called)
    ]


def calls_of(kernel: "Kernel", services: Sequence[str]) -> Samples:
    """Return this node's cumulative counters of the calls and casts of `services`."""
    found = []
    for meter, service in itertools.product(kernel.recorder.meters() if services else (), services):
        kind, _, direction = meter.activity.partition(".")
        if kind in ("call", "cast") and _is_target_of(meter.target, service):
            # Only the errors that count against the service, and not those that are the caller's fault.
            errors = sum(meter.errors_in_share().values())
            found.append({f"{direction} {service}": CallSample(errors, meter.read())})
    return pooled(found)


def handled_calls(kernel: "Kernel", service: str) -> ComparedCalls:
    """Return the calls and casts of `service` that this node has handled. Every error counts as a bad call."""
    handlers = (it for it in kernel.recorder.meters() if it.activity in ("call.in", "cast.in"))
    meters = [it for it in handlers if _is_target_of(it.target, service)]
    errors = sum(sum(it.errors.copy().values()) for it in meters)
    return ComparedCalls(calls=sum(it.read().count for it in meters), bad=errors)


def _is_target_of(target: str, service: str) -> bool:
    """Return whether a call's target is `service` or one of its methods."""
    return service in (name := target.partition("@")[0], name.rpartition(".")[0])


class PathReaders:
    """Finds the services of this node that read given configuration paths.

    Tracking makes reads more expensive, so it ends `_WATCH_READS_S` after the last request.
    """

    def __init__(self, kernel: "Kernel") -> None:
        self._kernel = kernel
        self._timer: asyncio.TimerHandle | None = None

    async def find(self, paths: Sequence[str]) -> dict[str, list[str]]:
        """Return the `paths` that each service has read so far, and keep tracking reads for a while."""
        kernel = self._kernel
        if not paths or (tree := config_tree(kernel)) is None:
            return {}
        cancel(self._timer)
        self._timer = kernel.host.loop.call_later(_WATCH_READS_S, self.stop)
        # `readers` identifies each service by the `id` of its `callees`. `in_workers` are the paths read in worker
        # processes.
        readers, in_workers = tree.watch_reads(paths)
        pools: Mapping[str, Any] = {}
        if in_workers:
            with contextlib.suppress(TimeoutError, RuntimeError, Error):  # the loop is blocked, or has ended
                pools = (await run_on(kernel.loop, kernel.node.stats, _STATS_S)).parts.get("workers", {})
        found = {}
        for service in filter(None, map(kernel.dispatcher.service, kernel.dispatcher.callees())):
            found[service.name] = [path for path, it in readers.items() if id(service.callees) in it]
            # Each service with a pool of worker processes counts as a reader of all paths that were read in workers.
            found[service.name] += in_workers if service.name in pools else ()
        return {name: read for name, read in found.items() if read}

    def stop(self) -> None:
        """Stop tracking reads."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._kernel.node._config_holder().tree.watch_reads(())


class DriftSensor:
    """Periodically compares the members' configuration, in a cluster that uses live configuration."""

    def __init__(self, kernel: "Kernel") -> None:
        self._kernel = kernel
        self._found: list[Problem] = []
        # the loop time of the next comparison
        self._due_at = -math.inf

    async def measure(self, *, at_once: bool = False) -> None:
        """Compare the members' configuration, if the last comparison is old or `at_once` is set."""
        kernel, now = self._kernel, self._kernel.host.loop.time()
        if kernel.started("config") is None or (now < self._due_at and not at_once):
            return
        self._due_at = now + max(_DRIFT_EVERY_S, len(kernel.control.last_view.members) / _MEMBERS_PER_S)
        try:
            report = await kernel.control.requests.handle_locally(ConfigDrift.NAME, ConfigDrift().to_payload())
        except Error:
            return
        self._found = [_drift_problem(row) for row in report["drift"][:_DRIFTS_MAX]]

    def problems(self) -> list[Problem]:
        """Return the drift of the last comparison, unless that is outdated."""
        return self._found if self._kernel.host.loop.time() < self._due_at + _DRIFT_EVERY_S else []


def _drift_problem(row: Mapping[str, Any]) -> Problem:
    """Return the problem `config_drift` for one row of the drift report. Its `hold_s=None` means `alerts.worse_s`."""
    # The healer cannot fix a differing default, which comes from new code, or a setting, which needs a restart.
    is_mendable = row.get("majority", True) and row.get("layer") != "default" and not row["path"].startswith("fdn.")
    is_mendable = is_mendable and not row.get("never_take_back")
    sentence = f"{row['node']} runs {row['path']} = {row['running']!r:.60}, and {row['expected']!r:.60} is expected"
    if row["running"] is None and row["expected"] is None:
        sentence, is_mendable = f"{row['node']} cannot read its files for the section {row['path']}", False
    # Only the row of a repair that a deployment has outdated names a released layer.
    outdated = {"outdated": 1} if row.get("layer") == "cluster" else {}
    return Problem(
        kind="config_drift",
        subject=f"{row['path']}@{row['node']}",
        level="notice",
        sentence=sentence,
        reason=row["reason"],
        look="fdn config drift",
        numbers={"mendable": int(is_mendable), **outdated},
        node=row["node"],
        causes=(f"resource_full:descriptors@{row['node']}",),
        hold_s=None,
    )


class FrozenReports:
    """The recent reports of supervisors whose child sends no heartbeat, or is being restarted."""

    def __init__(self, kernel: "Kernel") -> None:
        self._kernel = kernel
        # by member name: the loop time at which the report expires, and the report
        self._reports: dict[str, tuple[float, ReportFrozen]] = {}

    def add(self, report: ReportFrozen) -> None:
        """Record a report, unless it is about an earlier process of the member."""
        if self._is_current(report):
            ttl_s = _START_TTL_S if report.is_starting else _REPORT_TTL_S
            self._reports[report.name] = self._kernel.host.loop.time() + ttl_s, report

    def problems(self) -> Iterator[Problem]:
        """Yield a problem for each process that is still reported."""
        now = self._kernel.host.loop.time()
        self._reports = {name: it for name, it in self._reports.items() if now < it[0] and self._is_current(it[1])}
        for name, (_, report) in self._reports.items():
            if report.is_starting:
                yield _start_problem(name)
                continue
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

    def _is_current(self, report: ReportFrozen) -> bool:
        """Return whether a report is about the member's current process, or about the restart of a dead member."""
        member = self._kernel.control.last_view.named(report.name)
        if member is None or member.status == "left":
            return False
        return member.status == "dead" if report.is_starting else process_of(member) == report.process


def _start_problem(name: str) -> Problem:
    """Return the notice that a dead member's supervisor is starting it again."""
    return Problem(
        kind="node_unwell",
        subject=name,
        level="notice",
        sentence=f"{name} is starting again",
        reason="its supervisor reports the start of a new process",
        look=f"fdn why {name}",
        # The remedy `replace` looks for this key, and does not replace a node that is starting.
        numbers={"starting": 1},
        node=name,
        causes=(f"node_gone:{name}",),
        hold_s=None,
    )
