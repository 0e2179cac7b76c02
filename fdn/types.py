"""The classes that fdn returns and that programs do not construct, for annotations and `isinstance`.

Each is imported at its first use. `python3 -m tools docs --write` generates `types.pyi` from the table below.
"""

from typing import Final

from fdn import _import_in_turn

_NAMES: Final = {
    "fdn.consensus.claims.operations": "Claim ClaimKind Item",
    "fdn.consensus.machine.commands": "Guard",
    "fdn.coordination.key_value.results": "Deletion RowList RowTuple ValueDict",
    "fdn.coordination.requests.messages": "LineShown",
    "fdn.handlers.draining": "DrainStage",
    "fdn.messages.offers": "Beyond Offer",
    "fdn.metrics.api": "CounterMetric GaugeMetric MetricFamily",
    "fdn.metrics.distribution": "Distribution",
    "fdn.metrics.histogram": "HistogramMetric",
    "fdn.metrics.query": "MetricPoint MetricSeries MetricsResult",
    "fdn.registry.index": "Change",
    "fdn.registry.watching": "Watch",
    "fdn.runtime.data.send_options": "SendOptions",
    "fdn.runtime.membership.view": "NodeState Standing",
    "fdn.services.capacity.requests": "CapacityReport InstanceKnee ServiceCapacity",
    "fdn.services.code.outline": "CodeDefinition",
    "fdn.services.code.requests": "CodeAnswer CodeCaller IndexShare ModuleVersion SourceText",
    "fdn.services.config.model": "MergeConflict ValueChange",
    "fdn.services.healing.requests": "ComparedCalls HealingAction HealingHistory HealingPlan HealingPolicy HealingStep",
    "fdn.services.models.requests": "ModelInfo ReplicaInfo",
    "fdn.services.tuning.requests": "KnownLoad TunedSetting TuningAttempt TuningStatus",
}
_DEFINING_MODULES: Final = {name: module for module, names in _NAMES.items() for name in names.split()}

__all__ = tuple(sorted(_DEFINING_MODULES))


def __getattr__(name: str) -> object:
    if name not in _DEFINING_MODULES:
        raise AttributeError(f"module 'fdn.types' has no attribute {name!r}; its names: {', '.join(__all__)}")
    return getattr(_import_in_turn(_DEFINING_MODULES[name]), name)


def __dir__() -> list[str]:
    return [*__all__]
