"""`GET /sd`: the catalog's services in the format of Prometheus' `http_sd_configs`. Pure."""

import re
from collections.abc import Iterable
from typing import Any, Final

from fdn.services.http.catalog import CatalogEntry

__all__ = ("target_groups",)

_NOT_IN_LABELS: Final = re.compile(r"[^a-zA-Z0-9_]")


def target_groups(entries: Iterable[CatalogEntry]) -> list[dict[str, Any]]:
    """Return one target group per instance, because each instance has its own labels."""
    return [{"targets": [_target(entry)], "labels": _labels(entry)} for entry in entries]


def _target(entry: CatalogEntry) -> str:
    return f"[{entry.host}]:{entry.port}" if ":" in entry.host else f"{entry.host}:{entry.port}"


def _labels(entry: CatalogEntry) -> dict[str, str]:
    instance = entry.instance
    labels = {
        "__meta_fdn_service": instance.service,
        "__meta_fdn_node": instance.node_name,
        "__meta_fdn_health": entry.health.value,
        "__meta_fdn_version": instance.version,
        # Between commas, so that a relabelling rule can look for ",gpu,".
        "__meta_fdn_capabilities": f",{','.join(sorted(instance.capabilities))},",
    }
    return labels | {
        f"__meta_fdn_label_{_NOT_IN_LABELS.sub('_', key)}": value for key, value in sorted(instance.labels.items())
    }
