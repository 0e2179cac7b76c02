"""One node's side of self-tuning: samples the node's work, and applies the tuned values to its components."""

import collections
import heapq
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from fdn.services.tuning.knobs import KNOBS
from fdn.services.tuning.requests import NodeActivity
from fdn.settings import value_of

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("TunedNode",)

_WORK: Final = {"call.out": "calls of", "cast.in": "casts to", "event.in": "events on", "item.in": "items of"}
# For each window or batch setting: the activities, and the messages per second from which it may be a limit.
_BUSY: Final = {
    "calls.stream_window_bytes": (("item.in",), 20),
    "calls.stream_window_items": (("item.in",), 2000),
    "data.sends_per_pass_max": (("cast.out", "event.out"), 5000),
}
_KINDS_MAX: Final = 64


class TunedNode:
    """The tunable limits of one node. It runs on the user's loop.

    A setting that the operator has changed from its default is never tuned.
    """

    def __init__(self, kernel: "Kernel", *, is_enabled: bool) -> None:
        self._kernel = kernel
        self._configured = {setting: int(value_of(kernel.settings, setting)) for setting in KNOBS}
        self._tunable = {key for key, knob in KNOBS.items() if is_enabled and self._configured[key] == knob.default}
        self._sampled_at = kernel.loop.time()
        self._totals = self._read()

    def apply(self, tuned: Mapping[str, int]) -> None:
        """Apply the tuned values. Services and tasks that are added later need another call."""
        kernel, values = self._kernel, self._configured | {key: tuned[key] for key in self._tunable}
        kernel.dispatcher.set_default_concurrency(values["calls.concurrency"])
        kernel.streams.window = values["calls.stream_window_items"], values["calls.stream_window_bytes"]
        kernel.caller.sends_per_pass_max = values["data.sends_per_pass_max"]
        kernel.events.publisher.sends_per_pass_max = values["data.sends_per_pass_max"]
        if (tasks := kernel.started("tasks")) is not None:
            tasks.set_default_slots(values["tasks.slots"], values["tasks.threads"])

    def sample(self) -> NodeActivity:
        """Return the work since the last sample, and the settings that may hold it back."""
        kernel, before, self._totals = self._kernel, self._totals, self._read()
        seconds, self._sampled_at = kernel.loop.time() - self._sampled_at, kernel.loop.time()
        work, counts = {}, collections.Counter[str]()
        for (activity, target), (count, failed, waited_s) in self._totals.items():
            old = before.get((activity, target), (0, 0, 0.0))
            counts[activity] += max(0, count - old[0])
            if count > old[0] and (words := "runs of" if activity == "task" else _WORK.get(activity)):
                work[f"{words} {target}"] = count - old[0], failed - old[1], waited_s - old[2]
        pressed = {key for key, (kinds, rate) in _BUSY.items() if sum(counts[it] for it in kinds) > rate * seconds}
        if kernel.dispatcher.lacks_default_workers():
            pressed.add("calls.concurrency")
        if (tasks := kernel.started("tasks")) is not None:
            pressed |= tasks.saturated_settings()
        busiest = heapq.nlargest(_KINDS_MAX, work, key=work.__getitem__)
        return NodeActivity(seconds, {name: work[name] for name in busiest}, sorted(pressed & self._tunable))

    def _read(self) -> dict[tuple[str, str], tuple[int, int, float]]:
        """Return the cumulative count, failures and callers' waiting time, by activity and target."""
        self._kernel.caller.stats()  # called for its side effect: it counts the casts that are not yet recorded
        totals: dict[tuple[str, str], tuple[int, int, float]] = {}
        for meter in self._kernel.recorder.meters():
            if not meter.target.startswith("fdn."):
                times = meter.read()
                waited_s = times.sum if meter.activity == "call.out" else 0.0
                totals[meter.activity, meter.target] = times.count, sum(meter.errors.values()), waited_s
        if (tasks := self._kernel.started("tasks")) is not None:
            for name, runs in tasks.run_counts().items():
                totals["task", name] = runs.total(), runs["retry"] + runs["failed"] + runs["crashed"], 0.0
        return totals
