"""The defaults that `environment = "dev"`, `"test"` or `"prod"` supplies for settings that are not set.

It is no setting: it stands below all of them, above their defaults. `fdn config explain KEY` names it where it won.
"""

from collections.abc import Mapping
from typing import Final

__all__ = ("ENVIRONMENTS",)

ENVIRONMENTS: Final[Mapping[str, Mapping[str, object]]] = {
    # Nodes on this machine find each other in any start order. Other machines do not hear them.
    "dev": {
        "bind": "tcp://127.0.0.1:7400+",
        "discovery.sources": ("gossip://?interface=127.0.0.1",),
    },
    # Nodes of many tests at once do not meet, and none of them takes long to end.
    "test": {
        "bind": "tcp://127.0.0.1:0",
        "drain_timeout_s": 1.0,
        "log.level": "warning",
        "stop_timeout_s": 2.0,
    },
    # Machines start in any order, work is finished before a node goes, and logs are read by programs.
    "prod": {
        "drain_timeout_s": 30.0,
        "join_timeout_s": 120.0,
        "log.format": "json",
        "preset": "lan",
    },
}
