"""Every setting of a node: its type, unit, default and range, and the trade-off in changing it.

A `Settings` is validated at its construction, and is immutable. `fdn.settings.config_file` builds one from flags,
environment and files. A program builds one directly: `Settings(join=("10.0.0.1:7400",),
calls=CallSettings(timeout_s=1))`.

Units and bounds are part of the name: `_s` is seconds, `_bytes` is bytes, and `_max` is a limit that is never exceeded.
"""

from fdn.settings.cluster import (
    ConsensusSettings,
    DiscoverySettings,
    LinkSettings,
    OverlaySettings,
    RegistrySettings,
    RelaySettings,
    ReplicaSettings,
)
from fdn.settings.federation import FederationSettings
from fdn.settings.messages import (
    BlobSettings,
    CallSettings,
    DataSettings,
    DeliverySettings,
    EventSettings,
    SharedSettings,
)
from fdn.settings.node import TABLES, FactSettings, LogSettings, Settings, setting_fields, value_of
from fdn.settings.validation import check_value
from fdn.settings.workers import WorkerSettings

__all__ = (
    "TABLES",
    "BlobSettings",
    "CallSettings",
    "ConsensusSettings",
    "DataSettings",
    "DeliverySettings",
    "DiscoverySettings",
    "EventSettings",
    "FactSettings",
    "FederationSettings",
    "LinkSettings",
    "LogSettings",
    "OverlaySettings",
    "RegistrySettings",
    "RelaySettings",
    "ReplicaSettings",
    "Settings",
    "SharedSettings",
    "WorkerSettings",
    "check_value",
    "setting_fields",
    "value_of",
)
