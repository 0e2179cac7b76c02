"""Test clusters: real processes with network faults, or simulated nodes on one event loop in virtual time.

Each name is imported lazily, because pytest loads the plugin in every test run where fdn is installed.
"""

from typing import TYPE_CHECKING, Final

from fdn import _import_in_turn

if TYPE_CHECKING:
    from fdn.testing.clock import until, virtual
    from fdn.testing.cluster import Cluster
    from fdn.testing.eager import eager_tasks
    from fdn.testing.fault_proxy import FaultProxy
    from fdn.testing.node_process import NodeProcess, eventually, first_line
    from fdn.testing.processes import ProcessCluster
    from fdn.testing.project import follow_project
    from fdn.testing.proxied_connection import Fault, Traffic
    from fdn.testing.replays import replay
    from fdn.testing.trials import under_faults

__all__ = (
    "Cluster",
    "Fault",
    "FaultProxy",
    "NodeProcess",
    "ProcessCluster",
    "Traffic",
    "eager_tasks",
    "eventually",
    "first_line",
    "follow_project",
    "replay",
    "under_faults",
    "until",
    "virtual",
)

_MODULE_BY_NAME: Final = {
    "Cluster": "cluster",
    "Fault": "proxied_connection",
    "FaultProxy": "fault_proxy",
    "NodeProcess": "node_process",
    "ProcessCluster": "processes",
    "Traffic": "proxied_connection",
    "eager_tasks": "eager",
    "eventually": "node_process",
    "first_line": "node_process",
    "follow_project": "project",
    "replay": "replays",
    "under_faults": "trials",
    "until": "clock",
    "virtual": "clock",
}


def __getattr__(name: str) -> object:
    module_name = _MODULE_BY_NAME.get(name)
    if module_name is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}", name=name, obj=__name__)
    value: object = getattr(_import_in_turn(f"{__name__}.{module_name}"), name)
    globals()[name] = value  # cached, so that later lookups skip `__getattr__`
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
