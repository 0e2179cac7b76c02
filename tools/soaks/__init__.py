"""`python3 -m tools soak`: real nodes under faults, each soak with its verdict.

A soak's module has `run(arguments)`, which returns the exit status, and `verdict(result)`, which returns the misses.
"""

from typing import Final

__all__ = ("SOAKS",)

# The name of each soak, and its module in this package.
SOAKS: Final = {
    "actors": "actors",
    "bridge": "bridge.command",
    "capacity": "capacity",
    "cluster": "cluster",
    "code": "code",
    "cuts": "cuts",
    "everything": "everything.command",
    "flows": "flows.command",
    "founding": "founding",
    "half": "half",
    "healing": "healing",
    "incidents": "incidents",
    "mesh": "mesh",
    "metrics": "metrics",
    "orders": "orders",
    "outbox": "outbox",
    "polyglot": "polyglot",
    "power-cuts": "power_cuts",
    "restore": "restore",
    "snapshot": "snapshot",
    "stops": "stops.command",
    "storm": "storm",
    "streams": "streams",
    "tasks": "tasks",
    "topologies": "topologies",
    "traces": "traces",
    "tuning": "tuning",
    "upgrade": "upgrade",
    "witness": "witness",
}
