"""The metrics of this node's replicas, read from the counters of the part."""

from typing import TYPE_CHECKING, Final

from fdn.metrics.readings import Labels, MetricValues, Readings, Value

if TYPE_CHECKING:
    from fdn.services.models.part import ModelStats

__all__ = ("model_readings",)

# Each metric's name without `fdn_model_`, with the field of a replica and a description.
_METRICS: Final = {
    "loaded": ("loaded", "1 while the node has the model in memory."),
    "waiting_requests": ("waiting", "Requests that wait for a batch."),
    "waiting_tokens": ("waiting_tokens", "Size of the waiting requests, in tokens or the model's own unit."),
    "requests_total": ("requests", "Requests that have ended at a replica."),
    "failures_total": ("failed", "Requests that have ended at a replica with an error."),
    "batches_total": ("batches", "Runs of a model."),
    "tokens_total": ("tokens", "Size of the inputs of all runs, in tokens or the model's own unit."),
    "fallbacks_total": ("fallbacks", "Calls that went to a model's fallback."),
}


def model_readings(stats: "ModelStats") -> Readings:
    """Return the metrics of each version of each model that this node declares."""
    replicas = [{**it, "loaded": int(it["state"] in ("loaded", "leaving"))} for it in stats.replicas]
    readings = {}
    for name, (field, text) in _METRICS.items():
        series: dict[Labels, Value] = {
            (("model", it["model"]), ("version", it["version"])): it[field] for it in replicas
        }
        readings[f"fdn_model_{name}"] = MetricValues("counter" if name.endswith("_total") else "gauge", series, text)
    return readings
