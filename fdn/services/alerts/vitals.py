"""What a member reports to the notifier.

Each member keeps its own windows and trends, so a new notifier loses no history. A member samples only when asked.
"""

import contextlib
import os
from collections.abc import Collection, Iterable, Mapping
from typing import Annotated, Final

import msgspec

from fdn.messages.meters import OTHER, Meter
from fdn.metrics.distribution import Distribution
from fdn.services.alerts.trends import BURN_WINDOWS_S, ErrorWindows, ResourceTrend
from fdn.services.metrics.process import process_readings

__all__ = ("CallBatch", "Exhaustion", "ServiceErrors", "Vitals", "VitalsTracker", "read_resources")

_Amount = Annotated[float, msgspec.Meta(ge=-1, le=1e20)]
_CALLERS_FAULT: Final = ("BadRequest", "Conflict", "Denied", "NotFound")
_BATCH_CALLS: Final = 20
_BATCH_STALE_S: Final = 600.0
_RECENT_S: Final = 60.0


class ServiceErrors(msgspec.Struct):
    """Calls and errors of a service in each of `BURN_WINDOWS_S`, as its handlers (`in`) or callers (`out`) saw them."""

    service: str
    direction: str
    windows: Annotated[list[tuple[_Amount, _Amount]], msgspec.Meta(min_length=len(BURN_WINDOWS_S))]


class CallBatch(msgspec.Struct):
    """The latest calls that one instance handled for one method."""

    service: str
    calls: Annotated[int, msgspec.Meta(ge=1)]
    errors: _Amount
    median_s: _Amount


class Exhaustion(msgspec.Struct):
    """A resource that is full, or will be in `left_s` seconds. Nodes on one file system report the same `device`."""

    used: _Amount
    limit: Annotated[float, msgspec.Meta(ge=1, le=1e20)]
    left_s: _Amount
    device: str = ""


class Vitals(msgspec.Struct, omit_defaults=True):
    """The answer to `fdn.alerts.vitals`.

    Attributes:
        errors: Services with recent calls.
        batches: By method.
        resources: By `memory`, `disk` or `descriptors`; only those in danger.
        callees: For each service of the member, the services that it has called.
        wanted: Services to which a call failed within the last minute.
    """

    errors: list[ServiceErrors] = []
    batches: dict[str, CallBatch] = {}
    resources: dict[str, Exhaustion] = {}
    callees: dict[str, list[str]] = {}
    wanted: list[str] = []


class _Method:
    def __init__(self) -> None:
        self.durations, self.errors = Distribution(), 0  # the totals at the end of the last batch
        self.batch: CallBatch | None = None
        self.batch_at = 0.0


