"""`python3 -m tools docs --write` generates this file from `types.py`."""

from fdn.consensus.claims.operations import Claim, ClaimKind, Item
from fdn.consensus.machine.commands import Guard
from fdn.coordination.key_value.results import Deletion, RowList, RowTuple, ValueDict
from fdn.coordination.requests.messages import LineShown
from fdn.handlers.draining import DrainStage
from fdn.messages.offers import Beyond, Offer
from fdn.metrics.api import CounterMetric, GaugeMetric, MetricFamily
from fdn.metrics.distribution import Distribution
from fdn.metrics.histogram import HistogramMetric
from fdn.metrics.query import MetricPoint, MetricSeries, MetricsResult
from fdn.registry.index import Change
from fdn.registry.watching import Watch
from fdn.runtime.data.send_options import SendOptions
from fdn.runtime.membership.view import NodeState, Standing
from fdn.services.capacity.requests import CapacityReport, InstanceKnee, ServiceCapacity
from fdn.services.code.outline import CodeDefinition
from fdn.services.code.requests import CodeAnswer, CodeCaller, IndexShare, ModuleVersion, SourceText
from fdn.services.config.model import MergeConflict, ValueChange
from fdn.services.healing.requests import (
    ComparedCalls,
    HealingAction,
    HealingHistory,
    HealingPlan,
    HealingPolicy,
    HealingStep,
)
from fdn.services.models.requests import ModelInfo, ReplicaInfo
from fdn.services.tuning.requests import KnownLoad, TunedSetting, TuningAttempt, TuningStatus

__all__ = (
    "Beyond",
    "CapacityReport",
    "Change",
    "Claim",
    "ClaimKind",
    "CodeAnswer",
    "CodeCaller",
    "CodeDefinition",
    "ComparedCalls",
    "CounterMetric",
    "Deletion",
    "Distribution",
    "DrainStage",
    "GaugeMetric",
    "Guard",
    "HealingAction",
    "HealingHistory",
    "HealingPlan",
    "HealingPolicy",
    "HealingStep",
    "HistogramMetric",
    "IndexShare",
    "InstanceKnee",
    "Item",
    "KnownLoad",
    "LineShown",
    "MergeConflict",
    "MetricFamily",
    "MetricPoint",
    "MetricSeries",
    "MetricsResult",
    "ModelInfo",
    "ModuleVersion",
    "NodeState",
    "Offer",
    "ReplicaInfo",
    "RowList",
    "RowTuple",
    "SendOptions",
    "ServiceCapacity",
    "SourceText",
    "Standing",
    "TunedSetting",
    "TuningAttempt",
    "TuningStatus",
    "ValueChange",
    "ValueDict",
    "Watch",
)