class VitalsTracker:
    """Turns the totals of a node that started at `began` into `Vitals`. `metrics.targets_max` bounds its size."""

    def __init__(self, began: float) -> None:
        self._sampled_at = began
        self._windows: dict[tuple[str, str], ErrorWindows] = {}
        self._methods: dict[str, _Method] = {}
        self._failures: dict[str, tuple[int, float]] = {}
        self._services: dict[str, str] = {}  # by target; it never changes, so that a service's totals only grow
        self._trends: dict[str, ResourceTrend] = {}
        self._resources: dict[str, Exhaustion] = {}

    def sample(
        self,
        now: float,
        meters: Iterable[Meter],
        resources: Mapping[str, tuple[float, float, str]],
        services: Collection[str],
        callees: Mapping[str, Iterable[str]],
    ) -> Vitals:
        """Take a reading. `services` are those of the cluster; a resource that is left out keeps its last verdict."""
        vitals = Vitals()
        totals: dict[tuple[str, str], tuple[int, int]] = {}
        for meter in meters:
            target = meter.target
            if meter.activity not in ("call.in", "call.out") or target == OTHER or target.startswith("fdn."):
                continue
            if not (service := self._services.get(target) or _service_of(target, services)):
                continue
            self._services[target] = service
            by_kind, durations = meter.errors.copy(), meter.read()
            errors = sum(count for kind, count in by_kind.items() if kind not in _CALLERS_FAULT)
            key = service, meter.activity.removeprefix("call.")
            calls_before, errors_before = totals.get(key, (0, 0))
            totals[key] = calls_before + durations.count, errors_before + errors
            if meter.activity == "call.out":
                if self._failed_recently(target, sum(by_kind.values()), now):
                    vitals.wanted.append(service)
            elif batch := self._batch(target, durations, errors, now):
                vitals.batches[target] = batch
        for key, (calls, errors) in totals.items():
            if key not in self._windows:
                self._windows[key] = ErrorWindows(self._sampled_at)
            if (windows := self._windows[key].add(now, calls, errors))[-1][0]:
                vitals.errors.append(ServiceErrors(*key, windows))
        for name, (used, limit, device) in resources.items():
            if name not in self._trends:
                self._trends[name] = ResourceTrend()
            self._resources.pop(name, None)
            if (left_s := self._trends[name].add(now, used / limit)) is not None:
                self._resources[name] = Exhaustion(used, limit, left_s, device)
        vitals.resources = dict(self._resources)
        for name, targets in callees.items():
            if called := {_service_of(target, services) for target in targets} - {"", name}:
                vitals.callees[name] = sorted(called)
        self._sampled_at = now
        return vitals

    def _failed_recently(self, target: str, failures: int, now: float) -> bool:
        if failures > self._failures.get(target, (0, 0.0))[0]:
            self._failures[target] = failures, now
        return target in self._failures and now - self._failures[target][1] < _RECENT_S

    def _batch(self, target: str, durations: Distribution, errors: int, now: float) -> CallBatch | None:
        """A batch ends by count, not by time: load balancing sends few calls to exactly the instance that is bad."""
        method = self._methods.get(target) or self._methods.setdefault(target, _Method())
        if (calls := durations.count - method.durations.count) >= _BATCH_CALLS:
            median_s = durations.since(method.durations).quantile(0.5) or 0.0
            method.batch = CallBatch(self._services[target], calls, errors - method.errors, median_s)
            method.durations, method.errors, method.batch_at = durations, errors, now
        return method.batch if now - method.batch_at < _BATCH_STALE_S else None


def read_resources(data_dir: str, memory_bytes_max: int) -> dict[str, tuple[float, float, str]]:
    """Return the usage, the limit and the device of each resource that can be read. It blocks."""
    read = {name: it for name, each in process_readings("").items() if isinstance(it := each.series[()], int | float)}
    found = {}
    if rss := read.get("fdn_process_rss_bytes"):
        of_host = rss + read.get("fdn_host_memory_available_bytes", 2**60)
        limit = min(of_host, read.get("fdn_container_memory_limit_bytes", of_host), memory_bytes_max or of_host)
        found["memory"] = rss, limit, ""
    if descriptors_max := read.get("fdn_process_max_fds"):
        if "fdn_process_open_fds" in read:
            found["descriptors"] = read["fdn_process_open_fds"], descriptors_max, ""
        elif _has_no_descriptor_left():
            found["descriptors"] = descriptors_max, descriptors_max, ""
    with contextlib.suppress(OSError):
        disk = os.statvfs(data_dir)
        used = (disk.f_blocks - disk.f_bfree) * disk.f_frsize
        if size := used + disk.f_bavail * disk.f_frsize:
            found["disk"] = used, size, f"{os.uname().nodename}:{os.stat(data_dir).st_dev}"
    return found


def _has_no_descriptor_left() -> bool:
    try:
        os.close(os.open(os.devnull, os.O_RDONLY))
    except OSError:
        return True
    return False


def _service_of(target: str, services: Collection[str]) -> str:
    name = target.partition("@")[0]
    return next((each for each in (name, name.rpartition(".")[0]) if each in services), "")
